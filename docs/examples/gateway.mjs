// What the Node examples share. FELIX_URL is a gateway's namespace, such as https://127.0.0.1:8480/v1/namespaces/default,
// and FELIX_KEY is a service key or a token. NODE_EXTRA_CA_CERTS names a private CA.

export const headers = { authorization: `Bearer ${process.env.FELIX_KEY}` };

/** Repeats a request while the gateway or the cluster is unavailable, so the request must be safe to repeat.
 * @param {string} path @param {RequestInit} options */
export async function send(path, options) {
  for (;;) {
    // Node's `fetch` may never settle if its first connection closes early. The deadline outlasts a long poll, and
    // covers only the headers, because an event stream has no end.
    const attempt = new AbortController();
    const deadline = setTimeout(() => attempt.abort(), 30_000);
    const url = `${process.env.FELIX_URL}/${path}`;
    const response = await fetch(url, { ...options, signal: attempt.signal }).catch(console.error);
    clearTimeout(deadline);
    if (response?.ok) return response;
    if (response && response.status < 500 && response.status !== 429) throw new Error(await response.text());
    await response?.body?.cancel();
    await new Promise((resolve) => setTimeout(resolve, 500));
  }
}
