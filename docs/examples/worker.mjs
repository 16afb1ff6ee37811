// Usage: node worker.mjs STREAM GROUP CACHE
// Prints each job, and counts it exactly once in the counter `jobs` of the cache.

import { headers, send } from "./gateway.mjs";

const [stream, group, cache] = process.argv.slice(2);
const queue = `streams/${stream}/groups/${group}`;

/** @param {string} path @param {object} [body] @param {Record<string, string>} [more] */
function post(path, body, more) {
  return send(path, { method: "POST", headers: { ...headers, ...more }, body: JSON.stringify(body) });
}

for (;;) {
  // If a response is lost, its records are delivered again when their claims expire.
  const response = await post(`${queue}/poll?max=10&wait_ms=20000`);
  const { records } = await response.json().catch(() => ({ records: [] }));
  for (const job of records) {
    console.log(job.payload);
    await post(`caches/${cache}/counters/jobs`, { delta: 1 }, { "idempotency-key": job.id });
    // A claim that has ended is not fatal: its job runs again.
    await post(`${queue}/ack`, { claims: [job.claim] }).catch(console.error);
  }
}
