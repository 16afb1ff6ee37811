// Usage: node worker.mjs STREAM GROUP CACHE [NEXT]
// Prints each job, counts it in the counter `jobs` of the cache, and forwards it to the durable stream NEXT.
// Both writes happen exactly once.

import { headers, send } from "./gateway.mjs";

const [stream, group, cache, next] = process.argv.slice(2);
const queue = `streams/${stream}/groups/${group}`;

/** @param {string} path @param {object} [body] @param {Record<string, string>} [more] */
function post(path, body, more) {
  const json = { "content-type": "application/json" };
  return send(path, { method: "POST", headers: { ...headers, ...json, ...more }, body: JSON.stringify(body) });
}

for (;;) {
  // If a response is lost, its records are delivered again when their claims expire.
  const response = await post(`${queue}/poll?max=10&wait_ms=20000`);
  const { records } = await response.json().catch(() => ({ records: [] }));
  for (const job of records) {
    console.log(job.payload);
    // Each write has its own id, which is the same on every attempt.
    await post(`caches/${cache}/counters/jobs`, { delta: 1 }, { "idempotency-key": `${job.id}:count` });
    if (next) await post(`streams/${next}/records`, { records: [{ ...job, forward: "next" }] });
    // A claim that has ended is not fatal: its job runs again.
    await post(`${queue}/ack`, { claims: [job.claim] }).catch(console.error);
  }
}
