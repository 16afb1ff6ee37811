// The web console: signs in, polls the API and fills the tables of index.html.
// Invariants: text from the API becomes text nodes only; an unknown figure is never shown as zero; old figures are
// marked as stale; credentials stay in memory.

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
 *   size_bytes: Figure}} Stream
 * @typedef {Named & {group: string, lag: Figure, in_flight: Figure, dead_letters: Figure}} Group
 * @typedef {{brokers: Broker[] | null, shards: Shard[], shard_count: number, streams: Stream[], stream_count: number,
 *   groups: Group[], group_count: number}} Load
 * @typedef {{severity: string, subject: string, problem: string, action: string}} Finding
 * @typedef {{healthy: boolean, shards: number, unavailable_shards: number, under_replicated_shards: number,
 *   findings: Finding[]}} Health
 */

/**
 * A signed-in user. `key` renews `token`, and `requested` is when the figures on the page were requested.
 * @typedef {{token: string, key: string, tenant: string, requested: number, error: string}} Session
 * @typedef {Node | string} Content
 */

const REFRESH_MS = 1000;
const STALE_MS = 3000;
const TIMEOUT_MS = 10000;
const ROWS_MAX = 100;
const UNKNOWN = "–";

/** @type {Session | null} */
let session = null;

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const input = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (byId(id));

// Requests

class Rejected extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @param {string} path @param {RequestInit} options */
async function request(path, options) {
  const response = await fetch(path, { ...options, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.ok) return response.json();
  const body = await response.json().catch(() => ({}));
  throw new Rejected(response.status, body.message ?? `HTTP ${response.status}`);
}

/** Gets a document, with a new token if the session has a key and needs one.
 * @param {Session} own @param {string} path */
async function get(own, path) {
  const send = () => request(path, { headers: { authorization: `Bearer ${own.token}` } });
  try {
    if (own.token) return await send();
  } catch (error) {
    if (!(own.key && error instanceof Rejected && error.status === 401)) throw error;
  }
  const issued = await request(`/v1/tenants/${encodeURIComponent(own.tenant)}/token/refresh`, {
    method: "POST",
    body: JSON.stringify({ refresh_token: own.key, audience: "felix-controlplane" }),
  });
  own.token = issued.felix_token;
  own.key = issued.refresh_token;
  return send();
}

/** @param {Session} own */
async function refresh(own) {
  const requested = Date.now();
  /** @type {Load} */
  const load = await get(own, `/v1/cluster/load?top=${ROWS_MAX}`);
  const health = load.brokers && (await get(own, "/v1/cluster/health"));
  if (own !== session) return;
  Object.assign(own, { requested, error: "" });
  render(load, health);
  setText("user", subject(own.token));
  setText("updated", `Updated ${new Date(requested).toLocaleTimeString()}`);
  byId("data").hidden = false;
}

/** Refreshes until the session ends. @param {Session} own */
async function poll(own) {
  while (own === session) {
    const next = new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    try {
      if (!input("pause").checked && !document.hidden) await refresh(own);
    } catch (error) {
      if (own !== session) return;
      if (!(error instanceof Rejected)) own.error = "The control plane is unreachable.";
      else if (error.status === 401) setSession(null, "The token has expired or is not valid for the control plane.");
      else if (error.status === 400 || error.status === 403) setSession(null, `Access denied: ${error.message}.`);
      else own.error = `The control plane is unavailable: ${error.message}.`;
    }
    showFreshness();
    await next;
  }
}

// Sessions

/** A token has three parts and a service key has two. @param {string} secret */
function signIn(secret) {
  if (!/^[\w-]+(\.[\w-]+){1,2}$/.test(secret)) return setSession(null, "That is not a token or a service key.");
  const [token, key] = secret.split(".").length === 3 ? [secret, ""] : ["", secret];
  setSession({ token, key, tenant: input("tenant").value.trim(), requested: 0, error: "" });
}

/** @param {Session | null} next */
function setSession(next, notice = "") {
  session = next;
  document.querySelectorAll("tbody, #summary, #user, #updated, h2 small").forEach((node) => node.replaceChildren());
  input("secret").value = "";
  input("pause").checked = false;
  byId("data").hidden = true;
  byId("account").hidden = !next;
  byId("sign-in").hidden = !!next;
  setText("notice", notice);
  if (next) poll(next);
  else input("secret").focus();
}

/** Browsers do not send the fragment to the server. */
function signInFromLink() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  history.replaceState(null, "", location.pathname);
  signIn(token);
}

/** The tenant and principal of a token that the server has accepted. @param {string} token */
function subject(token) {
  const text = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
  const claims = JSON.parse(new TextDecoder().decode(Uint8Array.from(text, (byte) => byte.charCodeAt(0))));
  return `${claims.tid}/${claims.sub}`;
}

function showFreshness() {
  if (!session) return;
  const { requested, error } = session;
  const paused = input("pause").checked;
  const stale = paused || !!error || Date.now() - requested > STALE_MS;
  const why = paused ? "Paused." : error || "Waiting for the control plane.";
  const age = requested ? ` These figures are from ${new Date(requested).toLocaleTimeString()}.` : "";
  byId("data").classList.toggle("stale", stale && !paused);
  setText("notice", stale ? why + age : "");
}

// Elements

/** @param {string} tag @param {string} className @param {Content[]} children */
function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children.map((child) => (typeof child === "string" ? visible(child) : child)));
  return node;
}

/** Escapes control characters and bidirectional overrides, which could disguise a name. @param {string} text */
function visible(text) {
  return text.replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, (char) => `\\u{${char.charCodeAt(0).toString(16)}}`);
}

/** Changes only what differs, so that selections and a screen reader's position survive a refresh.
 * @param {Node} parent @param {Node[]} children */
function update(parent, children) {
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.appendChild(child);
    else if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else update(old, [...child.childNodes]);
  });
}

/** @param {string} id @param {string} text */
function setText(id, text) {
  update(byId(id), text ? [new Text(visible(text))] : []);
}

/** The first cell of each row is its header. @param {string} id @param {Content[][]} rows */
function fill(id, rows) {
  const cell = (/** @type {Content} */ content, /** @type {number} */ column) =>
    content instanceof HTMLTableCellElement ? content : element(column ? "td" : "th", "", content);
  update(byId(id).children[1], rows.map((row) => element("tr", "", ...row.map(cell))));
}

/** @param {string} id @param {Content[][]} rows @param {number} total */
function fillCounted(id, rows, total) {
  fill(id, rows);
  setText(`${id}-count`, rows.length < total ? `${rows.length} of ${count(total)}` : total ? count(total) : "none");
}

// Figures

/** Each unit is 1,000 times the previous one. @param {string[]} units */
function scale(...units) {
  return (/** @type {Figure | undefined} */ value) => {
    if (value == null) return UNKNOWN;
    let unit = 0;
    for (; value >= 999.95 && unit + 1 < units.length; unit++) value /= 1000;
    return `${value.toFixed(unit ? 1 : 0)} ${units[unit]}`;
  };
}

const bytes = scale("B", "kB", "MB", "GB", "TB", "PB");
const latency = scale("µs", "ms", "s");
const count = (/** @type {Figure | undefined} */ value) => value?.toLocaleString("en") ?? UNKNOWN;
const sum = (/** @type {Core[]} */ cores, /** @type {(core: Core) => number} */ figure) =>
  cores.reduce((total, core) => total + figure(core), 0);
const critical = (text = "unreachable") => element("span", "critical", text);

/** A sum without its unreachable parts is a lower bound, and a lower bound of zero is unknown.
 * @param {boolean} partial @param {string} figure */
function atLeast(partial, figure) {
  if (!partial) return figure;
  return /^[1-9]/.test(figure) ? `≥ ${figure}` : UNKNOWN;
}

/** @param {string} name @param {string} scope */
function label(name, scope) {
  return element("span", "", element("bdi", "", name), " ", element("small", "", element("bdi", "", scope)));
}

/** @param {Named} named */
function scope({ tenant_id, namespace, kind }) {
  return `${kind === "cache" ? "cache in " : ""}${tenant_id}/${namespace}`;
}

// Tables

/** @param {Load} load @param {Health | null} health */
function render(load, health) {
  byId("cluster").hidden = !health;
  byId("limited").hidden = !!health;
  if (health && load.brokers) {
    renderHealth(health, load.brokers);
    fillCounted("brokers", load.brokers.map(brokerRow), load.brokers.length);
    const volumes = load.brokers.flatMap((broker) => broker.volumes);
    volumes.sort((a, b) => Number(a.state === "ok") - Number(b.state === "ok"));
    fillCounted("volumes", volumes.slice(0, ROWS_MAX).map(volumeRow), volumes.length);
  }
  fillCounted("streams", load.streams.map(streamRow), load.stream_count);
  fillCounted("groups", load.groups.map(groupRow), load.group_count);
  fillCounted("shards", load.shards.slice(0, 10).map(shardRow), load.shard_count);
}

/** @param {Health} health @param {Broker[]} brokers */
function renderHealth(health, brokers) {
  const reachable = brokers.filter((broker) => broker.reachable).length;
  const partial = reachable < brokers.length;
  const cores = brokers.flatMap((broker) => broker.cores);
  const rate = (/** @type {keyof Traffic} */ name) => sum(cores, (core) => core.per_second[name]);
  let state = health.healthy && !partial ? ["Healthy", "good"] : ["Degraded", "warning"];
  if (health.findings.some((finding) => finding.severity === "critical")) state = ["Critical", "critical"];
  const tiles = [
    ["Status", ...state],
    ["Brokers reachable", `${reachable} of ${brokers.length}`, partial ? "critical" : ""],
    ["Shards", count(health.shards)],
    ["Unavailable", count(health.unavailable_shards), health.unavailable_shards ? "critical" : ""],
    ["Under-replicated", count(health.under_replicated_shards), health.under_replicated_shards ? "warning" : ""],
    ["Records/s", atLeast(partial, count(rate("records")))],
    ["In/s", atLeast(partial, bytes(rate("bytes_in")))],
    ["Out/s", atLeast(partial, bytes(rate("bytes_out")))],
  ];
  const tile = (/** @type {string[]} */ [name, value, level = ""]) =>
    element("div", "", element("dt", "", name), element("dd", level, value));
  update(byId("summary"), tiles.map(tile));
  fill("findings", health.findings.slice(0, ROWS_MAX).map(findingRow));
}

/** @param {Finding} finding */
function findingRow({ subject, severity, problem, action }) {
  const parts = action.split("`").map((part, index) => (index % 2 ? element("code", "", part) : part));
  return [subject, element("td", severity, severity), problem, element("td", "", ...parts)];
}

/** @param {Broker} broker */
function brokerRow({ node_id, reachable, age_ms, cores, replica_lag }) {
  if (!reachable) {
    const since = age_ms === null ? "" : `, last report ${count(Math.round(age_ms / 1000))} s ago`;
    const state = element("td", "text", element("div", "unreachable", `unreachable${since}`));
    return [node_id, state, ...Array(4).fill(UNKNOWN)];
  }
  const syncs = cores.flatMap((core) => core.fsync_p99_us ?? []);
  const dropping = sum(cores, (core) => core.udp_drops_per_second);
  const drops = count(sum(cores, (core) => core.udp_drops));
  return [
    node_id,
    element("td", "text", element("ul", "cores", ...cores.map(heatCell))),
    count(sum(cores, (core) => core.per_second.records)),
    count(replica_lag),
    latency(syncs.length ? Math.max(...syncs) : null),
    dropping ? element("span", "warning", `${drops} (+${count(dropping)})`) : drops,
  ];
}

/** @param {Core} core */
function heatCell({ core, busy_percent, shards }) {
  const heat = Math.min(4, Math.floor(busy_percent / 20));
  const cell = element("li", `heat-${heat}`, element("small", "", `core ${core}`), `${Math.round(busy_percent)}%`);
  cell.title = `${shards} shard(s)`;
  return cell;
}

/** @param {Volume} volume */
function volumeRow({ node_id, path, state, total_bytes, free_bytes, replicas, full_in_seconds }) {
  const level = ["filling", "low", "unknown"].includes(state) ? "warning" : "critical";
  return [
    label(path, node_id),
    state === "ok" ? state : element("span", level, state),
    bytes(free_bytes),
    bytes(total_bytes),
    count(replicas),
    full_in_seconds === null ? UNKNOWN : `${(full_in_seconds / 3600).toFixed(1)} h`,
  ];
}

/** @param {Stream} stream */
function streamRow(stream) {
  const { shards, unreachable_shards: lost, per_second: rate } = stream;
  const figures = [bytes(stream.size_bytes), count(rate?.records), bytes(rate?.bytes_in), bytes(rate?.bytes_out)];
  return [
    label(stream.stream, scope(stream)),
    lost ? critical(`${lost} of ${shards} unreachable`) : count(shards),
    ...figures.map((figure) => atLeast(lost > 0, figure)),
  ];
}

/** @param {Group} group */
function groupRow(group) {
  return [
    label(group.group, `${scope(group)}/${group.stream}`),
    group.lag === null ? critical() : count(group.lag),
    count(group.in_flight),
    count(group.dead_letters),
  ];
}

/** @param {Shard} shard */
function shardRow(shard) {
  return [
    label(`${shard.stream}/${shard.shard}`, scope(shard)),
    shard.node_id,
    shard.core === null ? critical() : count(shard.core),
    shard.busy_percent === null ? UNKNOWN : `${shard.busy_percent.toFixed(1)}%`,
    count(shard.per_second?.records),
    bytes(shard.per_second?.bytes_in),
    bytes(shard.size_bytes),
    count(shard.replica_lag),
  ];
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  signIn(input("secret").value.trim());
});
byId("sign-out").addEventListener("click", () => setSession(null));
addEventListener("hashchange", signInFromLink);
// A request that hangs must not leave old figures unmarked.
setInterval(showFreshness, REFRESH_MS);
signInFromLink();
