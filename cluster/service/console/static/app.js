// The page: which clusters there are, and the one that is looked at.
import { at, get, post, Stream } from "./api.js";
import { Actions } from "./actions.js";
import { ask, busy, openMenu } from "./ask.js";
import { byId, duration, glyph, h, mark, plural, say, short } from "./dom.js";
import { Feed, MARKED } from "./feed.js";
import { ClusterMap } from "./map.js";
import { forgetPlots, LinePlot, loadPlots, SPAN_S } from "./plot.js";
import { ProofPanel } from "./proof.js";
import { Session } from "./session.js";
import { PLAIN_FIELD, Tables } from "./tables.js";

const LIST_MS = 5_000, STIR_MS = 20_000;
const VERDICTS = { ok: "up", degraded: "partly", down: "down", working: "catching-up" };
const painted = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));

class View {
  constructor(name) {
    this.name = name;
    this.stream = new Stream(name, (update, isFirst) => this.take(update, isFirst), (state) => {
      showLink(state);
      if (state === "lost") list().then(choose); // it may have been deleted
    });
    this.now = {};
    this.stirredAt = Date.now();
    this.series = { looks: [], writes: [], events: [] };
    this.act = new Actions(name);
    this.map = new ClusterMap(this.act);
    this.session = new Session(name, (isNew) => {
      if (isNew) this.tables.loginChanged();
      this.showAddress();
    });
    this.proof = new ProofPanel(name, this.session);
    this.feed = new Feed();
    this.throughput = new LinePlot({ title: "Throughput", lines: [{ name: "ops/s" }], format: (value) => short(value), least: 10 });
    this.latency = new LinePlot({
      title: "Write latency", lines: [{ name: "p50" }, { name: "p95" }, { name: "p99" }], log: [0.1, 1000],
      format: (value, isTick) => (isTick ? (value < 1000 ? `${value} ms` : "1 s") : duration(value)),
    });
    this.tables = new Tables(name, this.act, this.session);
    this.build();
  }

  build() {
    this.sign = h("span", { class: "sign" });
    this.reason = h("span", {});
    this.menu = h("button", { type: "button", "aria-haspopup": "menu", onclick: () => openMenu(this.menu, this.act.clusterItems()) }, "Cluster");
    this.address = h("code", {});
    this.trouble = h("p", { class: "empty trouble", role: "alert", hidden: true });
    this.failures = h("div", { class: "failures", role: "alert" });
    this.body = h("div", { class: "body", "aria-busy": "true" }, this.proof.element, this.map.element,
      h("section", { class: "charts", "aria-label": "Charts" }, this.throughput.element, this.latency.element));
    byId("main").replaceChildren(
      h("header", { class: "title" }, h("div", {}, h("h1", {}, this.name), h("p", { class: "health", role: "status" }, this.sign, this.reason)),
        h("button", { type: "button", onclick: () => this.tables.reveal("keys") }, "Browse data"), this.menu, h("span", { class: "address" }, this.address)),
      this.session.element, this.failures, this.trouble, this.body, this.tables.element);
    byId("feed").replaceChildren(...this.feed.parts);
    document.title = `${this.name} · Azimuth`;
  }

  take(update, isFirst) {
    if (isFirst) {
      for (const key of Object.keys(this.series)) this.series[key] = [];
      this.feed.clear();
      if (this.session.user) this.session.restore();
    }
    const under = new Set((this.now.jobs ?? []).filter((job) => !job.ended_ms).map((job) => job.number));
    for (const job of update.jobs ?? []) if (job.ended_ms && under.has(job.number)) this.tables.jobEnded(job);
    for (const [key, value] of Object.entries(update)) {
      if (key in this.series) this.series[key] = this.series[key].concat(value).slice(-1200);
      else this.now[key] = value;
    }
    if (update.access) this.session.change(this.session.user, update.access);
    if (update.failures) this.showFailures(update.failures);
    if (update.jobs) this.feed.showJobs(update.jobs);
    if (update.events?.length) this.feed.addEvents(update.events);
    if ("trouble" in update || "cluster" in update) this.showCluster();
    if (!this.now.cluster) return;
    this.proof.show(this.now);
    // Charts take longest, so all else is painted first. A page that nobody sees gets no frame, and draws none.
    this.drawing ??= painted().then(loadPlots).then(() => { this.drawing = null; if (view === this) this.showCharts(); });
  }

  /** Somebody is there, so the service is not to rest. */
  stir() {
    if (Date.now() - this.stirredAt < STIR_MS) return;
    this.stirredAt = Date.now();
    post(at(this.name, "proof")).catch(() => { /* the stream says when the service is gone */ });
  }

  showFailures(failures) {
    this.failures.replaceChildren(...Object.entries(failures).map(([work, reason]) => {
      const dismiss = h("button", { type: "button", onclick: () => busy(dismiss, () => post(at(this.name, "dismiss"), { work }).then(list)) }, "Dismiss");
      return h("div", { class: "table-head" }, h("p", { class: "trouble" }, reason), dismiss);
    }));
  }

  showCluster() {
    const { cluster, trouble } = this.now;
    this.showAddress();
    mark(this.body, "hidden", !cluster);
    mark(this.trouble, "hidden", !trouble);
    const birth = this.now.jobs?.findLast((job) => job.work === "create");
    const isMade = birth && !birth.ended_ms, hasFailed = birth?.state === "failed";
    say(this.trouble, isMade ? "The cluster is being made. Its nodes show up here in some seconds."
      : hasFailed ? `The cluster could not be made: ${birth.said.slice(0, 600)}` : trouble ?? "");
    if (!cluster) { say(this.reason, isMade ? "being made" : hasFailed ? "not made" : "not to be seen"); return; }
    this.act.cluster = cluster;
    this.body.removeAttribute("aria-busy");
    this.map.show(cluster);
    this.sign.replaceChildren(glyph(VERDICTS[cluster.verdict]));
    mark(this.sign.parentElement, "data-verdict", cluster.verdict);
    say(this.reason, cluster.reason);
    this.tables.clusterChanged();
  }

  showAddress() {
    const line = this.now.cluster?.connection_line;
    say(this.address, line ? line + this.session.options() : "");
  }

  showCharts() {
    const now = Date.now() / 1000, { looks, writes, events } = this.series, { cluster } = this.now;
    const since = (now - SPAN_S) * 1000;
    const marks = events.slice(-200).filter((event) => MARKED[event.event] && Date.parse(event.at) > since)
      .map((event) => ({ at: Date.parse(event.at) / 1000, kind: MARKED[event.event], text: event.message }));
    if (cluster) this.proof.strip.show(writes, cluster.shards.map((shard) => shard.id), now);
    this.throughput.show(looks.map((row) => ({ at: row.at, values: [row.ops] })), marks, now);
    this.latency.show(writes.filter((row) => row.latency_ms[0] !== null).map((row) => ({ at: row.at, values: row.latency_ms })), marks, now);
  }

  close() {
    this.stream.close();
    this.tables.close();
    forgetPlots();
  }
}

let view = null;
let notice = null; // what is shown in place of a cluster

function showLink(state) {
  const link = byId("link");
  mark(link, "data-state", state);
  say(link, { live: "Live", lost: "No answer from azimuth serve. Trying again …", none: "" }[state]);
}

const addressOf = (name) => `#${encodeURIComponent(name)}`;

function closeView() {
  view?.close();
  notice?.tables.close();
  view = notice = null;
  showLink("none");
}

function open(name) {
  history.replaceState(null, "", addressOf(name));
  if (view?.name === name) return;
  closeView();
  view = new View(name);
}

// -- the list of clusters --------------------------------------------------------------------------------------

let clusters = [];
const stateOf = (each) => {
  if (each.status === "stopped") return ["paused", "stopped"];
  if (each.status !== "available") return [each.status.endsWith("-failed") ? "down" : "catching-up", each.status.replace("-", " ")];
  if (!each.nodes) return ["down", "not readable"];
  return each.running < each.nodes ? ["partly", `${each.running} of ${each.nodes} nodes`] : ["up", plural(each.nodes, "node")];
};

async function list() {
  try { clusters = (await get("/console/clusters")).clusters; } catch { return; }
  showList();
}

function showList() {
  const shape = JSON.stringify([clusters.map((each) => [each.name, ...stateOf(each)]), view?.name]);
  if (list.shape === shape) return;
  list.shape = shape;
  const focused = document.activeElement?.closest?.("#clusters a")?.getAttribute("href");
  byId("clusters").replaceChildren(...clusters.map((each) => {
    const [sign, words] = stateOf(each);
    return h("li", {}, h("a", {
      href: addressOf(each.name), "aria-current": each.name === view?.name ? "page" : null, "data-state": sign,
    }, glyph(sign), h("span", {}, each.name), h("small", {}, words)));
  }));
  if (focused) byId("clusters").querySelector(`a[href="${CSS.escape(focused)}"]`)?.focus();
}

const wanted = () => clusters.find((each) => addressOf(each.name).toLowerCase() === location.hash.toLowerCase());

function choose() {
  if (view && !wanted() && location.hash === addressOf(view.name)) history.replaceState(null, "", "/"); // it was deleted
  const name = (location.hash ? wanted() : clusters[0])?.name;
  if (name) open(name);
  else if (location.hash) showNotice(`There is no cluster ${location.hash.slice(1)}`, "It may have been deleted, or belong to another service. Choose a cluster from the list.");
  else showNotice("No cluster yet", "A cluster of three zones starts on this machine in a few seconds. Then kill a zone, and see what clients notice.");
  showList();
}

function showNotice(title, text) {
  if (notice?.title === title) return;
  closeView();
  notice = { title, tables: new Tables() };
  document.title = "Azimuth";
  byId("feed").replaceChildren();
  byId("main").replaceChildren(h("div", { class: "welcome" }, h("h1", {}, title), h("p", {}, text),
    h("button", { type: "button", class: "solid", onclick: newCluster }, "New cluster")), notice.tables.element);
}

async function newCluster() {
  const made = await ask({
    title: "New cluster", yes: "Create", text: "It runs on this machine, over three zones.",
    fields: [
      { name: "name", label: "Name", required: true, maxlength: 40, hint: "letters, digits and single hyphens" },
      { name: "shards", label: "Shards", type: "number", min: 1, max: 20, value: 3, required: true },
      { name: "replicas", label: "Replicas a shard", type: "number", min: 0, max: 5, value: 2, required: true },
      PLAIN_FIELD,
      { name: "tls", label: "Encrypt all connections", type: "checkbox" },
      { name: "encrypt", label: "Encrypt all files", type: "checkbox", hint: "the key is a new file in ~/.config/azimuth" },
    ],
    send: ({ name, shards, replicas, plain, tls, encrypt }) => post("/console/clusters", {
      name, shards: plain ? 1 : Number(shards), plain: Boolean(plain), replicas: Number(replicas), tls: Boolean(tls), encrypt: Boolean(encrypt),
    }),
  });
  if (made) location.hash = addressOf(made.name.toLowerCase());
}

// -- the head of the page --------------------------------------------------------------------------------------

const THEMES = ["", "light", "dark"];
function showTheme() {
  say(byId("theme"), { "": "Theme: system", light: "Theme: light", dark: "Theme: dark" }[document.documentElement.dataset.theme ?? ""]);
}
byId("theme").addEventListener("click", () => {
  const next = THEMES[(THEMES.indexOf(document.documentElement.dataset.theme ?? "") + 1) % THEMES.length];
  if (next) document.documentElement.dataset.theme = next; else delete document.documentElement.dataset.theme;
  try { localStorage.setItem("theme", next); } catch { /* it holds until the page is loaded again */ }
  showTheme();
});
byId("new-cluster").addEventListener("click", newCluster);
byId("clusters-button").addEventListener("click", () => openMenu(byId("clusters-button"), [
  ...clusters.map((each) => ({ label: each.name, hint: stateOf(each)[1], run: () => { location.hash = addressOf(each.name); } })), null, { label: "New cluster …", run: newCluster },
]));

const SHORTCUTS = [["1 … 9", "go to a zone's button: Enter kills it, or starts it again"], ["p", "pause or resume the proof"], ["c", "the cluster's menu"], ["n", "new cluster"], ["k", "the key browser"], [":", "the command line"], ["← →", "on a chart: what was then"], ["?", "these shortcuts"]];
const showShortcuts = () => ask({ title: "Keyboard shortcuts", yes: "Close", no: null, text: h("dl", { class: "details" }, ...SHORTCUTS.map(([key, text]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, text)])) });
byId("shortcuts").addEventListener("click", showShortcuts);
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, textarea, dialog, [popover]")) return;
  if (/^[1-9]$/.test(event.key)) document.querySelectorAll(".zone [data-key^=zone-]")[event.key - 1]?.focus();
  else if (event.key === "p") view?.proof.toggle.click();
  else if (event.key === "c") view?.menu.click();
  else if (event.key === "n") newCluster();
  else if (event.key === "k") view?.tables.reveal("keys");
  else if (event.key === ":") view?.tables.reveal("terminal");
  else if (event.key === "?") showShortcuts();
  else return;
  event.preventDefault(); // or the letter would be typed into the dialog that it has opened
});
// In the address, "#main" would be a cluster's name.
document.querySelector(".skip").addEventListener("click", (event) => { event.preventDefault(); byId("main").focus(); });
for (const kind of ["pointermove", "pointerdown", "keydown", "wheel"]) addEventListener(kind, () => view?.stir(), { passive: true });

addEventListener("hashchange", () => (wanted() ? choose() : list().then(choose)));
showTheme();
clusters = (await window.firstList).clusters ?? [];
choose();
setInterval(() => { if (!document.hidden) list().then(() => { if (!view || !clusters.some((each) => each.name === view.name)) choose(); }); }, LIST_MS);
