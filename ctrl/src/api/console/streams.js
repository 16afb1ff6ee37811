// The views of a stream, a cache and a consumer group, and the tables that list them.

import { Rejected, path } from "./api.js";
import { charts } from "./charts.js";
import {
  ROWS_MAX, UNKNOWN, age, atLeast, bytes, count, counted, critical, duration, element, label, link, percent, section,
  table, tiles,
} from "./elements.js";
import { groupShards, records } from "./records.js";

/**
 * @typedef {import("./api.js").Session} Session
 * @typedef {import("./api.js").Load} Load
 * @typedef {import("./api.js").Named} Named
 * @typedef {import("./api.js").Stream} Stream
 * @typedef {import("./api.js").Group} Group
 * @typedef {import("./api.js").Shard} Shard
 * @typedef {{max_age_seconds?: number | null, max_size_bytes?: number | null}} Retention
 */

export const brokerLink = (/** @type {string} */ id) => link(path`/brokers/${id}`, id);

/** @param {Named} named */
function routeOf({ tenant_id, namespace, stream, kind }) {
  return path`/${kind === "cache" ? "caches" : "streams"}/${tenant_id}/${namespace}/${stream}`;
}

/** @param {Named} named */
function scope({ tenant_id, namespace, kind }) {
  return `${kind === "cache" ? "cache in " : ""}${tenant_id}/${namespace}`;
}

/** @param {Named} named */
function subject({ tenant_id, namespace, stream }) {
  return { tenant: tenant_id, namespace, name: stream };
}

/** The load of one stream or cache, which may share its name with one of the other kind.
 * @param {Session} session @param {Named} named @returns {Promise<Load>} */
async function loadOf(session, named) {
  /** @type {Load} */
  const load = await session.get(`/v1/cluster/load?top=10000&${new URLSearchParams(subject(named))}`);
  const isOwn = (/** @type {Named} */ own) => (own.kind ?? "stream") === named.kind;
  return { ...load, streams: load.streams.filter(isOwn), shards: load.shards.filter(isOwn) };
}

/** @param {Session} session @param {string[]} names @param {URLSearchParams} query */
export async function stream(session, [kinds, tenant_id, namespace, name, , group], query) {
  const named = { tenant_id, namespace, stream: name, kind: kinds === "caches" ? "cache" : "stream" };
  const load = await loadOf(session, named);
  if (group !== undefined) return groupView(session, named, group, load);
  const [found] = load.streams;
  const shards = load.shards.sort((a, b) => a.shard - b.shard);
  const parts = await Promise.all([
    settings(session, named, found),
    charts(session, { ...subject(named), kind: named.kind }, ["Records/s", "In/s", "Out/s", "Size"]),
    named.kind === "stream" && found ? records(session, named, routeOf(named), found.shards, query) : null,
  ]);
  const groups = named.kind === "stream" ? [groupsSection(load)] : [];
  return [...parts.flatMap((part) => part ?? []), ...groups, shardsSection("Shards", shards.slice(0, 1000), shards.length)];
}

/** @param {Session} session @param {Named} named @param {string} name @param {Load} load */
async function groupView(session, named, name, load) {
  const title = label(name, `group of ${scope(named)}/`);
  title.append(link(routeOf(named), named.stream));
  const group = load.groups.find((own) => own.group === name);
  if (!group) return [section(title, element("p", "", "No broker reports this group, or you may not see it."))];
  const figures = tiles("figures", [
    ["Lag", count(group.lag)],
    ["Ready", count(group.ready)],
    ["Oldest ready", age(group.oldest_ready_age_ms)],
    ["In flight", count(group.in_flight)],
    ["Delayed", count(group.delayed)],
    ["Blocked", count(group.blocked)],
    ["Dead letters", count(group.dead_letters), group.dead_letters ? "warning" : ""],
  ]);
  return [
    section(title, figures),
    await charts(session, { ...subject(named), group: name }, ["Lag"]),
    ...(await groupShards(session, named, routeOf(named), name)),
  ];
}

/** @param {Retention | null | undefined} retention */
function limits(retention) {
  const { max_age_seconds: age, max_size_bytes: size } = retention ?? {};
  // The largest safe integer stands for no limit.
  const counts = (/** @type {number | null | undefined} */ limit) => limit && limit < Number.MAX_SAFE_INTEGER;
  const parts = [counts(age) && duration(age ?? 0), counts(size) && `${bytes(size)} per shard`];
  return parts.filter(Boolean).join(", ") || "unlimited";
}

/** @param {Session} session @param {Named} named @param {Stream | undefined} load */
async function settings(session, named, load) {
  const { tenant_id, namespace, stream, kind } = named;
  const title = label(stream, `${kind} in ${tenant_id}/${namespace}`);
  let own;
  try {
    if (!session.user.startsWith(`${tenant_id}/`)) throw new Rejected(403, "");
    own = await session.get(path`/v1/tenants/${tenant_id}/namespaces/${namespace}/${`${kind}s`}/${stream}`, 5000);
  } catch (error) {
    if (!(error instanceof Rejected && error.status === 403)) throw error;
    return section(title, element("p", "", `Its settings need the permission ${kind}.manage in the tenant ${tenant_id}.`));
  }
  const tier = own.tier?.stopped ? null : own.tier;
  const size = (/** @type {number | undefined} */ figure) => atLeast(!!load?.unreachable_shards, bytes(figure));
  const sizes = [["Stored", size(load?.stored_bytes)], ["Uncompressed", size(load?.uncompressed_bytes)]];
  const ofStream = [
    ["Storage", own.durable ? "durable" : "in memory"],
    ["Cleanup", own.cleanup?.policy ?? "delete"],
    ["Compression", own.compression ?? "none"],
    ...(own.durable ? sizes : []),
    ["Retention", limits(own.effective_retention ?? own.retention)],
    ["Tier", tier ? `${tier.store}: ${limits(tier.retention)}` : "none", own.tier_problem ? "critical" : ""],
  ];
  return section(title, tiles("settings", [
    ["Shards", count(own.shards)],
    ["Replicas", count(own.replication_factor)],
    ["Consistency", own.consistency.toLowerCase()],
    ...(kind === "stream" ? ofStream : []),
    ["Dedup window", own.dedup_window_seconds == null ? "default" : duration(own.dedup_window_seconds)],
    ["Region", own.region ?? UNKNOWN],
  ]));
}

/** @param {Load} load */
export function streamsSection({ streams, stream_count }) {
  const columns = ["Name", "Shards", "Size", "Records/s", "In/s", "Out/s"];
  const title = counted("Streams and caches", streams.length, stream_count);
  return section(title, table("streams", columns, streams.map(streamRow)));
}

/** @param {Load} load */
export function groupsSection({ groups, group_count }) {
  const rows = groups.slice(0, ROWS_MAX).map(groupRow);
  const columns = ["Group", "Lag", "Ready", "Oldest ready", "In flight", "Delayed", "Blocked", "Dead letters"];
  return section(counted("Consumer groups", rows.length, group_count), table("groups", columns, rows));
}

/** @param {string} title @param {Shard[]} shards @param {number} total */
export function shardsSection(title, shards, total) {
  const columns = ["Shard", "Leader", "Core", "Busy", "Records/s", "In/s", "Size", "Replica lag"];
  return section(counted(title, shards.length, total), table("shards", columns, shards.map(shardRow)));
}

/** @param {Stream} stream */
function streamRow(stream) {
  const { shards, unreachable_shards: lost, per_second: rate } = stream;
  const figures = [bytes(stream.size_bytes), count(rate?.records), bytes(rate?.bytes_in), bytes(rate?.bytes_out)];
  return [
    label(stream.stream, scope(stream), routeOf(stream)),
    lost ? critical(`${lost} of ${shards} unreachable`) : count(shards),
    ...figures.map((figure) => atLeast(lost > 0, figure)),
  ];
}

/** @param {Group} group */
function groupRow(group) {
  return [
    label(group.group, `${scope(group)}/${group.stream}`, routeOf(group) + path`/groups/${group.group}`),
    group.lag === null ? critical() : count(group.lag),
    count(group.ready),
    age(group.oldest_ready_age_ms),
    ...[group.in_flight, group.delayed, group.blocked, group.dead_letters].map(count),
  ];
}

/** @param {Shard} shard */
function shardRow(shard) {
  return [
    label(`${shard.stream}/${shard.shard}`, scope(shard), `${routeOf(shard)}?shard=${shard.shard}`),
    brokerLink(shard.node_id),
    shard.core === null ? critical() : count(shard.core),
    percent(shard.busy_percent),
    count(shard.per_second?.records),
    bytes(shard.per_second?.bytes_in),
    bytes(shard.size_bytes),
    count(shard.replica_lag),
  ];
}
