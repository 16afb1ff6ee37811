/** Text is sent as UTF-8. Received bytes are a string if they are valid UTF-8. */
export type Data = string | Uint8Array;
export type Header = [name: Data, value: Data | null];

export interface Options {
  /** A gateway or its proxy, such as `https://felix.example.com`. In a page, it may be relative. */
  url: string | URL;
  /** A broker token or a service key. A function is called at first use, and whenever its last result is rejected. */
  token: string | (() => string | Promise<string>);
  /** `default` by default. */
  namespace?: string;
  /** Needed only for a service key of a tenant other than the gateway's default. */
  tenant?: string;
  /** How long a write is retried; 60,000 by default. Keep it below the deduplication window. */
  retryMs?: number;
  /** Receives the errors after which a reader or a worker continues; `console.warn` by default. It must not throw. */
  onError?: (error: unknown) => void;
}

export interface Abortable {
  signal?: AbortSignal;
}

/** Give either `payload` or `json`. */
export interface NewRecord {
  /** `null` is a null value, such as a tombstone. */
  payload?: Data | null;
  /** A value to store as JSON. */
  json?: unknown;
  /** Only records with the same key stay in order. */
  key?: Data;
  headers?: Record<string, Data | null> | Header[];
  /** The deduplication id. By default, each call makes its own. */
  id?: string;
  /** Hides the record from groups for this long. */
  delayMs?: number;
  /** Hides the record from groups until this time. A number is milliseconds since 1970. */
  deliverAt?: Date | number;
  eventTime?: Date | number;
}

export interface Published {
  shard: number;
  /** Null for an in-memory stream. */
  offset: number | null;
  /** An earlier record, or an earlier attempt of this call, had the same id. */
  duplicate: boolean;
}

export interface Received {
  shard: number;
  offset: number | null;
  key: Data | undefined;
  payload: Data | null;
  headers: Header[];
  eventTime: Date | undefined;
  /** The subject of the publisher's token, if the cluster records it. */
  publisher: string | undefined;
  /** The payload as text. A null value is empty. */
  text(): string;
  json(): unknown;
}

export interface FollowOptions extends Abortable {
  /** `latest` (the default), `earliest`, an offset, or a time, such as a `Date` or `10m` (ago). */
  from?: string | number | Date;
  /** Starts with this many of each shard's last records. */
  last?: number;
  /** A saved {@link Follower.cursor}. It overrides `from` and `last`. */
  cursor?: string;
  /** Reads only this shard. */
  shard?: number;
  /** Called whenever a connection has been established. */
  onConnect?: () => void;
}

export interface Follower extends AsyncIterable<Received> {
  /** Where to continue after the records that have been returned. Undefined before the first connection. */
  readonly cursor: string | undefined;
}

export interface Job extends Received {
  /** The same on every attempt. */
  id: string;
  /** Counted from 1. */
  attempt: number;
  /** Aborts when the claim is lost, after which another worker may run the job. */
  signal: AbortSignal;
  /** The deduplication id of one of the job's writes. Give each write its own name, of at most 64 bytes. */
  idFor(effect: string): string;
  /** A copy to publish to a durable stream. It has the id {@link Job.idFor} `effect`, and no delay. */
  forward(effect: string): NewRecord;
}

export interface WorkOptions extends Abortable {
  /** The most handlers that run at once; 16 by default. */
  concurrency?: number;
  /** How long a claim outlasts a worker that has died; 30,000 by default. */
  visibilityMs?: number;
}

export class Felix {
  constructor(options: Options);

  /**
   * Stores records in order. A durable stream stores each once, however often the request is retried. For an in-memory
   * stream, only a request that certainly wrote nothing is retried. A batch is not atomic.
   */
  publish(stream: string, record: NewRecord, options?: Abortable): Promise<Published>;
  publish(stream: string, records: NewRecord[], options?: Abortable): Promise<Published[]>;

  /** Adds to a counter once, and returns the sum. */
  add(cache: string, key: string, delta: number | bigint, options?: Abortable & { id?: string }): Promise<bigint>;

  /**
   * Returns each record once, across lost connections and token renewals, until `signal` aborts. Records that the stream
   * has dropped in between are reported to `onError` with the code `gap`, or thrown as `position_gone`.
   */
  follow(stream: string, options?: FollowOptions): Follower;

  /**
   * Runs `handler` for each job, and extends its claim meanwhile. The job is acknowledged if the handler returns, and
   * nacked if it throws. Once `signal` aborts, the promise waits for the running handlers.
   */
  work(stream: string, group: string, handler: (job: Job) => unknown, options?: WorkOptions): Promise<void>;

  /**
   * Calls any route with JSON bodies, such as `request("GET", "streams/jobs/groups/mailers")`. The path must be
   * percent-encoded. Other methods than GET are retried only if they certainly changed nothing.
   */
  request(method: string, path: string, body?: unknown, options?: Abortable): Promise<unknown>;
}

export interface Problem {
  /** One of the gateway's codes, or `gap`, `network`, `no_token` or `untrusted`. */
  code: string;
  /** What the failed call has changed. */
  outcome: "not_written" | "partial" | "unknown";
  /** The HTTP status, if there was a response. */
  status?: number;
  /** For a batch: the result of each record, or its error. */
  results?: (Published | { error: Problem })[];
}

export interface FelixError extends Problem {}
export class FelixError extends Error {
  private constructor();
}

/** Throw this from a handler to choose the delay before the next attempt, or to give up on the job. */
export class JobError extends Error {
  constructor(reason: string, options?: { delayMs?: number; deadLetter?: boolean });
  delayMs: number | undefined;
  deadLetter: boolean;
}
