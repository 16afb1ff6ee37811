// What a TypeScript application may and may not write. test_javascript.py checks it against the installed package.

import { Felix, FelixError, JobError, type Published } from "felix-sdk";

const felix = new Felix({ url: "https://felix.example.com", token: async () => "token" });
const one: Published = await felix.publish("orders", { key: "a", json: { paid: true }, deliverAt: new Date() });
const batch = [{ payload: new Uint8Array(1), headers: { a: "b" } }];
const many: Published[] = await felix.publish("orders", batch, { spread: true });
const sum: bigint = await felix.add("totals", "paid", one.shard + many.length);

const follower = felix.follow("orders", { from: "earliest", onCursor: async (cursor) => cursor.length });
for await (const record of follower) console.log(record.text().length, follower.cursor?.length, sum);

await felix.work("orders", "packers", async (job) => {
  try {
    await felix.publish("packed", job.forward("next"), { signal: job.signal });
  } catch (error) {
    if (error instanceof FelixError && error.outcome === "unknown") throw new JobError(error.message, { delayMs: 10 });
  }
});

await felix.work("orders", "packers", (job) => job.json<{ total: number }>().total + job.keyText().length, {
  stopPatienceMs: 5_000,
});
await felix.add("totals", "paid", 1).catch((error) => error instanceof FelixError && error.retryAfterMs > 0);

const entry = await felix.get("config", "limits");
const put = await felix.putIf("config", "limits", { json: entry?.json<number[]>() ?? [] }, entry?.etag ?? "absent");
if (put.applied) await felix.deleteIf("config", "limits", put.etag);
for await (const event of felix.watch("config", { prefix: "a/" })) {
  if (event.type === "put") console.log(event.key.length, event.bytes().length, felix.stats().changes);
}
for await (const record of felix.follow("orders", { filter: { keyPrefix: "a", headers: { region: "eu" } } })) {
  console.log(record.header("region")?.length, record.appendedAt?.getTime());
}

// @ts-expect-error: without a type argument, parsed JSON is unknown.
console.log(entry?.json().total);
// @ts-expect-error: the field is `delayMs`.
await felix.publish("orders", { payload: "a", delay: 5 });
// @ts-expect-error: an object goes in `json`.
await felix.publish("orders", { payload: { a: 1 } });
// @ts-expect-error: a client needs a token.
new Felix({ url: "/" });
