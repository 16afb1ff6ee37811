// What the Node examples share. FELIX_URL is a gateway's namespace, such as https://127.0.0.1:8480/v1/namespaces/default,
// and FELIX_KEY is a service key or a token. NODE_EXTRA_CA_CERTS names a private CA.

// With the package installed, import it from "felix-sdk".
import { Felix } from "./felix/felix.js";

const [url, namespace] = (process.env.FELIX_URL ?? "https://127.0.0.1:8480").split("/v1/namespaces/");
if (!process.env.FELIX_KEY) throw new Error("set FELIX_KEY to a service key or a token");

export const felix = new Felix({ url, namespace, token: process.env.FELIX_KEY, onError: (error) => console.error(`${error}`) });
