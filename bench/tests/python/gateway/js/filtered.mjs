// Usage: node filtered.mjs STREAM FILTER
// Prints the records that match a filter, which is JSON, with the fields of `felix sub --output json`.

import { Felix } from "felix-sdk";

const felix = new Felix({ url: process.env.FELIX_URL, token: process.env.FELIX_KEY });
const [stream, filter] = process.argv.slice(2);
for await (const record of felix.follow(stream, { from: "earliest", filter: JSON.parse(filter) })) {
  const { shard, offset, key, payload, appendedAt } = record;
  console.log(JSON.stringify({ shard, offset, key, payload, appended_at_ms: appendedAt.getTime() }));
}
