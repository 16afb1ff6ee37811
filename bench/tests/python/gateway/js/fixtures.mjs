// What the tests of the installed client share.

import { once } from "node:events";
import { afterEach } from "node:test";
import { Felix } from "felix-sdk";

export const options = { url: process.env.FELIX_URL, token: process.env.FELIX_KEY, onError() {} };
export const felix = new Felix(options);
const realFetch = fetch;
afterEach(() => (globalThis.fetch = realFetch));

/** Lets `change` replace the gateway's responses on a route, as the network might. */
export function intercept(route, change) {
  globalThis.fetch = async (request, init) => {
    const response = await realFetch(request, init);
    return request.url.includes(route) ? ((await change(response)) ?? response) : response;
  };
}

export function loseResponses(route, count) {
  intercept(route, () => (count-- > 0 ? new Response("<html>", { status: 502 }) : undefined));
}

export async function aborted(signal) {
  if (!signal.aborted) await once(signal, "abort");
}

export async function take(follower, count) {
  const records = [];
  for await (const record of follower) if (records.push(record) === count) break;
  return records;
}

export async function payloads(stream) {
  return (await felix.request("GET", `streams/${stream}/records`)).records.map((record) => record.payload);
}

/** Works until the handler calls its second argument. */
export function work(stream, handler, more, client = felix) {
  const stop = new AbortController();
  return client.work(stream, "g", (job) => handler(job, () => stop.abort()), { ...more, signal: stop.signal });
}
