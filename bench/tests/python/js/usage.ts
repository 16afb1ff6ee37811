// What a TypeScript application may and may not write. test_javascript.py checks it against the installed package.

import { Felix, FelixError, JobError, type Published } from "felix-sdk";

const felix = new Felix({ url: "https://felix.example.com", token: async () => "token" });
const one: Published = await felix.publish("orders", { key: "a", json: { paid: true }, deliverAt: new Date() });
const many: Published[] = await felix.publish("orders", [{ payload: new Uint8Array(1), headers: { a: "b" } }]);
const sum: bigint = await felix.add("totals", "paid", one.shard + many.length);

const follower = felix.follow("orders", { from: "earliest" });
for await (const record of follower) console.log(record.text().length, follower.cursor?.length, sum);

await felix.work("orders", "packers", async (job) => {
  try {
    await felix.publish("packed", job.forward("next"), { signal: job.signal });
  } catch (error) {
    if (error instanceof FelixError && error.outcome === "unknown") throw new JobError(error.message, { delayMs: 10 });
  }
});

// @ts-expect-error: the field is `delayMs`.
await felix.publish("orders", { payload: "a", delay: 5 });
// @ts-expect-error: an object goes in `json`.
await felix.publish("orders", { payload: { a: 1 } });
// @ts-expect-error: a client needs a token.
new Felix({ url: "/" });
