// The views of the whole cluster: the overview, a broker, the control plane's members, and events.

import { path } from "./api.js";
import { charts } from "./charts.js";
import {
  ROWS_MAX, UNKNOWN, atLeast, bytes, count, counted, critical, element, label, latency, percent, section, table, tiles,
  time, withAttributes, withCode,
} from "./elements.js";
import { brokerLink, groupsSection, shardsSection, streamsSection } from "./streams.js";

/**
 * @typedef {import("./api.js").Session} Session
 * @typedef {import("./api.js").Load} Load
 * @typedef {import("./api.js").Health} Health
 * @typedef {import("./api.js").Broker} Broker
 * @typedef {import("./api.js").Core} Core
 * @typedef {import("./api.js").Volume} Volume
 * @typedef {import("./api.js").Traffic} Traffic
 * @typedef {{id: string, url: string, role: string, reachable: boolean, lag?: number | null}} Member
 * @typedef {{at_millis: number, kind: string, subject: string, message: string}} ClusterEvent
 */

const TRAFFIC = ["Records/s", "In/s", "Out/s", "Busy"];
const EVENTS_SHOWN = 500;

const sum = (/** @type {Core[]} */ cores, /** @type {(core: Core) => number} */ figure) =>
  cores.reduce((total, core) => total + figure(core), 0);

/** @param {Session} session */
export async function overview(session) {
  /** @type {Load} */
  const load = await session.get(`/v1/cluster/load?top=${ROWS_MAX}`);
  const lists = [streamsSection(load), groupsSection(load)];
  lists.forEach((list) => list.classList.remove("wide"));
  lists.push(shardsSection("Hottest shards", load.shards.slice(0, 10), load.shard_count));
  if (!load.brokers) {
    const text = "You see only the streams and caches that you manage. The rest needs the permission `node.view:cluster:*`.";
    return [withAttributes(withCode(text, "p"), { id: "limited" }), ...lists];
  }
  const [health, history] = await Promise.all([session.get("/v1/cluster/health"), charts(session, {}, TRAFFIC)]);
  const volumes = load.brokers.flatMap((broker) => broker.volumes);
  return [healthSection(health, load.brokers), history, brokersSection(load.brokers), ...lists, volumesSection(volumes)];
}

/** @param {Session} session @param {string[]} names */
export async function broker(session, [id]) {
  const { node } = await session.get(path`/v1/nodes/${id}`, 5000);
  /** @type {Load} */
  const load = await session.get("/v1/cluster/load?top=1000");
  const found = load.brokers?.filter((own) => own.node_id === id) ?? [];
  const facts = tiles("settings", [
    ["State", node.status.lifecycle, node.status.lifecycle === "live" ? "good" : "critical"],
    ["Client address", node.spec.client_addr ?? UNKNOWN],
    ["Peer address", node.spec.advertise_addr],
    ["Region", node.spec.region],
    ["Zone", node.spec.zone ?? UNKNOWN],
  ]);
  const coreRow = (/** @type {Core & {connections?: number}} */ core) => [
    `core ${core.core}`, percent(core.busy_percent), count(core.shards), count(core.connections),
    count(core.per_second.records), bytes(core.per_second.bytes_in), bytes(core.per_second.bytes_out),
    latency(core.fsync_p99_us), count(core.udp_drops),
  ];
  const columns = ["Core", "Busy", "Shards", "Connections", "Records/s", "In/s", "Out/s", "Fsync p99", "UDP drops"];
  const cores = found.flatMap((own) => own.cores);
  const shards = load.shards.filter((shard) => shard.node_id === id);
  return [
    section(label(id, "broker"), facts),
    await charts(session, { node: id }, TRAFFIC),
    section(counted("Cores", cores.length), cores.length ? table("cores", columns, cores.map(coreRow)) : critical()),
    volumesSection(found.flatMap((own) => own.volumes)),
    shardsSection("Hottest shards that it leads", shards.slice(0, ROWS_MAX), shards.length),
  ];
}

/** @param {Session} session */
export async function members(session) {
  /** @type {{items: Member[]}} */
  const { items } = await session.get("/v1/cluster/members");
  const row = (/** @type {Member} */ own) =>
    [own.url, own.id, own.role, own.reachable ? "reachable" : critical(), count(own.lag)];
  const columns = ["Instance", "<Id", "<Role", "<State", "Entries behind"];
  return [section(counted("Control-plane members", items.length), table("members", columns, items.map(row)))];
}

/** @param {Session} session */
export async function events(session) {
  // One page has room for all the events that the control plane keeps.
  /** @type {{items: ClusterEvent[]}} */
  const { items: all } = await session.get("/v1/cluster/events?limit=10000", 5000);
  const rows = all.slice(-EVENTS_SHOWN).reverse().map((own) => [time(own.at_millis), own.kind, own.subject, own.message]);
  const columns = ["Time (UTC)", "<Kind", "<Subject", "<Message"];
  return [section(counted("Cluster events", rows.length, all.length), table("events", columns, rows))];
}

/** @param {Health} health @param {Broker[]} brokers */
function healthSection(health, brokers) {
  const reachable = brokers.filter((broker) => broker.reachable).length;
  const partial = reachable < brokers.length;
  const cores = brokers.flatMap((broker) => broker.cores);
  const rate = (/** @type {keyof Traffic} */ name) => sum(cores, (core) => core.per_second[name]);
  let state = health.healthy && !partial ? ["Healthy", "good"] : ["Degraded", "warning"];
  if (health.findings.some((finding) => finding.severity === "critical")) state = ["Critical", "critical"];
  const summary = [
    ["Status", ...state],
    ["Brokers reachable", `${reachable} of ${brokers.length}`, partial ? "critical" : ""],
    ["Shards", count(health.shards)],
    ["Unavailable", count(health.unavailable_shards), health.unavailable_shards ? "critical" : ""],
    ["Under-replicated", count(health.under_replicated_shards), health.under_replicated_shards ? "warning" : ""],
    ["Records/s", atLeast(partial, count(rate("records")))],
    ["In/s", atLeast(partial, bytes(rate("bytes_in")))],
    ["Out/s", atLeast(partial, bytes(rate("bytes_out")))],
  ];
  const findings = health.findings.slice(0, ROWS_MAX).map((own) =>
    [own.subject, element("span", own.severity, own.severity), own.problem, withCode(own.action)]);
  const columns = ["Subject", "<Severity", "<Problem", "<Action"];
  return section("Health", tiles("summary", summary), table("findings", columns, findings));
}

/** @param {Broker[]} brokers */
function brokersSection(brokers) {
  const columns = ["Broker", "<Busy time of each core", "Records/s", "Replica lag", "Fsync p99", "UDP drops"];
  return section(counted("Brokers", brokers.length), table("brokers", columns, brokers.map(brokerRow)));
}

/** @param {Volume[]} volumes */
function volumesSection(volumes) {
  const worstFirst = [...volumes].sort((a, b) => Number(a.state === "ok") - Number(b.state === "ok"));
  const rows = worstFirst.slice(0, ROWS_MAX).map(volumeRow);
  const columns = ["Volume", "State", "Free", "Size", "Replicas", "Full in"];
  return section(counted("Volumes", rows.length, volumes.length), table("volumes", columns, rows));
}

/** @param {Broker} broker */
function brokerRow({ node_id, reachable, age_ms, cores, replica_lag }) {
  if (!reachable) {
    const since = age_ms === null ? "" : `, last report ${count(Math.round(age_ms / 1000))} s ago`;
    return [brokerLink(node_id), element("div", "unreachable", `unreachable${since}`), ...Array(4).fill(UNKNOWN)];
  }
  const syncs = cores.flatMap((core) => core.fsync_p99_us ?? []);
  const dropping = sum(cores, (core) => core.udp_drops_per_second);
  const drops = count(sum(cores, (core) => core.udp_drops));
  return [
    brokerLink(node_id),
    element("ul", "cores", ...cores.map(heatCell)),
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
function volumeRow({ node_id, path: directory, state, total_bytes, free_bytes, replicas, full_in_seconds }) {
  const level = ["filling", "low", "unknown"].includes(state) ? "warning" : "critical";
  return [
    label(directory, node_id),
    state === "ok" ? state : element("span", level, state),
    bytes(free_bytes),
    bytes(total_bytes),
    count(replicas),
    full_in_seconds === null ? UNKNOWN : `${(full_in_seconds / 3600).toFixed(1)} h`,
  ];
}
