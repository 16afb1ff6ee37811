// The installed client against a real gateway. test_javascript.py creates the streams and runs this file.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Felix, JobError } from "felix-sdk";
import { aborted, felix, intercept, loseResponses, options, payloads, take, work } from "./fixtures.mjs";

test("records keep their bytes and metadata", async () => {
  const [bytes, eventTime] = [new Uint8Array(300_000).fill(255), new Date(7)];
  const headers = [["a", "é\n\n"], ["a", null], [Uint8Array.of(254), Uint8Array.of(253)]];
  const text = "😀\u2028\n\nid: x".repeat(20_000);
  const records = [{ payload: bytes, headers, eventTime }, { json: { text } }, { payload: null }];
  await felix.publish("bytes", records.map((record) => ({ ...record, key: "k/é" })));
  const [binary, json, empty] = await take(felix.follow("bytes", { from: "earliest" }), 3);
  assert.deepEqual([binary.payload, binary.headers.slice(0, 3), binary.eventTime], [bytes, headers, eventTime]);
  assert.deepEqual([json.json(), json.key, empty.payload, empty.text()], [{ text }, "k/é", null, ""]);
});

test("a write whose response is lost is applied once", async () => {
  loseResponses("/records", 2);
  await felix.publish("once", [{ payload: "a" }, { payload: "a" }]);
  assert.deepEqual(await payloads("once"), ["a", "a"]);
  loseResponses("/counters", 2);
  assert.equal(await felix.add("c", "a/b?", 2n ** 60n), 2n ** 60n);

  loseResponses("/records", Infinity);
  const impatient = new Felix({ ...options, retryMs: 300 });
  await assert.rejects(impatient.publish("once", { payload: "b" }), { outcome: "unknown", status: 502 });
});

test("an in-memory stream gets no retry that could repeat a record", async () => {
  await felix.publish("memory", { payload: "a" });
  loseResponses("/records", 1);
  await assert.rejects(felix.publish("memory", { payload: "b" }), { outcome: "unknown" });
  assert.deepEqual(await payloads("memory"), ["a", "b"]);
});

test("a reader resumes on every shard after a cut in an event, and from a saved cursor", async () => {
  const sent = Array.from({ length: 40 }, (_, number) => `${number}`);
  await felix.publish("shards", sent.map((payload) => ({ payload, key: payload })));
  let connections = 0;
  intercept("/records", (response) => {
    let room = 1_500;
    const transform = (chunk, out) => {
      out.enqueue(chunk.subarray(0, room));
      if ((room -= chunk.length) <= 0) out.terminate();
    };
    return new Response(response.body.pipeThrough(new TransformStream({ transform })));
  });
  const follower = felix.follow("shards", { from: "earliest", onConnect: () => connections++ });
  const first = await take(follower, 25);
  const rest = await take(felix.follow("shards", { cursor: follower.cursor }), 15);
  assert.deepEqual([...first, ...rest].map((record) => record.text()).sort(), sent.sort());
  assert.ok(connections > 1);
});

test("concurrent requests share the renewal of a rejected token", async () => {
  const tokens = ["rejected", options.token];
  const client = new Felix({ ...options, token: async () => tokens.shift() });
  assert.equal((await Promise.all([1, 2, 3].map(() => client.add("c", "renewed", 1)))).sort().join(), "1,2,3");
  await assert.rejects(new Felix({ ...options, token: () => "rejected" }).add("c", "k", 1), { status: 401 });
  await assert.rejects(take(new Felix({ ...options, token: "rejected" }).follow("once"), 1), { status: 401 });
});

test("mistakes fail at once and write nothing", async () => {
  for (const [record, message] of [
    ["text", /either `payload` or `json`/],
    [{ payload: { a: 1 } }, /string or a Uint8Array/],
    [{ payload: "a", delay: 5 }, /no option `delay`/],
    [{ payload: "a", deliverAt: new Date("soon") }, /deliverAt must be/],
    [{ payload: "a", deliverAt: Date.now() / 1_000 }, /not seconds/],
    [{ payload: "a", delayMs: Date.now() }, /not a time since 1970/],
  ]) {
    await assert.rejects(felix.publish("empty", record), { message });
  }
  assert.deepEqual(await payloads("empty"), []);
  await assert.rejects(felix.add("c", "..", 1), /not a valid name/);
  await assert.rejects(felix.work("absent", "g", () => {}), { code: "not_found" });
  await assert.rejects(take(felix.follow("once", { cursor: "1:0/0" }), 1), { code: "position_gone" });
  await assert.rejects(felix.add("c", "k", 1, { signal: AbortSignal.abort("stop") }), (reason) => reason === "stop");
});

test("a worker extends its claims, runs no more handlers than allowed, and finishes them at a stop", async () => {
  await felix.publish("long", ["a", "b", "c"].map((payload) => ({ payload, key: "k" })));
  const [extended, started] = [new AbortController(), []];
  let extensions = 0;
  // Each of the two jobs is extended four times, which takes longer than a claim lasts.
  intercept("/extend", () => void (++extensions === 8 && extended.abort()));
  const handler = async (job, stop) => {
    started.push(job.text());
    await once(extended.signal, "abort");
    stop();
  };
  await work("long", handler, { concurrency: 2, visibilityMs: 3_000 });
  assert.deepEqual(started, ["a", "b"]);
  assert.equal((await felix.request("GET", "streams/long/groups/g")).shards[0].lag, 1);
});

test("a failed job is retried, and can be given up with a reason", async () => {
  await felix.publish("failing", { payload: "a" });
  const attempts = [];
  await work("failing", (job, stop) => {
    if (attempts.push(job.attempt) === 1) throw new Error("x".repeat(1 << 20));
    if (job.attempt === 2) throw new JobError("busy", { delayMs: 0 });
    stop();
    throw new JobError("no such user", { deadLetter: true });
  });
  const [dead] = (await felix.request("GET", "streams/failing/groups/g/dead-letters")).dead_letters;
  assert.deepEqual([attempts, dead.reason], [[1, 2, 3], "no such user"]);
});

test("a job whose claim has expired runs its last attempt alone", async () => {
  await felix.publish("last", ["crashing", "slow"].map((payload) => ({ payload, key: "k" })));
  await felix.request("POST", "streams/last/groups/g/poll?visibility_ms=2000&wait_ms=20000");
  const [retried, finished] = [new AbortController(), []];
  intercept("/poll", async (response) => {
    if ((await response.clone().json()).records.some((job) => job.attempt === 2)) retried.abort();
  });
  await work("last", async (job, stop) => {
    if (job.text() === "slow") await aborted(retried.signal).then(() => payloads("last"));
    if (finished.push(job.text()) === 2) stop();
  });
  assert.deepEqual(finished, ["slow", "crashing"]);
});

test("a worker that stops during an outage gives up on its settlements", async () => {
  await felix.publish("outage", { payload: "a" });
  const errors = [];
  const client = new Felix({ ...options, retryMs: 3_600_000, onError: (error) => errors.push(error.code) });
  loseResponses("/ack", Infinity);
  await work("outage", (job, stop) => stop(), {}, client);
  assert.deepEqual([errors, client.stats().unsettled], [["stopped"], 1]);
});

test("a handler learns that its claim is lost, and its job is not acknowledged", async () => {
  await felix.publish("lost", { payload: "a" });
  const errors = [];
  let claim;
  intercept("/poll", async (response) => void (claim ??= (await response.clone().json()).records[0]?.claim));
  const handler = async (job, stop) => {
    stop();
    await felix.request("POST", "streams/lost/groups/g/nack", { claims: [claim], delay_ms: 600_000 });
    if (!job.signal.aborted) await once(job.signal, "abort");
  };
  await work("lost", handler, { visibilityMs: 3_000 }, new Felix({ ...options, onError: (error) => errors.push(error) }));
  assert.deepEqual(errors.map((error) => error.code), ["stale_claim"]);
  assert.equal((await felix.request("GET", "streams/lost/groups/g")).shards[0].lag, 1);
});
