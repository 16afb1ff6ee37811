// Workers, caches and helpers of the installed client. test_javascript.py creates the streams and runs this file.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { promisify } from "node:util";
import { Felix, JobError } from "felix-sdk";
import { aborted, felix, intercept, loseResponses, options, take, work } from "./fixtures.mjs";

const cli = (command) => promisify(execFile)(process.env.FELIX_CLI, command.split(" "));
const keyed = (...payloads) => payloads.map((payload) => ({ payload, key: "k" }));
const deadLetters = async (stream) => (await felix.request("GET", `streams/${stream}/groups/g/dead-letters`)).dead_letters;

test("the last retry of a job that has thrown does not wait for other jobs", async () => {
  await felix.publish("thrown", keyed("slow", "failing"));
  const [client, retried] = [new Felix(options), new AbortController()];
  const handler = async (job, stop) => {
    if (job.text() === "slow") return aborted(retried.signal).then(stop);
    if (job.attempt === 2) retried.abort();
    throw new JobError("busy", { delayMs: 0 });
  };
  await work("thrown", handler, {}, client);
  const { acked, nacked, deadLettered, running } = client.stats();
  assert.deepEqual([acked, nacked, deadLettered, running], [1, 1, 1, 0]);
});

test("every id of a job's effect works for a counter and for a record", async () => {
  await felix.publish("effects", { payload: "a" });
  const effects = ["count", "green tea", "café", " ", "😀".slice(0, 1), "line\nbreak", "é".repeat(500)];
  let job;
  await work("effects", (polled, stop) => stop((job = polled)));
  for (const effect of [...effects, ...effects]) await felix.add("apps", "effects", 1, { id: job.idFor(effect) });
  assert.equal(await felix.counter("apps", "effects"), BigInt(effects.length));
  // The gateway derives the id of a forwarded record with the Rust SDK's code.
  for (const effect of effects.filter((effect) => effect.length > 1)) {
    await felix.publish("effects", job.forward(effect));
    const records = [{ payload: "a", id: job.id, forward: effect }];
    assert.ok((await felix.request("POST", "streams/effects/records", { records })).results[0].duplicate, effect);
  }
});

test("a dead letter keeps the causes of its error", async () => {
  const circular = new Error("circular");
  const thrown = [
    new Error("charging the order", { cause: new Error("card declined", { cause: { status: 402 } }) }),
    new JobError("no such user", { deadLetter: true, cause: "id 7" }),
    Object.assign(circular, { cause: circular }),
    Object.create(null),
  ];
  await felix.publish("reasons", keyed("0", "1", "2", "3"));
  await work("reasons", (job, stop) => {
    if (job.offset === 3) stop();
    throw thrown[job.offset];
  });
  const reasons = (await deadLetters("reasons")).map((letter) => letter.reason);
  assert.deepEqual(reasons, ['charging the order: card declined: {"status":402}', "no such user: id 7", "circular", "{}"]);
});

test("a worker whose patience ends releases the jobs of its handlers", async () => {
  await felix.publish("patience", { payload: "a" });
  let signal;
  const hang = (job, stop) => new Promise(() => stop((signal = job.signal)));
  await work("patience", hang, { stopPatienceMs: 10, visibilityMs: 3_600_000 });
  const client = new Felix(options);
  await assert.rejects(client.publish("patience", { payload: "b" }, { signal }), { code: "stopped" });
  assert.equal(client.stats().retries, 0);
  const { records } = await felix.request("POST", "streams/patience/groups/g/poll?wait_ms=20000");
  assert.deepEqual(records.map((job) => job.attempt), [1]);
});

test("a worker waits for its stream to be recreated, and its group stays ordered", async () => {
  const [missed, polled, seen] = [new AbortController(), new AbortController(), []];
  const client = new Felix({ ...options, onError: (error) => error.status === 404 && missed.abort() });
  const handler = (job, stop) => (job.text() === "old" ? polled.abort() : stop(seen.push(job.text())));
  const worker = work("recreated", handler, {}, client);
  await felix.publish("recreated", keyed("old"));
  await aborted(polled.signal);
  await cli("stream rm recreated --yes");
  await Promise.race([aborted(missed.signal), worker]);
  await cli("stream create recreated --durable");
  await felix.publish("recreated", keyed("first", "second"));
  await worker;
  const [shard] = (await felix.request("GET", "streams/recreated/groups/g")).shards;
  assert.deepEqual([seen, shard.lag], [["first"], 1]);
  assert.match((await cli("group describe recreated g -o json")).stdout, /"ordered": ?true/);
});

test("a worker fails once its stream has been missing for too long", async () => {
  let polls = 0;
  const missing = { code: "not_found", message: "unknown stream", outcome: "not_written" };
  intercept("/poll", () => (polls++ > 0 ? Response.json(missing, { status: 404 }) : undefined));
  await felix.publish("gone", keyed("a", "b", "c", "d", "e", "f"));
  const client = new Felix({ ...options, retryMs: 1 });
  await assert.rejects(work("gone", () => {}, { concurrency: 1 }, client), { code: "not_found" });
  assert.ok(client.stats().reconnects > 0);
});

test("calls that share a signal add one listener to it", async () => {
  const [stop, listeners] = [new AbortController(), []];
  const count = () => getEventListeners(stop.signal, "abort").length;
  const publish = () => felix.publish("helpers", { payload: "a" }, { signal: stop.signal });
  intercept("/records", () => void listeners.push(count()));
  await Promise.all(Array.from({ length: 30 }, publish));
  assert.deepEqual([Math.max(...listeners), count()], [1, 0]);
  const calls = Array.from({ length: 30 }, publish);
  stop.abort("stop");
  assert.deepEqual(new Set((await Promise.allSettled(calls)).map((call) => call.reason)), new Set(["stop"]));
});

test("a record has its headers by name, and the client counts its calls", async () => {
  const client = new Felix(options);
  const headers = [["tag", "first"], ["tag", "é"], ["null", null], ["bytes", Uint8Array.of(97, 255)]];
  loseResponses("/records", 1);
  await client.publish("named", [{ key: "ké", payload: "\ufeff[1]", headers }, { payload: null }]);
  const [record, empty] = await take(client.follow("named", { from: "earliest" }), 2);
  assert.deepEqual(["tag", "null", "bytes", "Tag"].map(record.header), ["é", undefined, "a\ufffd", undefined]);
  assert.deepEqual([record.keyText(), record.json(), empty.keyText(), empty.bytes()], ["ké", [1], "", Uint8Array.of()]);
  const { requests, retries, published, duplicates, received } = client.stats();
  assert.deepEqual([requests, retries, published, duplicates, received], [3, 1, 2, 2, 2]);
});

test("a cache keeps text, bytes and JSON", async () => {
  for (const value of ["plain text", "", "\ufeffé", Uint8Array.of(0, 255), new Uint8Array(300_000).fill(254)]) {
    await felix.put("apps", "a/b?é", value);
    assert.deepEqual((await felix.get("apps", "a/b?é")).value, value);
  }
  await felix.put("apps", "text", "not JSON");
  await felix.put("apps", "json", { json: { a: 1 } }, { ttlMs: 3_600_000 });
  assert.deepEqual((await felix.get("apps", "json")).json(), { a: 1 });
  const requested = await Promise.all(["text", "json"].map((key) => felix.request("GET", `caches/apps/keys/${key}`)));
  assert.deepEqual(requested, ["not JSON", { a: 1 }]);
  await felix.delete("apps", "text");
  await felix.put("apps", "expired", "a", { ttlMs: 0 });
  assert.deepEqual([await felix.get("apps", "text"), await felix.get("apps", "expired")], [undefined, undefined]);
  await assert.rejects(felix.get("absent", "text"), { code: "not_found" });
  await assert.rejects(felix.put("apps", "k", { a: 1 }), /json/);
  await assert.rejects(felix.put("apps", "k", "a", { ttl: 5 }), /no option `ttl`/);
});

test("a conditional write applies only to the expected value, and is not repeated", async () => {
  const taken = await felix.putIf("apps", "lock", "one", "absent");
  assert.deepEqual(await felix.putIf("apps", "lock", "two", "absent"), { applied: false, etag: undefined });
  assert.equal((await felix.get("apps", "lock")).etag, taken.etag);
  const renewed = await felix.putIf("apps", "lock", "one", taken.etag);
  assert.deepEqual([taken.applied, renewed.applied], [true, true]);
  assert.equal((await felix.putIf("apps", "lock", "stale", taken.etag)).applied, false);
  assert.equal((await felix.deleteIf("apps", "lock", taken.etag)).applied, false);
  await assert.rejects(felix.putIf("apps", "lock", "blind", undefined), TypeError);
  await assert.rejects(felix.deleteIf("apps", "lock"), TypeError);
  assert.equal((await felix.deleteIf("apps", "lock", renewed.etag)).applied, true);
  loseResponses("/keys", 1);
  await assert.rejects(felix.putIf("apps", "lock", "lost", "absent"), { outcome: "unknown" });
});

test("a watch reports when its copy is complete, and starts again after a lost connection", async () => {
  const show = (events) => events.map(({ type, key }) => (key ? `${type} ${key}` : type));
  assert.deepEqual(show(await take(felix.watch("apps", { prefix: "w/" }), 2)), ["reset", "ready"]);
  const keys = Array.from({ length: 20 }, (_, number) => `w/${number}`);
  await Promise.all(keys.map((key) => felix.put("apps", key, { json: key }, { ttlMs: 3_600_000 })));
  let cut;
  intercept("/keys?", (response) => {
    const start = (controller) => (cut = () => controller.terminate());
    return new Response(response.body.pipeThrough(new TransformStream({ start })));
  });
  const watch = felix.watch("apps", { prefix: "w/" })[Symbol.asyncIterator]();
  const next = (count) => take({ [Symbol.asyncIterator]: () => ({ next: () => watch.next() }) }, count);
  const [reset, ...values] = await next(22);
  assert.deepEqual(show([reset, values.pop()]), ["reset", "ready"]);
  assert.deepEqual(values.map((value) => value.json()).sort(), keys.sort());
  assert.ok(values.every((value) => value.current && value.expiresAt > new Date()));
  const { key, etag } = values[0];
  assert.ok((await felix.deleteIf("apps", key, etag)).applied);
  assert.deepEqual(show(await next(1)), [`delete ${key}`]);
  cut();
  assert.deepEqual(show(await next(21)).filter((event) => !event.startsWith("put")), ["reset", "ready"]);
  await watch.return();
  const one = values[1].key;
  assert.deepEqual(show(await take(felix.watch("apps", { key: one }), 3)), ["reset", `put ${one}`, "ready"]);
});

test("a mistyped option is an error, instead of selecting everything or never expiring", async () => {
  assert.throws(() => felix.follow("named", { filters: { key: "k" } }), /no option `filters`.* filter/);
  await assert.rejects(felix.put("apps", "k", "a", 100), /ttlMs/);
  for (const watched of ["w/", { key: undefined }]) await assert.rejects(take(felix.watch("apps", watched), 1), TypeError);
  await assert.rejects(work("named", () => {}, { visibilityMs: "30s" }), /visibilityMs.*30s/);
  await assert.rejects(felix.put("apps", "k".repeat(70_000), "a"), /too long/);
});

test("every method refuses an option that it would ignore", async () => {
  const record = { payload: "a" };
  for (const call of [
    () => new Felix({ ...options, retry: 1 }),
    () => new JobError("busy", { delay: 1 }),
    () => felix.publish("named", record, { key: "k", id: "a" }),
    () => felix.publish("named", { ...record, delay_ms: 1 }),
    () => felix.add("apps", "n", 1, { ttlMs: 1 }),
    () => felix.counter("apps", "n", { fresh: true }),
    () => felix.get("apps", "k", new AbortController().signal),
    () => felix.put("apps", "k", { json: 1, ttlMs: 1 }),
    () => felix.deleteIf("apps", "k", '"0-0"', { force: true }),
    () => felix.request("GET", "streams/named/records", undefined, { headers: {} }),
    () => felix.follow("named", { since: "10m" }),
    () => felix.follow("named", { from: "earliest", last: 1 }),
    () => felix.follow("named", { filter: { keyPrefix: "k", allShards: true } }),
    () => felix.follow("named", { filter: { key: null } }),
    () => felix.work("named", "g", () => {}, { filter: { key: "k" }, signal: AbortSignal.abort() }),
  ]) {
    await assert.rejects(async () => call(), TypeError, `${call}`);
  }
  for (const ttlMs of ["", false, new Date()]) await assert.rejects(felix.put("apps", "k", "a", { ttlMs }), RangeError);
});

test("null means that an option is not set", async () => {
  const lock = async () => (await felix.putIf("apps", "held", "a", "absent", { ttlMs: null })).applied;
  assert.deepEqual([await lock(), await lock()], [true, false]);
  assert.equal(new JobError("busy", { delayMs: null }).delayMs, undefined);
  await cli("stream create nulls --durable");
  const unset = { key: null, headers: null, id: null, delayMs: null, deliverAt: null, eventTime: null };
  const records = [{ payload: "1", json: null }, { payload: null, json: 2 }, { json: null }, { payload: null }];
  await new Felix({ ...options, namespace: null }).publish("nulls", records.map((own) => ({ ...own, ...unset })), null);
  const read = await take(felix.follow("nulls", { from: "earliest", last: null, cursor: null, filter: null }), 4);
  assert.deepEqual(read.map((own) => [own.payload, own.json()]), [["1", 1], ["2", 2], ["null", null], [null, null]]);
  assert.ok(read.every((own) => own.key === undefined && own.eventTime === undefined && own.headers.length === 1));
});

test("records without a key stay in order, unless they are spread", async () => {
  await cli("stream create ordered --durable --shards 4");
  const records = Array.from({ length: 40 }, (_, number) => ({ payload: `${number}` }));
  loseResponses("/records", 1);
  const stored = [...(await felix.publish("ordered", records)), await felix.publish("ordered", { payload: "40" })];
  assert.deepEqual(stored.map(({ shard, offset }) => [shard, offset]), stored.map((_, number) => [0, number]));
  loseResponses("/records", 1);
  const spread = await felix.publish("ordered", records, { spread: true });
  assert.ok(spread.every((own) => own.duplicate) && spread.some((own) => own.shard > 0));
});

test("the header felix-id is a record's id", async () => {
  const record = { payload: "a", headers: [["felix-id", "overridden"], ["felix-id", "own"]] };
  const [first] = await felix.publish("ordered", [record, { payload: "b" }]);
  assert.deepEqual(await felix.publish("ordered", { payload: "a", id: "own" }), { ...first, duplicate: true });
});

test("a filtered reader saves its position while nothing matches, and resumes only with that filter", async () => {
  await cli("stream create rare --durable");
  const overridden = { payload: "other", headers: [["status", "new"], ["status", "paid"]] };
  await felix.publish("rare", [{ payload: "match", headers: { status: "new" } }, ...Array(50).fill(overridden)]);
  const [stop, seen, filter] = [new AbortController(), [], { headers: { status: "new" } }];
  let cursor;
  const onCursor = (own) => /:0\/51\b/.test((cursor = own)) && stop.abort();
  for await (const record of felix.follow("rare", { from: "earliest", filter, onCursor, signal: stop.signal })) {
    assert.match(cursor, /:0\/0\b/, "a record is handled before its cursor is saved");
    seen.push(record.text());
  }
  assert.deepEqual(seen, ["match"]);
  await cli("stream trim rare --before 51 --yes");
  await felix.publish("rare", { payload: "later", headers: { status: "new" } });
  assert.equal((await take(felix.follow("rare", { cursor, filter }), 1))[0].text(), "later");
  for (const other of [{ headers: { status: ["new", "paid"] } }, undefined]) {
    await assert.rejects(take(felix.follow("rare", { cursor, filter: other }), 1), /another filter/);
  }
});
