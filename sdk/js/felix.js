// A client for Felix's HTTP gateway, for Node and browsers. felix.d.ts documents its interface.
// Invariants: a request that may have been applied is repeated only if that is harmless; every wait can be aborted.

/** @import * as Api from "./felix.js" */
/** @typedef {Api.Abortable & { method: string, path: string, body?: string, headers?: object }} Call */
/** @typedef {{ path: string, visibilityMs: number }} Queue */

/** The gateway responds within 30 s, and writes to an idle event stream every 15 s. */
const SILENCE_MS = 35_000;
const POLL_WAIT_MS = 20_000;
const POLL_RECORDS_MAX = 1_000;
const VISIBILITY_MAX_MS = 12 * 3_600_000;
/** A longer reason could make a nack too large. */
const REASON_MAX = 2_000;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
/** The Rust SDK hashes longer names, so their ids would differ between workers. */
const EFFECT_BYTES_MAX = 64;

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

  /** @param {string} reason @param {{ delayMs?: number, deadLetter?: boolean }} [options] */
  constructor(reason, { delayMs, deadLetter = false } = {}) {
    super(reason);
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

  /** @param {Api.Options} options */
  constructor({ url, token, namespace = "default", tenant, retryMs = 60_000, onError = console.warn }) {
    if (!url || !token) throw new TypeError("Felix needs a `url` and a `token`");
    const { href, protocol } = new URL(url, globalThis.location?.href);
    if (!protocol.startsWith("http")) throw new TypeError("the url must start with https:// or http://");
    this.#base = `${href.replace(/\/+$/, "")}/${pathOf("v1", "namespaces", namespace)}/`;
    this.#options = { token, tenant, retryMs, onError };
  }

  /** @param {string} stream @param {Api.NewRecord | Api.NewRecord[]} input
   * @param {Api.Abortable} [options] @returns {Promise<any>} */
  async publish(stream, input, { signal } = {}) {
    const records = [input].flat().map(encodeRecord);
    if (records.length === 0) return [];
    const haveIds = records.every((record) => record.id !== undefined);
    const addsIds = !haveIds && !this.#withoutIds.has(stream);
    const [path, body] = [pathOf("streams", stream, "records"), JSON.stringify({ records })];
    const [call, headers] = [{ method: "POST", path, body, signal }, addsIds ? { "idempotency-key": randomId() } : {}];
    const { results } = await this.#send({ ...call, headers }, haveIds || addsIds).catch(async (error) => {
      if (!addsIds || error.status !== 400 || error.outcome !== "not_written") throw error;
      // An in-memory stream refuses ids. Any other mistake fails again.
      const response = await this.#send(call, false);
      this.#withoutIds.add(stream);
      return response;
    });
    return Array.isArray(input) ? results : results[0];
  }

  /** @type {Api.Felix["add"]} */
  async add(cache, key, delta, { id = randomId(), signal } = {}) {
    const [path, body] = [pathOf("caches", cache, "counters", key), `{"delta":"${BigInt(delta)}"}`];
    const headers = { "idempotency-key": id };
    return BigInt((await this.#send({ method: "POST", path, body, headers, signal }, true)).value);
  }

  /** @type {Api.Felix["request"]} */
  async request(method, path, body, { signal } = {}) {
    return this.#send({ method, path, body: JSON.stringify(body), signal }, method === "GET");
  }

  /** @type {Api.Felix["follow"]} */
  follow(stream, { from, last, shard, cursor: saved, ...options } = {}) {
    const cursor = new Cursor(saved);
    const query = Object.entries({ from: from instanceof Date ? from.toISOString() : from, last, shard });
    const search = new URLSearchParams();
    for (const [name, value] of query) if (value !== undefined) search.set(name, `${value}`);
    return {
      [Symbol.asyncIterator]: () => this.#records(`${pathOf("streams", stream, "records")}?${search}`, cursor, options),
      get cursor() {
        return cursor.text();
      },
    };
  }

  /** @param {string} path @param {Cursor} cursor @param {Api.FollowOptions} options */
  async *#records(path, cursor, { signal, onConnect }) {
    for (let failures = 0; !signal?.aborted; failures++) {
      const began = Date.now();
      const headers = { accept: "text/event-stream; ids=shard", "last-event-id": cursor.text() ?? "" };
      try {
        for await (const { event, id, data } of parseEvents(this.#open({ method: "GET", path, headers, signal }))) {
          if (signal?.aborted) return;
          if (id) cursor.advance(id);
          if (!event) yield decodeRecord(data);
          if (event === "start") onConnect?.();
          if (event === "gap") this.#options.onError(gapError(data));
          // The next connection gets a status that shows whether any other failure is permanent.
          if (event === "failure" && data.code === "position_gone") data.status = 410;
          if (event === "failure") throw new FelixError(data);
        }
        throw new FelixError({ message: "the event stream has ended", code: "network", outcome: "not_written" });
      } catch (error) {
        if (Date.now() - began > BACKOFF_MAX_MS) failures = 0;
        await this.#recover(error, failures, signal);
      }
    }
  }

  /** @type {Api.Felix["work"]} */
  async work(stream, group, handler, { concurrency = 16, visibilityMs = 30_000, signal } = {}) {
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    if (!Number.isInteger(concurrency) || concurrency < 1) throw new RangeError("concurrency must be 1 or more");
    if (visibilityMs > VISIBILITY_MAX_MS) throw new RangeError("visibilityMs may be at most 12 hours");
    const queue = { path: pathOf("streams", stream, "groups", group), visibilityMs };
    /** @type {Set<Promise<unknown>>} */
    const running = new Set();
    let onFinish = () => {};
    try {
      for (let failures = 0; !signal?.aborted; ) {
        const max = Math.min(concurrency - running.size, POLL_RECORDS_MAX);
        if (max === 0) {
          await new Promise((resolve) => (onFinish = () => resolve(undefined)));
          continue;
        }
        // If a response is lost, its jobs are delivered again when their claims expire.
        const path = `${queue.path}/poll?max=${max}&wait_ms=${POLL_WAIT_MS}&visibility_ms=${visibilityMs}`;
        try {
          // A job's last retry runs alone, so that a crash is blamed on the right job.
          /** @type {Promise<unknown>} */
          let alone = Promise.resolve();
          for (const polled of (await this.#fetch({ method: "POST", path, signal })).records) {
            const isSuspect = polled.last_attempt && polled.attempt > 1;
            const turn = isSuspect ? Promise.all(running) : alone;
            const run = this.#run(queue, polled, handler, turn).catch(this.#options.onError);
            running.add(run);
            run.then(() => running.delete(run) && onFinish());
            if (isSuspect) alone = run;
          }
          await alone;
          failures = 0;
        } catch (error) {
          await this.#recover(error, failures++, signal);
        }
      }
    } finally {
      await Promise.all(running);
    }
  }

  /** Runs one job after `turn`, and settles it unless its claim is lost.
   * @param {Queue} queue @param {any} polled @param {(job: Api.Job) => unknown} handler @param {unknown} turn */
  async #run({ path, visibilityMs }, polled, handler, turn) {
    const [lost, finished] = [new AbortController(), new AbortController()];
    /** @param {string} verb @param {object} [fields] @param {AbortSignal} [signal] */
    const send = (verb, fields, signal) => {
      const body = JSON.stringify({ claims: [polled.claim], ...fields });
      return this.#send({ method: "POST", path: `${path}/${verb}`, body, signal }, true);
    };
    const extend = () => send("extend", { visibility_ms: visibilityMs }, finished.signal);
    this.#keep(extend, visibilityMs, lost, finished.signal);
    try {
      await turn;
      lost.signal.throwIfAborted();
      await handler(decodeJob(polled, lost.signal));
    } catch (error) {
      finished.abort();
      lost.signal.throwIfAborted();
      this.#options.onError(error);
      const reason = wellFormed(String(error instanceof Error ? error.message : error).slice(0, REASON_MAX));
      const { deadLetter, delayMs } = error instanceof JobError ? error : new JobError(reason);
      if (deadLetter) return await send("dead-letter", { reason });
      return await send("nack", { delay_ms: delayMs, reason }).catch((refusal) => {
        // An older gateway takes no reason.
        return refusal.status === 400 ? send("nack", { delay_ms: delayMs }) : Promise.reject(refusal);
      });
    }
    finished.abort();
    lost.signal.throwIfAborted();
    await send("ack");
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
   * @param {unknown} error @param {number} failures @param {AbortSignal} [signal] */
  async #recover(error, failures, signal) {
    if (signal?.aborted) return;
    if (!(error instanceof FelixError && (isTransient(error) || this.#canRenew(error)))) throw error;
    this.#options.onError(error);
    await sleep(backoff(failures, error), signal);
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
        if (!(error instanceof FelixError)) throw error;
        const isUnchanged = error.outcome === "not_written";
        if (mayBeApplied) Object.assign(error, { outcome: "unknown", results: undefined });
        mayBeApplied ||= !isUnchanged;
        /** @type {boolean} */
        const renews = this.#canRenew(error) && !hasRenewed;
        const pause = backoff(failures, error);
        const retries = renews || (isTransient(error) && Date.now() + pause < deadline);
        if (!retries || !(isRepeatable || isUnchanged)) throw error;
        hasRenewed = renews;
        if (!renews) await sleep(pause, call.signal);
      }
    }
  }

  /** One attempt, and its JSON response. @param {Call} call */
  async #fetch(call) {
    let text = "";
    for await (const chunk of this.#open(call)) text += chunk;
    return text ? JSON.parse(text) : undefined;
  }

  /** One attempt, and the text of its response as it arrives. @param {Call} call */
  async *#open({ method, path, body, headers: extra, signal }) {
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
    signal?.addEventListener("abort", abort);
    try {
      const secret = await wait(token, (cause) => {
        forgetToken();
        const message = `cannot get a token: ${cause}`;
        return new FelixError({ message, cause, code: "no_token", outcome: "not_written" });
      });
      const headers = { authorization: `Bearer ${secret}`, ...(tenant && { "felix-tenant": tenant }), ...extra };
      const request = new Request(this.#base + path, { method, body, headers });
      if (body) request.headers.set("content-type", "application/json");
      const response = await wait(fetch(request, { signal: attempt.signal }));
      if (response.status === 401) forgetToken();
      if (!response.ok) throw responseError(response, await wait(response.text()));
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
      for (let chunk; reader && !(chunk = await wait(reader.read())).done; ) yield chunk.value;
    } finally {
      signal?.removeEventListener("abort", abort);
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

/** Parses server-sent events as the gateway writes them. @param {AsyncIterable<string>} chunks */
async function* parseEvents(chunks) {
  let rest = "";
  /** @type {Record<string, string>} */
  let fields = {};
  for await (const chunk of chunks) {
    const lines = chunk.split("\n");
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

/** Unknown fields are passed on, so that the gateway rejects a misspelt one. @param {Api.NewRecord} record */
function encodeRecord(record) {
  if ((record?.payload === undefined) === (record?.json === undefined)) {
    throw new TypeError("a record must be an object with either `payload` or `json`");
  }
  const { json, payload = JSON.stringify(json), key, headers = [], ...metadata } = record;
  const { id, delayMs, deliverAt, eventTime, ...others } = metadata;
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  return {
    ...(payload === null ? { null: true } : encodeData("payload", payload)),
    ...(key !== undefined && encodeData("key", key)),
    headers: pairs.map(([name, value]) => ({
      ...encodeData("name", name),
      ...(value !== null && encodeData("value", value)),
    })),
    id: id ?? undefined,
    delay_ms: millis("delayMs", delayMs),
    deliver_at_ms: millis("deliverAt", deliverAt),
    event_time_ms: millis("eventTime", eventTime),
    ...others,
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

/** @param {any} fields @returns {Api.Received} */
function decodeRecord(fields) {
  const { shard, offset, publisher, event_time_ms: eventMs, headers = [] } = fields;
  const payload = fields.null ? null : decodeData(fields, "payload");
  const text = () => (payload instanceof Uint8Array ? new TextDecoder().decode(payload) : (payload ?? ""));
  return {
    ...{ shard, offset, publisher, payload, text, json: () => JSON.parse(text()), key: decodeData(fields, "key") },
    headers: headers.map((/** @type {unknown} */ header) => [decodeData(header, "name"), decodeData(header, "value")]),
    eventTime: eventMs === undefined ? undefined : new Date(eventMs),
  };
}

/** @param {any} polled @param {AbortSignal} signal @returns {Api.Job} */
function decodeJob(polled, signal) {
  const record = decodeRecord(polled);
  /** @param {string} effect */
  const idFor = (effect) => {
    if (new TextEncoder().encode(effect).length <= EFFECT_BYTES_MAX) return `${polled.id}:${effect}`;
    throw new RangeError(`the name of an effect may have at most ${EFFECT_BYTES_MAX} bytes`);
  };
  const { payload, key, eventTime } = record;
  const headers = record.headers.filter(([name]) => !String(name).startsWith("felix-"));
  /** @param {string} effect */
  const forward = (effect) => ({ payload, key, eventTime, headers, id: idFor(effect) });
  return { ...record, id: polled.id, attempt: polled.attempt, signal, idFor, forward };
}

/** JSON would turn NaN into null, and so into no delay. @param {string} name @param {Date | number} [time] */
function millis(name, time) {
  if (time === undefined) return undefined;
  if (Number.isFinite(+time) && +time >= 0) return Math.ceil(+time);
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
    const message = `a proxy responded with ${status} ${statusText}`;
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

/** @template T @param {Promise<T>} promise @param {AbortSignal} [signal] @returns {Promise<T>} */
function abortable(promise, signal) {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal?.removeEventListener("abort", abort));
  });
}

/** Returns false if it was aborted. @param {number} ms @param {AbortSignal} [signal] @returns {Promise<boolean>} */
function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve(!signal?.aborted);
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", end);
  });
}
