// Usage: node publish.mjs STREAM < RECORDS
// Publishes each line, such as {"key": "order-7", "payload": "paid", "delayMs": 60000}, and prints where it is stored.
// A line may also be a list of records.

import { createInterface } from "node:readline";
import { felix } from "./gateway.mjs";

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await felix.publish(process.argv[2], JSON.parse(line))));
}
