// What the console reads through a gateway: records, and a group's shards and dead letters.
// Invariants: a failure of the gateway affects only these sections.

import { NeedsToken, Rejected, path } from "./api.js";
import { age, count, counted, element, link, section, table, time, withAttributes, withCode } from "./elements.js";

/**
 * @typedef {import("./api.js").Session} Session
 * @typedef {import("./api.js").Named} Named
 * @typedef {Record<string, any>} Fields
 * @typedef {import("./api.js").Figure} Figure
 * @typedef {{shard: number, lag: Figure, ready?: Figure, oldest_ready_age_ms?: Figure, delayed?: Figure, blocked?: Figure,
 *   lost_records: number, dead_letters: number, dead_letter_offsets: number[]}} GroupShard
 */

const PAGE_RECORDS = 20;
const TEXT_MAX = 2000;
/** How long the rest of a view waits for the gateway. */
const PATIENCE_MS = 800;
const COLUMNS = ["Shard/offset", "<Time (UTC)", "<Key", "<Headers", "<Value"];
const DEAD_COLUMNS = [...COLUMNS, "Attempts", "<Failed (UTC)", "<Reason"];
const SHARD_COLUMNS = ["Shard", "Lag", "Ready", "Oldest ready", "Delayed", "Blocked", "Dead letters", "Lost records"];

/** @param {string} title @param {Record<string, string | number>} attributes */
function field(title, attributes) {
  return element("label", "", title, " ", withAttributes(element("input", ""), { spellcheck: "false", ...attributes }));
}

/** Runs `build` on a document from the gateway, or explains why there is none.
 * @param {Named} named @param {Promise<any>} request @param {(document: any) => Node[] | Promise<Node[]>} build */
async function explained(named, request, build) {
  try {
    const loading = new Promise((resolve) => setTimeout(resolve, PATIENCE_MS, [element("p", "", "Loading…")]));
    const content = await Promise.race([request.then((found) => found && build(found)), loading]);
    if (content) return content;
    return [withCode("This needs a gateway. Run `felix gateway`, and set the control plane's `gateway_url`.", "p")];
  } catch (error) {
    if (error instanceof Rejected) return [element("p", "critical", `${error.message}.`)];
    if (!(error instanceof NeedsToken)) throw error;
    const why = error.message ? `The gateway rejected the token: ${error.message}. ` : "";
    const secret = field("Broker token", { name: "token", type: "password", autocomplete: "off", required: "" });
    return [
      withCode(`${why}This needs a broker token of the tenant ${named.tenant_id}, as from \`felix token refresh\`.`, "p"),
      withAttributes(element("form", "inline", secret, element("button", "", "Use token")), { id: "broker-token" }),
    ];
  }
}

/** A field that is either text or base64. @param {Fields} fields @param {string} name */
function text(fields, name) {
  const encoded = fields[`${name}_base64`];
  const whole = encoded ?? fields[name] ?? "";
  const shown = element("span", "", element("bdi", "", whole.slice(0, TEXT_MAX)));
  if (encoded) shown.prepend(element("small", "", "base64"), " ");
  if (whole.length > TEXT_MAX) shown.append(element("small", "", `… ${count(whole.length - TEXT_MAX)} more characters`));
  return shown;
}

/** @param {Fields} record */
function recordRow(record) {
  const header = (/** @type {Fields} */ own) => element("div", "", text(own, "name"), ": ", text(own, "value"));
  return [
    `${record.shard}/${record.offset}`,
    time(record.appended_at_ms),
    text(record, "key"),
    element("div", "", ...(record.headers ?? []).slice(0, PAGE_RECORDS).map(header)),
    record.null ? element("small", "", "null") : text(record, "payload"),
  ];
}

/** One page of a shard. It is read once, so it does not change while the user reads it.
 * @param {Session} session @param {Named} named @param {string} route @param {number} shards @param {URLSearchParams} query */
export async function records(session, named, route, shards, query) {
  const [shard, from, cursor] = ["shard", "from", "cursor"].map((name) => query.get(name)?.trim() ?? "");
  const start = cursor ? path`cursor=${cursor}` : from ? path`from=${from}` : `last=${PAGE_RECORDS}`;
  const target = path`records?shard=${shard || 0}&limit=${PAGE_RECORDS}&` + start;
  const content = await explained(named, session.getFromGateway(named, target, Infinity), (page) => [
    page.records.length ? table("records", COLUMNS, page.records.map(recordRow)) : element("p", "", "No records."),
    ...(page.more ? [link(route + path`?shard=${shard || 0}&cursor=${page.cursor}`, "Next page")] : []),
  ]);
  const form = element(
    "form",
    "inline",
    field("Shard", { name: "shard", type: "number", min: 0, max: shards - 1, value: shard || 0 }),
    field("From", { name: "from", value: from, size: 40, placeholder: "earliest, an offset, 10m or 2026-03-01 14:30" }),
    element("button", "", "Show"),
  );
  const title = from || cursor ? "Records" : "Latest records";
  return section(title, withAttributes(form, { "data-route": route }), ...content);
}

/** @param {Session} session @param {Named} named @param {string} route @param {string} group */
export async function groupShards(session, named, route, group) {
  /** A record that is gone has only its offset and its failure. @param {Fields} letter */
  async function deadRow(letter) {
    const { shard, offset } = letter;
    const page = await session.getFromGateway(named, `records?shard=${shard}&from=${offset}&limit=1`, 60000).catch(String);
    const record = page.records?.find((/** @type {Fields} */ own) => own.offset === offset);
    const why = typeof page === "string" ? page : "The record has been removed.";
    const [, ...cells] = record ? recordRow(record) : ["", "", "", "", element("small", "", why)];
    const failure = [count(letter.attempts), time(letter.failed_at_ms), text(letter, "reason")];
    return [link(`${route}?shard=${shard}&from=${offset}`, `${shard}/${offset}`), ...cells, ...failure];
  }

  /** An older gateway lists only their offsets. @param {GroupShard[]} shards @returns {Promise<Fields[]>} */
  async function deadLetters(shards) {
    const dead = shards.flatMap(({ shard, dead_letter_offsets }) => dead_letter_offsets.map((offset) => ({ shard, offset })));
    const target = path`groups/${group}/dead-letters?limit=${PAGE_RECORDS}`;
    const page = dead.length ? await session.getFromGateway(named, target, 3000).catch(() => null) : null;
    return page?.dead_letters ?? dead.slice(0, PAGE_RECORDS);
  }

  const request = session.getFromGateway(named, path`groups/${group}`, 3000);
  const content = await explained(named, request, async (/** @type {{shards: GroupShard[]}} */ { shards }) => {
    const rows = shards.map((state) => [
      ...[state.shard, state.lag, state.ready].map(count),
      age(state.oldest_ready_age_ms),
      ...[state.delayed, state.blocked, state.dead_letters, state.lost_records].map(count),
    ]);
    const deadRows = await Promise.all((await deadLetters(shards)).map(deadRow));
    const total = shards.reduce((sum, own) => sum + own.dead_letters, 0);
    return [
      table("group-shards", SHARD_COLUMNS, rows),
      element("h2", "", counted("Dead letters", deadRows.length, total)),
      ...(total ? [table("records", DEAD_COLUMNS, deadRows)] : []),
    ];
  });
  return [section("Shards", ...content)];
}
