// An unknown option or field of a record is a TypeError. An option that is null is not set.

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
  /**
   * How long a write is retried; 60,000 by default. Keep it below the deduplication window. Workers and watches wait as
   * long for a deleted stream or cache to be recreated.
   */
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
  /** Records with the same key stay in order. So do records that have neither a key nor an `id`, in shard 0. */
  key?: Data;
  headers?: Record<string, Data | null> | Header[];
  /**
   * The deduplication id, which selects the shard of a record without a key. By default it is the header `felix-id`, or
   * else each call makes its own.
   */
  id?: string;
  /** Hides the record from groups for this long. */
  delayMs?: number;
  /** Hides the record from groups until this time. A number is milliseconds since 1970. */
  deliverAt?: Date | number;
  eventTime?: Date | number;
}

export interface PublishOptions extends Abortable {
  /** Spreads records without a key over all shards. They then have no order. */
  spread?: boolean;
}

export interface Published {
  shard: number;
  /** Null for an in-memory stream. */
  offset: number | null;
  /** An earlier record, or an earlier attempt of this call, had the same id. */
  duplicate: boolean;
}

/** A record's payload or a cache's value, in other forms. A null value is empty. */
export interface Views {
  text(): string;
  bytes(): Uint8Array;
  /** Parses the text, or returns null for a null value. Nothing checks that the result is a `T`. */
  json<T = unknown>(): T;
}

export interface Received extends Views {
  shard: number;
  offset: number | null;
  key: Data | undefined;
  payload: Data | null;
  headers: Header[];
  eventTime: Date | undefined;
  /** When the broker appended the record, by its clock. Undefined if the broker or the gateway does not report it. */
  appendedAt: Date | undefined;
  /** The subject of the publisher's token, if the cluster records it. */
  publisher: string | undefined;
  /** The key as text. It is empty if the record has no key. */
  keyText(): string;
  /** The value of the last header with this name, as text. Undefined if there is none, or its value is null. */
  header(name: string): string | undefined;
}

/**
 * A record must meet every condition. A list gives alternatives. A key or value that is null, undefined or an empty list
 * is an error.
 */
export interface Filter {
  key?: Data | Data[];
  keyPrefix?: Data | Data[];
  /** The record has each of these headers, with exactly this value. If a name is repeated, its last value counts. */
  headers?: Record<string, Data | Data[]>;
  /** Looks for `key` in every shard, in case publishers chose the shards themselves. */
  allShards?: boolean;
}

export interface FollowOptions extends Abortable {
  /** `latest` (the default), `earliest`, an offset, or a time, such as a `Date` or `10m` (ago). */
  from?: string | number | Date;
  /** Starts with this many of each shard's last records. */
  last?: number;
  /** A saved {@link Follower.cursor}. It overrides `from` and `last`, and needs the same `filter` and `shard`. */
  cursor?: string;
  /** Reads only this shard. */
  shard?: number;
  /** Returns only the records that match. `last` counts the other records too. */
  filter?: Filter;
  /** Called whenever a connection has been established. */
  onConnect?: () => void;
  /**
   * Called and awaited whenever the cursor has advanced and the loop has handled every record before it. That includes
   * records that the filter leaves out, so save the cursor here.
   */
  onCursor?: (cursor: string) => unknown;
}

export interface Follower extends AsyncIterable<Received> {
  /** Where to continue after the records that were returned or filtered out. Undefined before the first connection. */
  readonly cursor: string | undefined;
}

export interface Job extends Received {
  /** The same on every attempt. */
  id: string;
  /** Counted from 1. */
  attempt: number;
  /** Aborts when the claim is lost or `stopPatienceMs` has passed, after which another worker may run the job. */
  signal: AbortSignal;
  /** The deduplication id of one of the job's writes. Give each write its own name. */
  idFor(effect: string): string;
  /** A copy to publish to a durable stream. It has the id {@link Job.idFor} `effect`, and no delay. */
  forward(effect: string): NewRecord;
}

export interface WorkOptions extends Abortable {
  /** The most handlers that run at once; 16 by default. */
  concurrency?: number;
  /** How long a claim outlasts a worker that has died; 30,000 by default. */
  visibilityMs?: number;
  /** How long stopping waits for handlers; no limit by default. Then their signals abort, and their jobs are released. */
  stopPatienceMs?: number;
}

/** A cache's value. */
export type NewValue = Data | { json: unknown };

export interface PutOptions extends Abortable {
  /** How long the value lasts; forever by default. */
  ttlMs?: number;
}

export interface Entry extends Views {
  value: Data;
  /** Identifies this version of the value in a conditional write. */
  etag: string;
}

/** Give at most one of `key` and `prefix`. By default, the whole cache is watched. */
export interface WatchOptions extends Abortable {
  key?: string;
  prefix?: string;
}

export type WatchEvent =
  /** The watch has connected or reconnected. Start an empty copy, because all current values follow. */
  | { type: "reset" }
  /** Every value that existed at the last `reset` has been returned. */
  | { type: "ready" }
  /** `current` marks a value that existed at the last `reset`. Expiry causes no event. */
  | ({ type: "put"; key: string; current: boolean; expiresAt: Date | undefined } & Entry)
  | { type: "delete"; key: string };

/** Totals since the client was created, except for `running`. */
export interface Stats {
  /** HTTP requests, including repeated ones. */
  requests: number;
  /** Requests that were repeated after an error. */
  retries: number;
  /** Errors after which a follower, a watch or a worker tried again. */
  reconnects: number;
  /** Records of successful publishes. */
  published: number;
  /** Those of them that were already stored. */
  duplicates: number;
  /** Records that followers have returned. */
  received: number;
  /** Gaps that followers have reported. */
  gaps: number;
  /** Puts and deletes that watches have returned. */
  changes: number;
  /** Jobs that are running now, or waiting for their turn to run alone. */
  running: number;
  acked: number;
  /** Jobs that failed and will be retried. */
  nacked: number;
  /** Jobs that a handler gave up on, or that failed on their last attempt. */
  deadLettered: number;
  /** Jobs that a stopping worker returned without using an attempt. */
  released: number;
  /** Jobs whose claim ended before they were settled. */
  lost: number;
  /** Jobs whose settlement failed for another reason. */
  unsettled: number;
}

export class Felix {
  constructor(options: Options);

  /**
   * Stores records, in order within each shard. A durable stream stores each once, however often the request is retried.
   * For an in-memory stream, only a request that certainly wrote nothing is retried. A batch is not atomic.
   */
  publish(stream: string, record: NewRecord, options?: PublishOptions): Promise<Published>;
  publish(stream: string, records: NewRecord[], options?: PublishOptions): Promise<Published[]>;

  /** Adds to a counter once, and returns the sum. */
  add(cache: string, key: string, delta: number | bigint, options?: Abortable & { id?: string }): Promise<bigint>;

  /** Returns a counter's sum, which is 0 if it was never written. */
  counter(cache: string, key: string, options?: Abortable): Promise<bigint>;

  /** Returns undefined if the key has no value. */
  get(cache: string, key: string, options?: Abortable): Promise<Entry | undefined>;

  /** Sets a value. Like the other writes of values, it is retried only if it certainly changed nothing. */
  put(cache: string, key: string, value: NewValue, options?: PutOptions): Promise<void>;

  /** Sets a value if the key still has the etag `expected`. With `"absent"`, the key must have no value. */
  putIf(
    cache: string,
    key: string,
    value: NewValue,
    expected: string,
    options?: PutOptions,
  ): Promise<{ applied: true; etag: string } | { applied: false; etag: undefined }>;

  delete(cache: string, key: string, options?: Abortable): Promise<void>;

  /** Deletes a value if it still has this etag. */
  deleteIf(cache: string, key: string, etag: string, options?: Abortable): Promise<{ applied: boolean }>;

  /** Returns the current values and then their changes, until `signal` aborts. It reconnects as a follower does. */
  watch(cache: string, options?: WatchOptions): AsyncIterable<WatchEvent>;

  /**
   * Returns each record once, across lost connections and token renewals, until `signal` aborts. Records that the stream
   * has dropped in between are reported to `onError` with the code `gap`, or thrown as `position_gone`.
   */
  follow(stream: string, options?: FollowOptions): Follower;

  /**
   * Runs `handler` for each job, and extends its claim meanwhile. The job is acknowledged if the handler returns, and
   * nacked if it throws. Once `signal` aborts, the promise waits for the running handlers, and up to 10 s for their
   * jobs to be settled.
   */
  work(stream: string, group: string, handler: (job: Job) => unknown, options?: WorkOptions): Promise<void>;

  /**
   * Calls any route with JSON bodies, such as `request("GET", "streams/jobs/groups/mailers")`. The path must be
   * percent-encoded. Other methods than GET are retried only if they certainly changed nothing. A cache's
   * value that is not JSON is returned as {@link Data}.
   */
  request<T = unknown>(method: string, path: string, body?: unknown, options?: Abortable): Promise<T>;

  stats(): Stats;
}

export interface Problem {
  /** One of the gateway's codes, or `gap`, `network`, `no_token`, `stopped` or `untrusted`. */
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
  /** How long the gateway asked the client to wait before it retries, or 0. */
  retryAfterMs: number;
}

/**
 * Throw this from a handler to choose the delay before the next attempt, or to give up on the job. A dead
 * letter keeps the reason, followed by the messages of the causes.
 */
export class JobError extends Error {
  constructor(reason: string, options?: { delayMs?: number; deadLetter?: boolean; cause?: unknown });
  delayMs: number | undefined;
  deadLetter: boolean;
}
