// An OpenID Connect provider on loopback: node provider.mjs PORT KEYS.json
// The first key signs. A user is named NAME or NAME+GROUP+GROUP, and any password works.
import { readFileSync } from "node:fs";
import { argv, stdout } from "node:process";
import Provider from "oidc-provider";

const [port, keysFile] = argv.slice(2);
const issuer = `http://127.0.0.1:${port}`;
const client = (id) => ({ client_id: id, client_secret: "secret", redirect_uris: [`${issuer}/done`] });

new Provider(issuer, {
  clients: ["felix", "another-app"].map(client),
  jwks: JSON.parse(readFileSync(keysFile, "utf8")),
  claims: { openid: ["sub", "groups"] },
  pkce: { required: () => false },
  findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, groups: id.split("+").slice(1) }) }),
}).listen(Number(port), "127.0.0.1", () => stdout.write("ready\n"));
