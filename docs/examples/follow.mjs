// Usage: node follow.mjs STREAM
// Prints every record once, and resumes after a lost connection.

import { headers, send } from "./gateway.mjs";

const path = `streams/${process.argv[2]}/records?from=earliest&follow=true`;

for (let lastId = ""; ; ) {
  const response = await send(path, { headers: { ...headers, "last-event-id": lastId } });
  let rest = "";
  try {
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
      const events = (rest + text).split("\n\n");
      rest = events.pop();
      for (const lines of events) {
        const { event, id, data } = Object.fromEntries(lines.split("\n").map((line) => line.split(/: (.*)/s)));
        if (event === "gap" || event === "failure") console.error(event, data);
        else if (data && !event) console.log(JSON.parse(data).payload);
        lastId = id ?? lastId;
      }
    }
  } catch (error) {
    console.error(error.message);
  }
}
