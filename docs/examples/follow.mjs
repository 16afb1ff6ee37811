// Usage: node follow.mjs STREAM
// Prints every record once, and resumes after a lost connection.

import { felix } from "./gateway.mjs";

for await (const record of felix.follow(process.argv[2], { from: "earliest" })) console.log(record.text());
