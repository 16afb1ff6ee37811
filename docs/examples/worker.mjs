// Usage: node worker.mjs STREAM GROUP CACHE [NEXT]
// Prints each job, counts it in the counter `jobs` of the cache, and forwards it to the durable stream NEXT.
// Both writes happen exactly once. On SIGTERM, it finishes its jobs and exits.

import { felix } from "./gateway.mjs";

const [stream, group, cache, next] = process.argv.slice(2);
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

/** @param {import("./felix/felix.js").Job} job */
async function handle(job) {
  console.log(job.text());
  // Each write has its own id, which is the same on every attempt.
  await felix.add(cache, "jobs", 1, { id: job.idFor("count") });
  if (next) await felix.publish(next, job.forward("next"));
}

await felix.work(stream, group, handle, { concurrency: 4, visibilityMs: 10_000, signal: stop.signal });
