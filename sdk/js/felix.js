// A client for Felix's HTTP gateway, for Node and browsers. felix.d.ts documents its interface.
// Invariants: a request that may have been applied is repeated only if that is harmless; every wait can be aborted;
// every object of options goes through `known`, so an unknown option is an error and null means not set.

/** @import * as Api from "./felix.js" */
/** With `raw`, the body and the response are bytes instead of JSON.
 * @typedef {Api.Abortable & { method: string, path: string, body?: any, headers?: object, raw?: boolean }} Call */
/** @typedef {{ event?: string, id?: string, data: any }} Event */
/** `overdue` aborts when a worker that is `stopping` gives up on its handlers.
 * @typedef {{ path: string, visibilityMs: number, stopping: AbortSignal, overdue: AbortSignal }} Queue */
/** @typedef {{ verb: string, fields?: object, counter: keyof Api.Stats }} Settlement */

/** The gateway responds within 30 s, and writes to an idle event stream every 15 s. */
const SILENCE_MS = 35_000;
const POLL_WAIT_MS = 20_000;
const POLL_RECORDS_MAX = 1_000;
const VISIBILITY_MAX_MS = 12 * 3_600_000;
/** A longer reason could make a nack too large. */
const REASON_MAX = 2_000;
const CAUSES_MAX = 16;
/** How long a worker that is stopping tries to settle a job. */
const SETTLE_AT_STOP_MS = 10_000;
/** A longer timer would fire at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
/** Longer names are hashed, as in the Rust SDK. */
const EFFECT_BYTES_MAX = 64;
const BINARY = "application/octet-stream";
const ID_HEADER = "felix-id";

export class FelixError extends Error {
  name = "FelixError";

  /** @param {Api.Problem & { message: string, cause?: unknown, retryAfterMs?: number }} problem */
  constructor({ message, cause, code, outcome, status, results, retryAfterMs = 0 }) {
    super(message, cause ? { cause } : {});
    this.code = code;
    this.outcome = outcome;
    this.status = status;
    this.results = results;
    this.retryAfterMs = retryAfterMs;
  }
}

export class JobError extends Error {
  name = "JobError";

  /** @param {string} reason @param {{ delayMs?: number, deadLetter?: boolean, cause?: unknown }} [options] */
  constructor(reason, options) {
    const { delayMs, deadLetter = false, cause } = known("a JobError", options, "delayMs", "deadLetter", "cause");
    super(reason, cause ? { cause } : {});
    this.delayMs = millis("delayMs", delayMs);
    this.deadLetter = deadLetter;
  }
}

/** @implements {Api.Felix} */
export class Felix {
  #options;
  #base;
  /** Concurrent requests share one renewal. @type {Promise<string> | undefined} */
  #token;
  /** The streams that refuse deduplication ids. @type {Set<string>} */
  #withoutIds = new Set();
  /** @type {Api.Stats} */
  #stats = {
    ...{ requests: 0, retries: 0, reconnects: 0, published: 0, duplicates: 0, received: 0, gaps: 0, changes: 0 },
    ...{ running: 0, acked: 0, nacked: 0, deadLettered: 0, released: 0, lost: 0, unsettled: 0 },
  };

  /** @param {Api.Options} options */
  constructor(options) {
    const given = known("Felix", options, "url", "token", "namespace", "tenant", "retryMs", "onError");
    const { url, token, namespace = "default", tenant, retryMs = 60_000, onError = console.warn } = given;
    if (!url || !token) throw new TypeError("Felix needs a `url` and a `token`");
    const { href, protocol } = new URL(url, globalThis.location?.href);
    if (!protocol.startsWith("http")) throw new TypeError("the url must start with https:// or http://");
    this.#base = `${href.replace(/\/+$/, "")}/${pathOf("v1", "namespaces", namespace)}/`;
    this.#options = { token, tenant, retryMs: retryMs === Infinity ? retryMs : Number(millis("retryMs", retryMs)), onError };
  }

  /** @param {string} stream @param {Api.NewRecord | Api.NewRecord[]} input
   * @param {Api.PublishOptions} [options] @returns {Promise<any>} */
  async publish(stream, input, options) {
    const { spread, signal } = known("publish", options, "spread", "signal");
    const records = [input].flat().map(encodeRecord);
    if (records.length === 0) return [];
    const haveIds = records.every((record) => record.id !== undefined);
    const addsIds = !haveIds && !this.#withoutIds.has(stream);
    const [path, body] = [pathOf("streams", stream, "records") + (spread ? "?spread=true" : ""), JSON.stringify({ records })];
    const [call, headers] = [{ method: "POST", path, body, signal }, addsIds ? { "idempotency-key": randomId() } : {}];
    const { results } = await this.#send({ ...call, headers }, haveIds || addsIds).catch(async (error) => {
      if (!addsIds || error.status !== 400 || error.outcome !== "not_written") throw error;
      // An in-memory stream refuses ids. Any other mistake fails again.
      const response = await this.#send(call, false);
      this.#withoutIds.add(stream);
      return response;
    });
    this.#stats.published += results.length;
    for (const { duplicate } of results) if (duplicate) this.#stats.duplicates++;
    return Array.isArray(input) ? results : results[0];
  }

  /** @type {Api.Felix["add"]} */
  async add(cache, key, delta, options) {
    const { id: given, signal } = known("add", options, "id", "signal");
    const id = wellFormed(`${given ?? randomId()}`);
    const path = pathOf("caches", cache, "counters", key);
    const body = JSON.stringify({ delta: `${BigInt(delta)}`, id });
    return BigInt((await this.#send({ method: "POST", path, body, signal }, true)).value);
  }

  /** @type {Api.Felix["counter"]} */
  async counter(cache, key, options) {
    const { signal } = known("counter", options, "signal");
    const path = pathOf("caches", cache, "counters", key);
    return BigInt((await this.#send({ method: "GET", path, signal }, true)).value);
  }

  /** @type {Api.Felix["get"]} */
  async get(cache, key, options) {
    const { signal } = known("get", options, "signal");
    try {
      const path = pathOf("caches", cache, "keys", key);
      const { bytes, etag } = await this.#send({ method: "GET", path, signal, raw: true }, true);
      const value = textOrBytes(bytes);
      return { value, etag, ...views(value) };
    } catch (error) {
      if (error instanceof FelixError && error.code === "no_such_key") return undefined;
      throw error;
    }
  }

  /** @type {Api.Felix["put"]} */
  async put(cache, key, value, options) {
    await this.#send(putCall(cache, key, value, options), false);
  }

  /** @type {Api.Felix["putIf"]} */
  async putIf(cache, key, value, expected, options) {
    const headers = expected === "absent" ? { "if-none-match": "*" } : ifMatch(expected);
    const response = await this.#sendIf({ ...putCall(cache, key, value, options), headers });
    return response ? { applied: true, etag: response.etag } : { applied: false, etag: undefined };
  }

  /** @type {Api.Felix["delete"]} */
  async delete(cache, key, options) {
    const { signal } = known("delete", options, "signal");
    await this.#send({ method: "DELETE", path: pathOf("caches", cache, "keys", key), signal }, false);
  }

  /** @type {Api.Felix["deleteIf"]} */
  async deleteIf(cache, key, etag, options) {
    const { signal } = known("deleteIf", options, "signal");
    const path = pathOf("caches", cache, "keys", key);
    return { applied: Boolean(await this.#sendIf({ method: "DELETE", path, headers: ifMatch(etag), signal })) };
  }

  /** Returns undefined if the condition does not hold. @param {Call} call */
  async #sendIf(call) {
    return this.#send({ ...call, raw: true }, false).catch((error) =>
      error?.code === "condition_failed" ? undefined : Promise.reject(error),
    );
  }

  /** @param {string} cache @param {Api.WatchOptions} [options] @returns {AsyncGenerator<Api.WatchEvent>} */
  async *watch(cache, options) {
    const { key, prefix, signal } = known("watch", options, "key", "prefix", "signal");
    // A value that is missing by mistake must not select every key.
    if (options && ("key" in options || "prefix" in options) && (key ?? prefix) === undefined) {
      throw new TypeError("a watch's `key` or `prefix` is null or undefined");
    }
    if (key !== undefined && prefix !== undefined) throw new TypeError("give only one of `key` and `prefix`");
    const query = prefix === undefined ? "" : `?prefix=${encodeURIComponent(prefix)}`;
    const path = pathOf("caches", cache, "keys", ...(key === undefined ? [] : [key])) + query;
    const open = () => this.#events({ method: "GET", path, headers: { accept: "text/event-stream" }, signal });
    let missing = 0;
    for await (const { event, data } of this.#reconnect(open, this.#options.retryMs, signal)) {
      if (event === "start") {
        missing = data.current_values;
        yield { type: "reset" };
        if (missing === 0) yield { type: "ready" };
      } else if (!event) {
        this.#stats.changes++;
        yield decodeChange(data);
        if (data.current && --missing === 0) yield { type: "ready" };
      }
    }
  }

  /** @type {Api.Felix["request"]} */
  async request(method, path, body, options) {
    const { signal } = known("request", options, "signal");
    return this.#send({ method, path, body: JSON.stringify(body ?? undefined), signal }, method === "GET");
  }

  stats() {
    return { ...this.#stats };
  }

  /** @type {Api.Felix["follow"]} */
  follow(stream, given) {
    const options = known("follow", given, "from", "last", "shard", "cursor", "filter", "signal", "onConnect", "onCursor");
    const { from, last, shard, cursor: saved, filter: conditions } = options;
    if (from !== undefined && last !== undefined) throw new TypeError("give only one of `from` and `last`");
    const [cursor, filter] = [new Cursor(saved), new Filter(conditions)];
    const query = Object.entries({ from: from instanceof Date ? from.toISOString() : from, last, shard });
    const search = new URLSearchParams();
    for (const [name, value] of query) if (value !== undefined) search.set(name, `${value}`);
    return {
      [Symbol.asyncIterator]: () =>
        this.#records(`${pathOf("streams", stream, "records")}?${search}`, cursor, filter, options),
      get cursor() {
        return cursor.text();
      },
    };
  }

  /** @param {string} path @param {Cursor} cursor @param {Filter} filter @param {Api.FollowOptions} options */
  async *#records(path, cursor, filter, { signal, onConnect, onCursor }) {
    const open = () => {
      const headers = { accept: "text/event-stream; ids=shard", "last-event-id": cursor.text() ?? "" };
      return this.#events({ method: "GET", path: path + filter.query(), headers, signal });
    };
    for await (const { event, id, data } of this.#reconnect(open, undefined, signal)) {
      if (id) cursor.advance(id);
      const record = event ? undefined : decodeRecord(data);
      // The query cannot express every condition.
      if (record && filter.matches(record)) {
        this.#stats.received++;
        yield record;
      }
      if (event === "start") onConnect?.();
      // The loop has asked for its next record by now, so it has handled every record before the cursor.
      if (id) await onCursor?.(/** @type {string} */ (cursor.text()));
      if (event === "gap") {
        this.#stats.gaps++;
        this.#options.onError(gapError(data));
      }
      // The next connection gets a status that shows whether any other failure is permanent.
      if (event === "failure" && data.code === "position_gone") throw new FelixError({ ...data, status: 410 });
    }
  }

  /** The events of one response. @param {Call} call */
  #events(call) {
    return parseEvents(this.#open(call));
  }

  /** The events of one connection after another.
   * @param {() => AsyncIterable<Event>} open @param {number | undefined} absenceMs @param {AbortSignal} [signal] */
  async *#reconnect(open, absenceMs, signal) {
    for (const outage = new Outage(absenceMs); !signal?.aborted; ) {
      const began = Date.now();
      try {
        for await (const event of open()) {
          if (signal?.aborted) return;
          outage.found();
          yield event;
          if (event.event === "failure") throw new FelixError(event.data);
        }
        throw new FelixError({ message: "the event stream has ended", code: "network", outcome: "not_written" });
      } catch (error) {
        if (Date.now() - began > BACKOFF_MAX_MS) outage.failures = 0;
        await this.#recover(error, outage, signal);
      }
    }
  }

  /** @type {Api.Felix["work"]} */
  async work(stream, group, handler, options) {
    const given = known("work", options, "concurrency", "visibilityMs", "stopPatienceMs", "signal");
    const { concurrency = 16, visibilityMs = 30_000, stopPatienceMs, signal } = given;
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    if (!Number.isInteger(concurrency) || concurrency < 1) throw new RangeError("concurrency must be a whole number, 1 or more");
    millis("visibilityMs", visibilityMs);
    if (visibilityMs > VISIBILITY_MAX_MS) throw new RangeError("visibilityMs may be at most 12 hours");
    const patienceMs = stopPatienceMs === Infinity ? undefined : millis("stopPatienceMs", stopPatienceMs);
    const [path, stop] = [pathOf("streams", stream, "groups", group), new AbortController()];
    const overdue = deadlineAfter(stop.signal, patienceMs, "the worker stopped before the handler finished");
    const queue = { path, visibilityMs, stopping: stop.signal, overdue: overdue.signal };
    const detach = onAbort(signal, () => stop.abort());
    /** @type {Set<Promise<unknown>>} */
    const running = new Set();
    let onFinish = () => {};
    try {
      for (const outage = new Outage(this.#options.retryMs); !signal?.aborted; ) {
        const max = Math.min(concurrency - running.size, POLL_RECORDS_MAX);
        if (max === 0) {
          await new Promise((resolve) => (onFinish = () => resolve(undefined)));
          continue;
        }
        // The first poll does not wait, because only a stream that has been found is waited for.
        const query = `max=${max}&wait_ms=${outage.wasFound ? POLL_WAIT_MS : 0}&visibility_ms=${visibilityMs}`;
        try {
          // If a response is lost, its jobs are delivered again when their claims expire.
          const { records } = await this.#fetch({ method: "POST", path: `${path}/poll?${query}`, signal });
          outage.found();
          outage.failures = 0;
          // A job that may have crashed a worker runs alone, so that the next crash is blamed on the right job.
          /** @type {Promise<unknown>} */
          let alone = Promise.resolve();
          for (const polled of records) {
            const isSuspect = polled.run_alone;
            const turn = isSuspect ? Promise.all(running) : alone;
            const run = this.#run(queue, polled, handler, turn).catch(this.#options.onError);
            running.add(run);
            run.then(() => running.delete(run) && onFinish());
            if (isSuspect) alone = run;
          }
          await alone;
        } catch (error) {
          await this.#recover(error, outage, signal);
        }
      }
    } finally {
      stop.abort();
      await Promise.all(running);
      overdue.cancel();
      detach();
    }
  }

  /** Runs one job after `turn`, and settles it unless its claim is lost.
   * @param {Queue} queue @param {any} polled
   * @param {(job: Api.Job) => unknown} handler @param {Promise<unknown>} turn */
  async #run({ path, visibilityMs, stopping, overdue }, polled, handler, turn) {
    const [lost, finished] = [new AbortController(), new AbortController()];
    /** @param {string} verb @param {object} fields @param {AbortSignal} signal */
    const send = (verb, fields, signal) => {
      const body = JSON.stringify({ claims: [polled.claim], ...fields });
      return this.#send({ method: "POST", path: `${path}/${verb}`, body, signal }, true);
    };
    const extend = () => send("extend", { visibility_ms: visibilityMs }, finished.signal);
    this.#keep(extend, visibilityMs, lost, finished.signal);
    /** @type {Settlement} */
    let settlement = { verb: "release", counter: "released" };
    this.#stats.running++;
    try {
      await abortable(turn, stopping).catch(() => {});
      if (!stopping.aborted && !lost.signal.aborted) {
        await abortable((async () => handler(decodeJob(polled, lost.signal)))(), overdue);
        settlement = { verb: "ack", counter: "acked" };
      }
    } catch (error) {
      if (!lost.signal.aborted) this.#options.onError(error);
      if (!overdue.aborted) settlement = settlementOf(error, polled);
    } finally {
      this.#stats.running--;
      finished.abort();
    }
    if (lost.signal.aborted) this.#stats.lost++;
    lost.signal.throwIfAborted();
    if (overdue.aborted) lost.abort(overdue.reason);
    const { verb, fields = {}, counter } = settlement;
    const late = deadlineAfter(stopping, SETTLE_AT_STOP_MS, `the worker stopped before a job's ${verb} was confirmed`);
    try {
      await send(verb, fields, late.signal);
      this.#stats[counter]++;
    } catch (error) {
      this.#stats[error instanceof FelixError && error.status === 409 ? "lost" : "unsettled"]++;
      throw error;
    } finally {
      late.cancel();
    }
  }

  /** Extends a claim until `finished`. Aborts `lost` if the broker has ended the claim, or it may have expired.
   * @param {() => Promise<any>} extend @param {number} lastsMs
   * @param {AbortController} lost @param {AbortSignal} finished */
  async #keep(extend, lastsMs, lost, finished) {
    const message = "the claim could not be extended in time, so another worker may run the job";
    const expire = () => lost.abort(new FelixError({ message, code: "stale_claim", outcome: "not_written" }));
    let expiry = setTimeout(expire, lastsMs);
    finished.addEventListener("abort", () => clearTimeout(expiry));
    while (!lost.signal.aborted && (await sleep(lastsMs / 3, finished))) {
      const began = performance.now();
      try {
        lastsMs = (await extend()).results[0].visibility_ms;
        clearTimeout(expiry);
        if (!finished.aborted) expiry = setTimeout(expire, began + lastsMs - performance.now());
      } catch (error) {
        if (error instanceof FelixError && error.status === 409) lost.abort(error);
        else if (!finished.aborted) this.#options.onError(error);
      }
    }
  }

  /** Reports the failure of a reader or a poll and waits, or throws it if it is permanent.
   * @param {unknown} error @param {Outage} outage @param {AbortSignal} [signal] */
  async #recover(error, outage, signal) {
    if (signal?.aborted) return;
    if (!(error instanceof FelixError)) throw error;
    if (!outage.awaitsReturn(error) && !isTransient(error) && !this.#canRenew(error)) throw error;
    this.#stats.reconnects++;
    this.#options.onError(error);
    await sleep(backoff(outage.failures++, error), signal);
  }

  /** @param {FelixError} error */
  #canRenew(error) {
    return error.status === 401 && typeof this.#options.token === "function";
  }

  /** Retries a request. `isRepeatable` means that applying it twice is harmless.
   * @param {Call} call @param {boolean} isRepeatable */
  async #send(call, isRepeatable) {
    const deadline = Date.now() + this.#options.retryMs;
    for (let failures = 0, mayBeApplied = false, hasRenewed = false; ; failures++) {
      try {
        return await this.#fetch(call);
      } catch (error) {
        // The reason of a job's signal is a FelixError too.
        if (!(error instanceof FelixError) || error === call.signal?.reason) throw error;
        const isUnchanged = error.outcome === "not_written";
        if (mayBeApplied) Object.assign(error, { outcome: "unknown", results: undefined });
        mayBeApplied ||= !isUnchanged;
        /** @type {boolean} */
        const renews = this.#canRenew(error) && !hasRenewed;
        const pause = backoff(failures, error);
        const retries = renews || (isTransient(error) && Date.now() + pause < deadline);
        if (!retries || !(isRepeatable || isUnchanged)) throw error;
        hasRenewed = renews;
        this.#stats.retries++;
        if (!renews) await sleep(pause, call.signal);
      }
    }
  }

  /** One attempt, and its JSON response. @param {Call} call @returns {Promise<any>} */
  async #fetch(call) {
    let headers = new Headers();
    const chunks = [];
    for await (const chunk of this.#open(call, (response) => (headers = response.headers))) chunks.push(chunk);
    const bytes = concat(chunks);
    if (call.raw) return { bytes, etag: headers.get("etag") ?? undefined };
    try {
      return bytes.length > 0 ? JSON.parse(new TextDecoder().decode(bytes)) : undefined;
    } catch (error) {
      // A cache's value need not be JSON.
      if (headers.get("content-type") === BINARY) return textOrBytes(bytes);
      throw error;
    }
  }

  /** One attempt, and the bytes of its response as they arrive.
   * @param {Call} call @param {(response: Response) => void} [onResponse] */
  async *#open({ method, path, body, headers: extra, signal, raw }, onResponse) {
    signal?.throwIfAborted();
    const attempt = new AbortController();
    const abort = () => attempt.abort(new Error(`no response within ${SILENCE_MS / 1_000} s`));
    const { token: source, tenant } = this.#options;
    const token = (this.#token ??= (async () => (typeof source === "string" ? source : await source()).trim())());
    const forgetToken = () => this.#token === token && (this.#token = undefined);
    /** @template T @param {Promise<T>} step @param {(cause: any) => Error} fail */
    const wait = async (step, fail = (cause) => networkError(this.#base, cause)) => {
      const timer = setTimeout(abort, SILENCE_MS);
      try {
        return await abortable(step, attempt.signal);
      } catch (cause) {
        signal?.throwIfAborted();
        throw fail(cause);
      } finally {
        clearTimeout(timer);
      }
    };
    const detach = onAbort(signal, abort);
    try {
      const secret = await wait(token, (cause) => {
        forgetToken();
        const message = `cannot get a token: ${cause}`;
        return new FelixError({ message, cause, code: "no_token", outcome: "not_written" });
      });
      const headers = { authorization: `Bearer ${secret}`, ...(tenant && { "felix-tenant": tenant }), ...extra };
      const request = new Request(this.#base + path, { method, body, headers });
      if (body) request.headers.set("content-type", raw ? BINARY : "application/json");
      this.#stats.requests++;
      const response = await wait(fetch(request, { signal: attempt.signal }));
      if (response.status === 401) forgetToken();
      if (!response.ok) throw responseError(response, await wait(response.text()));
      onResponse?.(response);
      const reader = response.body?.getReader();
      for (let chunk; reader && !(chunk = await wait(reader.read())).done; ) yield chunk.value;
    } finally {
      detach();
      attempt.abort();
    }
  }
}

/** The position in each shard. An event's id is either a whole cursor, or `+` and the one entry that has changed. */
class Cursor {
  /** @type {string | undefined} */
  #incarnation;
  /** @type {Map<number, string>} */
  #entries = new Map();

  /** @param {string} [text] */
  constructor(text) {
    if (text) this.advance(text);
  }

  /** @param {string} id */
  advance(id) {
    const isChange = id.startsWith("+");
    const start = isChange ? 1 : id.indexOf(":") + 1;
    if (!isChange) [this.#incarnation, this.#entries] = [id.slice(0, start), new Map()];
    for (const entry of id.slice(start).split(",")) if (entry !== "none") this.#entries.set(parseInt(entry), entry);
  }

  text() {
    return this.#incarnation?.concat([...this.#entries.values()].join(",") || "none");
  }
}

/** A run of failures of one reader or worker. */
class Outage {
  failures = 0;
  wasFound = false;
  #absenceMs;
  /** @type {number | undefined} */
  #absentSince;

  /** @param {number} [absenceMs] How long to wait for a stream or cache that has disappeared. */
  constructor(absenceMs = 0) {
    this.#absenceMs = absenceMs;
  }

  found() {
    [this.wasFound, this.#absentSince] = [true, undefined];
  }

  /** Whether the error is about a name that has existed, and may still be recreated. @param {FelixError} error */
  awaitsReturn({ code, status }) {
    if (code !== "not_found" || status !== 404 || !this.wasFound) return false;
    return Date.now() - (this.#absentSince ??= Date.now()) < this.#absenceMs;
  }
}

/** Conditions on records, which must all hold. Each has a list of alternatives, which are compared as bytes. */
class Filter {
  /** @param {Api.Filter} [conditions] */
  constructor(conditions = {}) {
    const given = known("a filter", conditions, "key", "keyPrefix", "headers", "allShards");
    const { key, keyPrefix, headers = {}, allShards = false } = given;
    if (allShards && key === undefined) throw new TypeError("a filter's `allShards` needs a `key`");
    // A value that is missing or an empty list by mistake must not select every record.
    /** @param {string} name @param {unknown} values */
    const list = (name, values) => {
      if (Array.isArray(values) && values.length === 0) throw new TypeError(`a filter's ${name} has no values`);
      return [values].flat().map((value) => toBytes(value, `filter's ${name}`));
    };
    if (typeof headers !== "object" || Symbol.iterator in headers) {
      throw new TypeError("a filter's headers are an object of names and values");
    }
    this.allShards = allShards;
    this.keys = "key" in conditions ? list("key", key) : undefined;
    this.prefixes = "keyPrefix" in conditions ? list("keyPrefix", keyPrefix) : undefined;
    this.headers = Object.entries(headers).map(([name, values]) => ({ name, values: list("header", values) }));
  }

  /** The gateway's parameters. They cannot express a header whose name has an equals sign. */
  query() {
    const escape = (/** @type {Api.Data} */ data) =>
      Array.from(toBytes(data), (byte) => `%${byte.toString(16).padStart(2, "0")}`).join("");
    const headers = this.headers.filter(({ name }) => !name.includes("="));
    return [
      ...(this.keys ?? []).map((key) => `&key=${escape(key)}`),
      ...(this.prefixes ?? []).map((prefix) => `&key_prefix=${escape(prefix)}`),
      ...headers.flatMap(({ name, values }) => values.map((value) => `&header=${escape(name)}=${escape(value)}`)),
      this.allShards ? "&all_shards=true" : "",
    ].join("");
  }

  /** @param {Api.Received} record */
  matches({ key, headers }) {
    const startsKey = (/** @type {Uint8Array} */ prefix) =>
      key !== undefined && equals(toBytes(key).subarray(0, prefix.length), prefix);
    return (
      (this.keys?.some((wanted) => equals(key, wanted)) ?? true) &&
      (this.prefixes?.some(startsKey) ?? true) &&
      this.headers.every(({ name, values }) => values.some((wanted) => equals(lastValue(headers, name), wanted)))
    );
  }
}

/** Parses server-sent events as the gateway writes them.
 * @param {AsyncIterable<Uint8Array>} chunks @returns {AsyncGenerator<Event>} */
async function* parseEvents(chunks) {
  const decoder = new TextDecoder();
  let rest = "";
  /** @type {Record<string, string>} */
  let fields = {};
  for await (const chunk of chunks) {
    const lines = decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? "";
    for (const line of lines) {
      const colon = line.indexOf(": ");
      if (colon > 0) fields[line.slice(0, colon)] = line.slice(colon + 2);
      if (line) continue;
      if (fields.data) yield { event: fields.event, id: fields.id, data: JSON.parse(fields.data) };
      fields = {};
    }
  }
}

/** @param {Api.NewRecord} record */
function encodeRecord(record) {
  // Null is a value in these two fields, unless the other one is set.
  const isSet = (/** @type {unknown} */ own, /** @type {unknown} */ other) =>
    own !== undefined && (own !== null || other === undefined);
  const hasJson = isSet(record?.json, record?.payload);
  if (hasJson === isSet(record?.payload, record?.json)) {
    throw new TypeError("a record must be an object with either `payload` or `json`");
  }
  const given = known("a record", record, "payload", "json", "key", "headers", "id", "delayMs", "deliverAt", "eventTime");
  const { key, headers = [], id, delayMs, deliverAt, eventTime } = given;
  const payload = hasJson ? JSON.stringify(record.json) : (given.payload ?? null);
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const ownId = lastValue(pairs, ID_HEADER);
  return {
    ...(payload === null ? { null: true } : encodeData("payload", payload)),
    ...(key !== undefined && encodeData("key", key)),
    headers: pairs.map(([name, value]) => ({
      ...encodeData("name", name),
      ...(value !== null && encodeData("value", value)),
    })),
    id: id ?? (typeof ownId === "string" ? wellFormed(ownId) : undefined),
    delay_ms: millis("delayMs", delayMs),
    deliver_at_ms: millis("deliverAt", deliverAt instanceof Date ? +deliverAt : deliverAt),
    event_time_ms: millis("eventTime", eventTime instanceof Date ? +eventTime : eventTime),
  };
}

/** @param {string} field @param {Api.Data} data */
function encodeData(field, data) {
  if (typeof data === "string") return { [field]: wellFormed(data) };
  if (!(data instanceof Uint8Array)) throw new TypeError(`a ${field} must be a string or a Uint8Array`);
  let binary = "";
  for (let at = 0; at < data.length; at += 8_192) binary += String.fromCharCode(...data.subarray(at, at + 8_192));
  return { [`${field}_base64`]: btoa(binary) };
}

/** @param {any} fields @param {string} field @returns {any} */
function decodeData(fields, field) {
  const encoded = fields[`${field}_base64`];
  return encoded === undefined ? fields[field] : Uint8Array.from(atob(encoded), (char) => char.charCodeAt(0));
}

/** @param {unknown} data @param {string} [what] */
function toBytes(data, what = "value") {
  if (typeof data === "string") return new TextEncoder().encode(data);
  if (data instanceof Uint8Array) return data;
  throw new TypeError(`a ${what} must be a string or a Uint8Array`);
}

/** @param {Api.Data | null | undefined} data */
function toText(data) {
  return data instanceof Uint8Array ? new TextDecoder().decode(data) : (data ?? "");
}

/** The last header of a name overrides the others. @param {Api.Header[]} headers @param {string} name */
function lastValue(headers, name) {
  return headers.filter(([own]) => own === name).at(-1)?.[1] ?? undefined;
}

/** @param {Uint8Array} bytes @returns {Api.Data} */
function textOrBytes(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return bytes;
  }
}

/** @param {Api.Data | null | undefined} data @param {Uint8Array} wanted */
function equals(data, wanted) {
  const bytes = data === null || data === undefined ? undefined : toBytes(data);
  return bytes?.length === wanted.length && bytes.every((byte, at) => byte === wanted[at]);
}

/** @param {Uint8Array[]} chunks */
function concat(chunks) {
  const whole = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  chunks.reduce((at, chunk) => (whole.set(chunk, at), at + chunk.length), 0);
  return whole;
}

/** @param {Api.Data | null} data @returns {Api.Views} */
function views(data) {
  const json = () => (data === null ? null : JSON.parse(toText(toBytes(data))));
  return { text: () => toText(data), bytes: () => toBytes(data ?? ""), json };
}

/** @param {number} [ms] */
const dateOf = (ms) => (ms === undefined ? undefined : new Date(ms));

/** @param {any} fields @returns {Api.Received} */
function decodeRecord(fields) {
  const { shard, offset, publisher } = fields;
  const [payload, key] = [fields.null ? null : decodeData(fields, "payload"), decodeData(fields, "key")];
  /** @type {Api.Header[]} */
  const headers = Array.from(fields.headers ?? [], (own) => [decodeData(own, "name"), decodeData(own, "value")]);
  /** @param {string} name */
  const header = (name) => {
    const value = lastValue(headers, name);
    return value === undefined ? undefined : toText(value);
  };
  return {
    ...{ shard, offset, publisher, payload, key, headers, header, keyText: () => toText(key), ...views(payload) },
    eventTime: dateOf(fields.event_time_ms),
    appendedAt: dateOf(fields.appended_at_ms),
  };
}

/** @param {any} polled @param {AbortSignal} signal @returns {Api.Job} */
function decodeJob(polled, signal) {
  const record = decodeRecord(polled);
  /** @param {string} effect */
  const idFor = (effect) => {
    const name = new TextEncoder().encode(effect);
    return name.length <= EFFECT_BYTES_MAX ? wellFormed(`${polled.id}:${effect}`) : `${polled.id}#${hash(name)}`;
  };
  const { payload, key, eventTime } = record;
  const headers = record.headers.filter(([name]) => !String(name).startsWith("felix-"));
  /** @param {string} effect */
  const forward = (effect) => ({ payload, key, eventTime, headers, id: idFor(effect) });
  return { ...record, id: polled.id, attempt: polled.attempt, signal, idFor, forward };
}

/** Felix's hash of keys, in hexadecimal. @param {Uint8Array} bytes */
function hash(bytes) {
  const times = (/** @type {bigint} */ a, /** @type {bigint} */ b) => BigInt.asUintN(64, a * b);
  let sum = bytes.reduce((sum, byte) => times(sum ^ BigInt(byte), 0x100000001b3n), 0xcbf29ce484222325n);
  sum = times(sum ^ (sum >> 30n), 0xbf58476d1ce4e5b9n);
  sum = times(sum ^ (sum >> 27n), 0x94d049bb133111ebn);
  return (sum ^ (sum >> 31n)).toString(16).padStart(16, "0");
}

/** @param {unknown} error What a handler has thrown. @param {any} polled @returns {Settlement} */
function settlementOf(error, polled) {
  const reason = wellFormed(reasonOf(error).slice(0, REASON_MAX));
  const { deadLetter, delayMs } = error instanceof JobError ? error : new JobError(reason);
  if (deadLetter) return { verb: "dead-letter", fields: { reason }, counter: "deadLettered" };
  const counter = polled.last_attempt ? "deadLettered" : "nacked";
  return { verb: "nack", fields: { delay_ms: delayMs, reason }, counter };
}

/** An error's message, followed by those of its causes. @param {any} error */
function reasonOf(error) {
  let reason = "";
  for (let depth = 0; depth < CAUSES_MAX && (depth === 0 || error); depth++, error = error?.cause) {
    const message = messageOf(error);
    if (!reason.includes(message)) reason += `${reason && ": "}${message}`;
  }
  return reason;
}

/** @param {any} error Anything can be thrown. @returns {string} */
function messageOf(error) {
  try {
    if (typeof error?.message === "string") return error.message || String(error.code ?? error.name);
    return String(typeof error === "object" ? JSON.stringify(error) : error);
  } catch {
    return "the handler threw an object without a message";
  }
}

/** @param {any} fields @returns {Api.WatchEvent} */
function decodeChange(fields) {
  const { key, etag, current, deleted, expires_at_ms: expiresMs } = fields;
  if (deleted) return { type: "delete", key };
  const value = decodeData(fields, "value");
  return { type: "put", key, value, etag, current, expiresAt: dateOf(expiresMs), ...views(value) };
}

/** @param {string} cache @param {string} key @param {Api.NewValue} value
 * @param {Api.PutOptions} [options] @returns {Call} */
function putCall(cache, key, value, options) {
  const { ttlMs, signal } = known("a put", options, "ttlMs", "signal");
  const isJson = typeof value === "object" && value && "json" in value;
  if (isJson) known("a value", value, "json");
  const body = toBytes(isJson ? JSON.stringify(value.json) : value, "value that is not { json }");
  const query = ttlMs === undefined ? "" : `?ttl_ms=${millis("ttlMs", ttlMs)}`;
  return { method: "PUT", path: pathOf("caches", cache, "keys", key) + query, body, signal, raw: true };
}

/** A missing ETag must not make a write unconditional. @param {unknown} etag */
function ifMatch(etag) {
  if (typeof etag === "string" && /^(W\/)?"[!-~]+"$/.test(etag)) return { "if-match": etag };
  throw new TypeError(`the condition must be an etag, or "absent" for a put, but is ${etag}`);
}

/** The options that are not null. An option that is not among `names` is an error, because it would be ignored.
 * @template {object} T @param {string} owner @param {T | null | undefined} options @param {(keyof T & string)[]} names
 * @returns {Partial<T>} */
function known(owner, options, ...names) {
  const given = options ?? /** @type {T} */ ({});
  if (Object.prototype.toString.call(given) !== "[object Object]") {
    throw new TypeError(`${owner} takes an object with any of ${names.join(", ")}`);
  }
  const unknown = Object.keys(given).find((name) => !names.some((own) => own === name));
  if (unknown !== undefined) throw new TypeError(`${owner} has no option \`${unknown}\`; it takes ${names.join(", ")}`);
  return /** @type {Partial<T>} */ (Object.fromEntries(names.map((name) => [name, given[name] ?? undefined])));
}

/** JSON would turn NaN into null, and `+` would turn "" and false into 0. @param {string} name @param {number} [time] */
function millis(name, time) {
  if (time === undefined) return undefined;
  if (parseFloat(`${time}`) === +time && Number.isFinite(+time) && +time >= 0) return Math.ceil(+time);
  throw new RangeError(`${name} must be in milliseconds and not negative, but is ${time}`);
}

/** Replaces half a surrogate pair, as encoding it to UTF-8 would. @param {string} text */
const wellFormed = (text) => text.replace(/\p{Surrogate}/gu, "\ufffd");

/** @param {string[]} names */
function pathOf(...names) {
  // A URL would resolve dots to another route.
  const invalid = names.findIndex((name) => typeof name !== "string" || /^\.{0,2}$/.test(name));
  if (invalid >= 0) throw new TypeError(`\`${names[invalid]}\` is not a valid name`);
  return names.map(encodeURIComponent).join("/");
}

function randomId() {
  // Node 18 has no global `crypto`.
  const words = Uint32Array.from({ length: 4 }, () => Math.random() * 2 ** 32);
  globalThis.crypto?.getRandomValues(words);
  return Array.from(words, (word) => word.toString(36)).join("-");
}

/** A proxy's error has no document, and does not show whether the gateway got the request.
 * @param {Response} response @param {string} text */
function responseError({ status, statusText, headers }, text) {
  let problem;
  try {
    problem = JSON.parse(text);
  } catch {
    // Handled below.
  }
  if (!problem?.outcome) {
    const isTooLong = status === 414 || status === 431;
    const cause = isTooLong ? "a name, key or header is too long:" : "a proxy responded with";
    const message = `${cause} ${status} ${statusText}`;
    problem = { message, code: "network", outcome: status < 500 ? "not_written" : "unknown" };
  }
  return new FelixError({ ...problem, status, retryAfterMs: Number(headers.get("retry-after")) * 1_000 || 0 });
}

/** Only Node reports the cause. @param {string} url @param {any} error */
function networkError(url, error) {
  const cause = error.cause ?? error;
  const isUntrusted = /CERT|UNABLE_TO_VERIFY/.test(cause.code);
  const outcome = isUntrusted || /ECONNREFUSED|ENOTFOUND|EAI_AGAIN/.test(cause.code) ? "not_written" : "unknown";
  const hint = isUntrusted ? "; NODE_EXTRA_CA_CERTS adds a private CA" : "";
  const message = `cannot reach ${url}: ${cause.message || cause.code}${hint}`;
  return new FelixError({ message, cause, code: isUntrusted ? "untrusted" : "network", outcome });
}

/** @param {{ shard: number, from: number | null, to: number | null }} gap */
function gapError({ shard, from, to }) {
  const message = `records of shard ${shard} were missed, from offset ${from ?? "unknown"} to ${to ?? "unknown"}`;
  return new FelixError({ message, code: "gap", outcome: "not_written" });
}

/** @param {FelixError} error */
function isTransient({ status, code }) {
  return status === undefined ? code !== "untrusted" : [408, 429].includes(status) || (status >= 500 && status !== 501);
}

/** @param {number} failures @param {FelixError} error */
function backoff(failures, { retryAfterMs }) {
  return Math.max(retryAfterMs, Math.min(BACKOFF_MIN_MS * 2 ** failures, BACKOFF_MAX_MS) * (0.5 + Math.random() / 2));
}

/** @type {WeakMap<AbortSignal, Set<() => void>>} */
const abortCallbacks = new WeakMap();

/** @param {{ target: any }} event */
function dispatchAbort({ target }) {
  for (const callback of [...(abortCallbacks.get(target) ?? [])]) callback();
}

/** Calls back once the signal has aborted, and returns a function that cancels this. A signal gets one listener for all
 * its callbacks, because Node warns about more than ten.
 * @param {AbortSignal | undefined} signal @param {() => void} callback */
function onAbort(signal, callback) {
  if (signal?.aborted) callback();
  if (!signal || signal.aborted) return () => {};
  const callbacks = abortCallbacks.get(signal) ?? new Set();
  abortCallbacks.set(signal, callbacks.add(callback));
  signal.addEventListener("abort", dispatchAbort);
  return () => {
    if (callbacks.delete(callback) && callbacks.size === 0) signal.removeEventListener("abort", dispatchAbort);
  };
}

/** A signal that aborts `ms` after a worker starts to stop, or never.
 * @param {AbortSignal} stopping @param {number | undefined} ms @param {string} message */
function deadlineAfter(stopping, ms, message) {
  const deadline = new AbortController();
  const expire = () => deadline.abort(new FelixError({ message, code: "stopped", outcome: "unknown" }));
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  const detach = onAbort(stopping, () => {
    if (ms !== undefined) timer = setTimeout(expire, Math.min(ms, TIMER_MAX_MS));
  });
  return { signal: deadline.signal, cancel: () => (detach(), clearTimeout(timer)) };
}

/** @template T @param {Promise<T>} promise @param {AbortSignal} [signal] @returns {Promise<T>} */
function abortable(promise, signal) {
  return new Promise((resolve, reject) => {
    const detach = onAbort(signal, () => reject(signal?.reason));
    promise.then(resolve, reject).finally(detach);
  });
}

/** Returns false if it was aborted. @param {number} ms @param {AbortSignal} [signal] @returns {Promise<boolean>} */
function sleep(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(() => (detach(), resolve(true)), ms);
    const detach = onAbort(signal, () => (clearTimeout(timer), resolve(false)));
  });
}
