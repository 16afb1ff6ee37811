// The web console: signs in, and keeps the view that the URL's fragment names up to date.
// Invariants: it only reads; old figures are marked as stale; nothing from one view or user is shown in another.

import { Rejected, Session } from "./api.js";
import { broker, events, members, overview } from "./cluster.js";
import { byId, element, section, setText, update } from "./elements.js";
import { stream } from "./streams.js";

const REFRESH_MS = 1000;
const STALE_MS = 3000;
const SECRET = /^[\w-]+(\.[\w-]+){1,2}$/;

/** @type {Session | null} */
let session = null;
/** Counts the changes of view and user, each of which ends the previous refresh loop. */
let visit = 0;

const input = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (byId(id));

/** The sections of the current view. @param {Session} own @returns {Promise<Node[]>} */
async function build(own) {
  const url = new URL(`${location.origin}/${location.hash.slice(2)}`);
  const names = url.pathname.split("/").slice(1).map((part) => new URLSearchParams(`=${part}`).get("") ?? "");
  const [view] = names;
  if (url.pathname === "/") return overview(own);
  try {
    if (view === "members") return await members(own);
    if (view === "events") return await events(own);
    if (view === "brokers" && names.length === 2) return await broker(own, names.slice(1));
    if (["streams", "caches"].includes(view) && names.length >= 4) return await stream(own, names, url.searchParams);
    throw new Rejected(404, "The console has no such page");
  } catch (error) {
    if (!(error instanceof Rejected && [400, 403, 404].includes(error.status))) throw error;
    // This ends the session if the credential itself is the cause.
    await own.get("/v1/cluster/load?top=0");
    return [section("Not available", element("p", "critical", `${error.message}.`))];
  }
}

/** Refreshes until the view or the user changes. @param {Session} own */
async function follow(own) {
  const mine = ++visit;
  own.forget();
  for (let first = true; mine === visit; first = false) {
    const next = new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    const requested = Date.now();
    try {
      if (first || (!input("pause").checked && !document.hidden)) {
        const sections = await build(own);
        if (mine !== visit) return;
        Object.assign(own, { requested, error: "" });
        update(byId("data"), sections);
        setText("user", own.user);
        setText("updated", `Updated ${new Date(requested).toLocaleTimeString()}`);
        Session.store(own);
      }
    } catch (error) {
      if (mine !== visit) return;
      if (!(error instanceof Rejected)) own.error = "The control plane is unreachable.";
      else if (error.status === 401) setSession(null, "The token has expired or is not valid for the control plane.");
      else if (error.status === 400 || error.status === 403) setSession(null, `Access denied: ${error.message}.`);
      else own.error = `The control plane is unavailable: ${error.message}.`;
    }
    showFreshness();
    await next;
  }
}

/** @param {string} secret */
function signIn(secret, brokerToken = "") {
  if (!SECRET.test(secret)) return setSession(null, "That is not a token or a service key.");
  setSession(Session.begin(secret, input("tenant").value.trim(), brokerToken));
}

/** @param {Session | null} next */
function setSession(next, notice = "") {
  session = next;
  visit++;
  Session.store(next);
  ["data", "user", "updated"].forEach((id) => byId(id).replaceChildren());
  input("secret").value = "";
  input("pause").checked = false;
  byId("account").hidden = byId("views").hidden = !next;
  byId("sign-in").hidden = !!next;
  setText("notice", notice);
  if (next) follow(next);
  else input("secret").focus();
}

/** A fragment names a view, or signs in. Browsers do not send it to the server. */
function navigate() {
  const fragment = new URLSearchParams(location.hash.slice(1));
  const token = fragment.get("token");
  if (token) {
    history.replaceState(null, "", location.pathname);
    signIn(token, fragment.get("broker_token") ?? "");
  } else if (session) {
    byId("data").replaceChildren();
    follow(session);
  }
}

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault();
  const form = /** @type {HTMLFormElement} */ (event.target);
  const values = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
  if (form.id === "sign-in") return signIn(input("secret").value.trim());
  if (form.id === "broker-token") session?.setBrokerToken(SECRET.test(values[0][1]) ? values[0][1] : "");
  else location.hash = `${form.dataset.route}?${new URLSearchParams(values)}`;
  navigate();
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

addEventListener("submit", submit);
addEventListener("hashchange", navigate);
byId("sign-out").addEventListener("click", () => setSession(null));
// A request that hangs must not leave old figures unmarked.
setInterval(showFreshness, REFRESH_MS);
setSession(Session.restore());
if (location.hash.includes("token=")) navigate();
