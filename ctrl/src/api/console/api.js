// Requests to the control plane and the gateway, and the signed-in user.
// Invariants: credentials last as long as the tab; a broker token goes only to the gateway, and only for its own tenant.

/**
 * The documents of the API; see docs/openapi.json.
 * @typedef {number | null} Figure
 * @typedef {{records: number, bytes_in: number, bytes_out: number}} Traffic
 * @typedef {{tenant_id: string, namespace: string, stream: string, kind?: string}} Named
 * @typedef {{core: number, busy_percent: number, shards: number, per_second: Traffic, fsync_p99_us: Figure,
 *   udp_drops: number, udp_drops_per_second: number}} Core
 * @typedef {{node_id: string, path: string, state: string, total_bytes: number, free_bytes: Figure, replicas: number,
 *   full_in_seconds: Figure}} Volume
 * @typedef {{node_id: string, reachable: boolean, age_ms: Figure, cores: Core[], replica_lag: Figure,
 *   volumes: Volume[]}} Broker
 * @typedef {Named & {shard: number, node_id: string, core: Figure, busy_percent: Figure, per_second: Traffic | null,
 *   size_bytes: Figure, replica_lag: Figure}} Shard
 * @typedef {Named & {shards: number, unreachable_shards: number, per_second: Traffic | null,
 *   size_bytes: Figure, stored_bytes?: number, uncompressed_bytes?: number}} Stream
 * @typedef {Named & {group: string, lag: Figure, in_flight: Figure, dead_letters: Figure, ready: Figure,
 *   oldest_ready_age_ms: Figure, delayed: Figure, blocked: Figure}} Group
 * @typedef {{brokers: Broker[] | null, shards: Shard[], shard_count: number, streams: Stream[], stream_count: number,
 *   groups: Group[], group_count: number}} Load
 * @typedef {{severity: string, subject: string, problem: string, action: string}} Finding
 * @typedef {{healthy: boolean, shards: number, unavailable_shards: number, under_replicated_shards: number,
 *   findings: Finding[]}} Health
 * @typedef {{age_ms: number, per_second: Traffic | null, busy_percent: Figure, size_bytes: Figure, lag: Figure}} Point
 */

const TIMEOUT_MS = 10000;
const RETRY_MS = 3000;
const STORAGE_KEY = "felix-session";
const CONTROL_PLANE = "felix-controlplane";
const BROKER = "felix-broker";

export class Rejected extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** The gateway needs a broker token, which the user has to supply. */
export class NeedsToken extends Error {}

/** @param {string} url @param {RequestInit} options */
async function request(url, options = {}) {
  const response = await fetch(url, { ...options, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.ok) return response.json();
  const body = await response.json().catch(() => ({}));
  throw new Rejected(response.status, body.message ?? `HTTP ${response.status}`);
}

/** A template tag that percent-encodes its values. @param {TemplateStringsArray} parts @param {unknown[]} values */
export function path(parts, ...values) {
  return String.raw({ raw: parts }, ...values.map((value) => encodeURIComponent(String(value))));
}

/** A token's claims, unverified. @param {string} token @returns {{tid?: string, sub?: string}} */
export function claims(token) {
  try {
    const text = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
    return JSON.parse(new TextDecoder().decode(Uint8Array.from(text, (byte) => byte.charCodeAt(0)))) ?? {};
  } catch {
    return {};
  }
}

export class Session {
  /** When the figures on the page were requested. */
  requested = 0;
  error = "";
  /** Why the gateway rejected the last broker token. */
  #rejection = "";
  /** @type {Map<string, {until: number, result: Promise<any>}>} */
  #results = new Map();

  /** `key` renews the tokens. @param {{key: string, tenant: string, tokens: Record<string, string>}} credentials */
  constructor({ key, tenant, tokens }) {
    this.key = key;
    this.tenant = tenant;
    this.tokens = tokens;
  }

  /** A token has three parts and a service key has two.
   * @param {string} secret @param {string} tenant @param {string} brokerToken */
  static begin(secret, tenant, brokerToken) {
    const [token, key] = secret.split(".").length === 3 ? [secret, ""] : ["", secret];
    return new Session({ key, tenant, tokens: { [CONTROL_PLANE]: token, [BROKER]: brokerToken } });
  }

  /** The session from before a reload. Storage may be turned off. */
  static restore() {
    try {
      return new Session(JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? ""));
    } catch {
      return null;
    }
  }

  /** @param {Session | null} session */
  static store(session) {
    try {
      if (!session) return sessionStorage.removeItem(STORAGE_KEY);
      const { key, tenant, tokens } = session;
      sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ key, tenant, tokens }));
    } catch {
      // The user signs in again after a reload.
    }
  }

  get user() {
    const { tid, sub } = claims(this.tokens[CONTROL_PLANE]);
    return `${tid}/${sub}`;
  }

  /** @param {string} token */
  setBrokerToken(token) {
    this.tokens[BROKER] = token;
    this.#rejection = "";
    this.forget();
  }

  /** Gets a document of the control plane, unless it has one from the last `reuseMs`. @param {string} target */
  get(target, reuseMs = 0) {
    return this.#reuse(target, reuseMs, () => this.#send(CONTROL_PLANE, target));
  }

  /** Gets a document about a stream from the gateway, or null if there is none.
   * @param {Named} named @param {string} target @param {number} reuseMs */
  async getFromGateway({ tenant_id, namespace, stream }, target, reuseMs) {
    const { gateway_url: gateway } = await this.#reuse("settings", 60000, () => request("/ui/settings.json"));
    if (!gateway) return null;
    // The gateway would read the stream of that name in the token's own tenant.
    if (claims(this.tokens[BROKER]).tid !== tenant_id) this.tokens[BROKER] = "";
    if (!this.tokens[BROKER] && !(this.key && this.tenant === tenant_id)) throw new NeedsToken(this.#rejection);
    const url = gateway + path`/v1/namespaces/${namespace}/streams/${stream}/` + target;
    return this.#reuse(url, reuseMs, () => this.#send(BROKER, url)).catch((error) => {
      if (error instanceof Rejected && error.status === 401) {
        // Retrying it would replace the form while the user is filling it in.
        this.tokens[BROKER] = "";
        this.#rejection = error.message;
        throw new NeedsToken(error.message);
      }
      if (error instanceof Rejected) throw error;
      const causes = `this browser trusts its certificate, and its --allow-origin has ${location.origin}`;
      throw new Rejected(0, `The gateway at ${gateway} does not respond. Check that it runs, ${causes}`);
    });
  }

  /** Makes the next requests get new documents. */
  forget() {
    this.#results.clear();
  }

  /** @param {string} name @param {number} reuseMs @param {() => Promise<any>} get */
  #reuse(name, reuseMs, get) {
    const known = this.#results.get(name);
    if (known && Date.now() < known.until) return known.result;
    const entry = { until: Infinity, result: get() };
    const keep = (/** @type {number} */ ms) => () => (entry.until = Date.now() + ms);
    entry.result.then(keep(reuseMs), keep(Math.min(reuseMs, RETRY_MS)));
    this.#results.set(name, entry);
    return entry.result;
  }

  /** Gets a new token first if there is a key and it is needed. @param {string} audience @param {string} url */
  async #send(audience, url) {
    const send = () => request(url, { headers: { authorization: `Bearer ${this.tokens[audience]}` } });
    const tenant = claims(this.tokens[audience]).tid ?? this.tenant;
    try {
      if (this.tokens[audience]) return await send();
    } catch (error) {
      if (!(this.key && tenant === this.tenant && error instanceof Rejected && error.status === 401)) throw error;
    }
    const issued = await request(path`/v1/tenants/${this.tenant}/token/refresh?keys_only=true`, {
      method: "POST",
      body: JSON.stringify({ refresh_token: this.key, audience }),
    });
    this.tokens[audience] = issued.felix_token;
    return send();
  }
}
