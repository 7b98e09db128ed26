// The tabs below the map. A tab's data are requested when it is opened.
import { at, get, post } from "./api.js";
import { ask, busy, toast } from "./ask.js";
import { bytes, clock, count, day, duration, glyph, h, plural } from "./dom.js";
import { KeyBrowser } from "./keys.js";
import { Terminal } from "./terminal.js";

const NEED_LOGIN = ["keys", "terminal", "slowlog"];
/** The checkbox for plain mode, in a dialog that also has a field `shards`. */
export const PLAIN_FIELD = {
  name: "plain", label: "Plain mode", type: "checkbox", hint: "one shard that looks like a single Redis, for clients without cluster support",
  onchange: ({ target }) => {
    target.form.elements.shards.disabled = target.checked;
    if (target.checked) target.form.elements.shards.value = 1;
  },
};

const money = (value, currency) => new Intl.NumberFormat("en", { style: "currency", currency }).format(value);
const when = (ms) => `${day(ms)}, ${clock(ms)}`;

function table(heads, rows, kind = "") {
  return h("div", { class: `scroll-x ${kind}` }, h("table", {}, h("thead", {}, h("tr", {}, ...heads.map((head) => h("th", { scope: "col" }, head)))),
    h("tbody", {}, ...rows.map((row) => h("tr", {}, ...row.map((cell, index) => h(index ? "td" : "th", index ? {} : { scope: "row" }, cell)))))));
}
const empty = (text) => h("p", { class: "empty" }, text);

export class Tables {
  /** Without a cluster's `name`, there are only the tabs that belong to the whole service. */
  constructor(name = null, act = null, session = null) {
    this.session = session;
    this.name = name;
    this.act = act;
    this.open = null;
    this.kinds = {
      keys: ["Keys", () => this.keys()], terminal: ["Command line", () => this.commandLine()],
      slowlog: ["Slow log", () => this.slowLog()], parameters: ["Parameters", () => this.parameters()],
      snapshots: ["Snapshots", () => this.snapshots()], users: ["Users", () => this.users()],
      scenarios: ["Scenarios", () => this.scenarios()], cost: ["Cost", () => this.cost()],
    };
    if (!name) this.kinds = { snapshots: this.kinds.snapshots, scenarios: this.kinds.scenarios };
    this.panel = h("div", { role: "tabpanel", id: "table", "aria-labelledby": "", tabindex: "0", hidden: true });
    this.tabs = Object.entries(this.kinds).map(([kind, [label]]) => h("button", {
      type: "button", role: "tab", id: `tab-${kind}`, "data-kind": kind, "aria-controls": "table", "aria-selected": "false", onclick: () => this.choose(kind),
    }, label));
    const list = h("div", { role: "tablist", "aria-label": name ? "More of this cluster" : "More of this service" }, ...this.tabs);
    list.addEventListener("keydown", (event) => {
      const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
      if (step) this.tabs[(this.tabs.indexOf(document.activeElement) + step + this.tabs.length) % this.tabs.length].focus();
    });
    this.element = h("section", { class: "tables", "aria-label": "Data and administration" }, list, this.panel);
  }

  async choose(kind) {
    this.open = this.open === kind ? null : kind;
    for (const tab of this.tabs) tab.setAttribute("aria-selected", String(tab.dataset.kind === this.open));
    this.panel.hidden = !this.open;
    if (!this.open) return;
    this.panel.setAttribute("aria-labelledby", `tab-${kind}`);
    this.panel.replaceChildren(empty(kind === "cost" ? "Measuring the traffic for some seconds …" : "Looking …"));
    await this.refresh();
  }

  /** Open a tab, scroll to it, and focus its input field. */
  async reveal(kind) {
    if (this.open !== kind) await this.choose(kind);
    this.element.scrollIntoView();
    this.panel.querySelector("input")?.focus({ preventScroll: true });
  }

  async refresh() {
    clearTimeout(this.timer);
    const kind = this.open;
    if (!kind) return;
    let parts;
    try { parts = NEED_LOGIN.includes(kind) && this.session.mustLogIn ? this.loginRequest() : await this.kinds[kind][1](); } catch (error) { parts = [h("p", { class: "trouble", role: "alert" }, error.message)]; }
    if (this.open === kind) this.panel.replaceChildren(...parts.filter(Boolean));
  }

  close() {
    clearTimeout(this.timer);
    this.open = null;
  }

  /** Discard the keys and replies that the previous user has seen. */
  loginChanged() {
    this.browser = this.terminal = null;
    if (NEED_LOGIN.includes(this.open)) this.refresh();
  }

  clusterChanged() {
    this.terminal?.showShards(this.act.cluster.shards);
    if (!this.hasCluster && NEED_LOGIN.includes(this.open)) this.refresh();
    this.hasCluster = true;
  }

  /** Work that changes what is shown is over. */
  jobEnded(job) {
    if (this.open === "snapshots" && job.work === "snapshot") this.refresh();
  }

  /** A button that asks, sends, and shows the new table. */
  button(label, question, attributes = {}) {
    return h("button", { type: "button", ...attributes, onclick: async () => { if (await ask(question())) this.refresh(); } }, label);
  }

  loginRequest() {
    return [h("div", { class: "table-head" }, empty("This cluster requires a login."), h("button", { type: "button", class: "solid", onclick: () => this.session.logIn() }, "Log in"))];
  }

  keys() {
    if (!this.act.cluster) return [empty("Waiting for the cluster …")];
    if (this.browser) this.browser.search(); // keys may have changed while another tab was open
    else this.browser = new KeyBrowser(this.session, this.act.cluster.plain);
    return [this.browser.element];
  }

  commandLine() {
    if (!this.act.cluster) return [empty("Waiting for the cluster …")];
    this.terminal ??= new Terminal(this.session);
    this.terminal.showShards(this.act.cluster.shards);
    return [this.terminal.element];
  }

  async slowLog() {
    const { entries, problems } = await this.session.send("slowlog");
    const rows = entries.map((each) => [when(1000 * each.at), duration(each.duration_us / 1000), h("bdi", { class: "data" }, each.command), each.node, each.client || "unknown"]);
    return [
      h("div", { class: "table-head" }, h("p", { class: "note" }, "Commands that ran longer than the parameter slowlog-log-slower-than, the newest first."),
        h("button", { type: "button", onclick: () => this.refresh() }, "Refresh")),
      ...problems.map((text) => h("p", { class: "trouble" }, text)),
      rows.length ? table(["Time", "Duration", "Command", "Node", "Client"], rows, "slow-log") : empty("No slow commands."),
    ];
  }

  async parameters() {
    const { parameters, pending, stopped } = await get(at(this.name, "parameters"));
    const change = ({ name, value, meaning, choices, default: initial }) => this.button("Change", () => ({
      title: `Change ${name}`, yes: "Change", text: "All nodes apply the value, without a restart.",
      fields: [{ name: "value", label: "Value", value, options: choices.length ? choices.map((choice) => [choice, choice]) : null, hint: `${meaning}. Default: ${initial || "empty"}` }],
      send: async (values) => {
        const changed = await post(at(this.name, "parameters"), { name, ...values }), late = Object.keys(changed.pending);
        if (changed.no_effect) toast(`${name} is stored, but has no effect: ${changed.no_effect}.`);
        else toast(late.length ? `${name} is stored, but not applied yet by ${late.join(", ")}.` : `All nodes have applied ${name}: ${changed.value || "empty"}.`);
      },
    }), { "aria-label": `Change ${name}` });
    const rows = parameters.map((each) => [
      h("span", {}, each.name, h("small", {}, each.meaning), each.no_effect && h("small", { class: "no-effect" }, `No effect: ${each.no_effect}`)), h("code", { class: each.value === each.default ? null : "changed" }, each.value), h("code", {}, each.default), change(each),
    ]);
    return [
      h("p", { class: "note" }, stopped ? "The cluster is stopped. Its nodes start with these values." : "Engine parameters are the same on all nodes. Values that differ from the default are highlighted."),
      ...Object.entries(stopped ? {} : pending).map(([node, why]) => h("p", { class: "trouble" }, `Not confirmed: node ${node} ${why}.`)),
      table(["Parameter", "Value", "Default", ""], rows, "parameters"),
    ];
  }

  async snapshots() {
    const { snapshots, store, damaged } = await get("/console/snapshots");
    const make = this.button("Make a snapshot", () => ({
      title: "Make a snapshot", yes: "Make", text: "A replica of each shard makes it, so the primaries are not slowed.",
      fields: [{ name: "name", label: "Name", required: true, maxlength: 200, pattern: "[A-Za-z0-9\\-]+", hint: "letters, digits and hyphens" }],
      send: ({ name }) => post(at(this.name, "work"), { work: "snapshot", snapshot: name }),
    }), { class: "solid" });
    const rows = snapshots.map((each) => [each.name, each.cluster, when(each.created_ms), bytes(each.bytes), plural(each.shards, "shard"), h("span", { class: "row-buttons" },
      h("button", { type: "button", onclick: ({ currentTarget }) => busy(currentTarget, () => this.restore(each)) }, "Restore"),
      this.button("Delete", () => ({
        title: `Delete snapshot ${each.name}?`, yes: "Delete", danger: true, send: () => post("/console/snapshots/delete", { name: each.name }),
      }), { class: "quiet" }))]);
    return [
      h("div", { class: "table-head" }, h("p", { class: "note" }, `In ${store}`), this.name && make),
      rows.length ? table(["Name", "Cluster", "Made", "Size", "Shards", ""], rows) : empty("No snapshots yet. One holds all data of this moment, and becomes a new cluster whenever you like."),
      ...Object.values(damaged).map((text) => h("p", { class: "trouble" }, text)),
    ];
  }

  async restore({ name, cluster, shards: shardCount }) {
    const source = await get(`/console/snapshots/${encodeURIComponent(name)}/source`);
    const copied = [source.users && plural(source.users, "user"), source.tls && "TLS", source.encrypted && "encryption", source.settings && plural(source.settings, "changed setting")].filter(Boolean);
    await ask({
      title: `Restore ${name}`, yes: "Restore",
      text: [
        "All data go into a new cluster. No other cluster is changed.", copied.length ? `It gets from ${cluster}: ${copied.join(", ")}.` : "",
        source.may_lose_login ? `${cluster} may have required a login, but this snapshot holds no users, and the service has none to copy.`
          : source.users ? "" : `Like ${cluster}, it requires no login.`,
      ].filter(Boolean),
      fields: [
        { name: "to", label: "Name of the new cluster", required: true, maxlength: 40, value: `${cluster.slice(0, 31)}-restored`.replace(/[^a-z0-9]+/gi, "-") },
        { name: "shards", label: "Shards", type: "number", min: 1, max: 20, value: shardCount, required: true, disabled: source.plain },
        { ...PLAIN_FIELD, checked: source.plain },
        source.may_lose_login && { name: "open", label: "Admit every client without a login", type: "checkbox", required: true },
      ].filter(Boolean),
      send: ({ to, shards, plain, open }) => post("/console/snapshots/restore", { snapshot: name, to, shards: plain ? 1 : Number(shards), plain: Boolean(plain), allow_open: Boolean(open) })
        .then((made) => { location.hash = made.name; }),
    });
  }

  async users() {
    const { users, acl, is_open: isOpen } = await get(at(this.name, "users"));
    const isLast = users.length === 1 && !isOpen;
    const fields = (user) => [
      user ? null : { name: "name", label: "Name", required: true, maxlength: 40 },
      { name: "access", label: "Rights", value: user?.access ?? "~* &* +@all", required: true, hint: "in the syntax of Redis' ACL" },
      { name: "password", label: user ? "New password" : "Password", type: "password", autocomplete: "new-password", minlength: 16, maxlength: 128, required: !user, hint: user ? "leave it empty to keep the old one" : "16 to 128 characters" },
    ].filter(Boolean);
    const add = this.button("New user", () => ({
      title: "New user", yes: "Create", fields: fields(null), send: (values) => post(at(this.name, "users/create"), values),
      text: users.length ? "" : "This is the first user: from now on every client must log in, and so must this page.",
    }), { class: "solid" });
    const rows = users.map((user) => [user.name, h("code", {}, user.access), String(user.passwords), user.admitted ? "yes" : "no", h("span", { class: "row-buttons" },
      this.button("Change", () => ({ title: `Change ${user.name}`, yes: "Change", fields: fields(user), send: (values) => post(at(this.name, "users/update"), { name: user.name, ...values }) })),
      this.button("Delete", () => ({
        title: `Delete ${user.name}?`, yes: "Delete", danger: true,
        text: isLast ? "This is the last user: from now on every client has all rights, without a login." : "Open connections of this user are closed.",
        send: async () => {
          await post(at(this.name, "users/delete"), { name: user.name, allow_open: isLast });
          if (this.session.user === user.name) await this.session.logOut();
        },
      }), { class: "quiet" }))]);
    return [
      h("div", { class: "table-head" }, h("p", { class: "note" }, isOpen ? "No login is required." : `In force: ${acl}.`), add),
      rows.length ? table(["User", "Rights", "Passwords", "Can log in", ""], rows) : empty("No users: every client has all rights."),
    ];
  }

  async scenarios() {
    const { scenarios, runs } = await get("/console/scenarios");
    const isBusy = runs.some((run) => run.state === "running");
    if (isBusy) this.timer = setTimeout(() => this.refresh(), 2000);
    const showRun = () => this.panel.querySelector("tbody tr")?.scrollIntoView({ block: "center" });
    const start = (name) => {
      const button = h("button", { type: "button", disabled: isBusy, "aria-label": `Run ${name}`, onclick: () => busy(button, async () => { await post("/console/scenarios", { name }); await this.refresh(); showRun(); }) }, "Run");
      return button;
    };
    const verdict = (run) => {
      if (run.state === "running") return h("span", { class: "badge wait" }, glyph("catching-up"), "running");
      if (run.state === "failed") return h("span", { class: "badge bad" }, glyph("down"), run.said);
      const [kind, icon, word] = run.ok ? ["good", "up", "held"] : run.result === "not_verified" ? ["wait", "paused", "not verified"] : ["bad", "down", "broken"];
      return h("span", { class: `badge ${kind}` }, glyph(icon), run.reason ? `${word}: ${run.reason}` : word);
    };
    const writes = (run) => (run.checked_writes ? `${count(run.lost)} lost of ${count(run.checked_writes)} checked` : run.checked_writes === 0 ? "none checked" : `${count(run.lost)} lost`);
    const rows = runs.map((run) => [run.scenario, when(run.begun_ms), verdict(run), run.state === "done" ? writes(run) : "", run.gap_ms ? duration(run.gap_ms) : "",
      run.report ? h("a", { href: `/console/reports/${encodeURIComponent(run.run)}/${encodeURIComponent(run.report)}`, target: "_blank", rel: "noopener" }, "Report") : ""]);
    return [
      h("p", { class: "note" }, "A scenario starts a cluster of its own, breaks it as its file says, and checks what clients saw. Yours is not touched."),
      rows.length ? table(["Run", "Begun", "Result", "Writes", "Longest gap", ""], rows, "scenarios") : null,
      table(["Scenario", "What happens", "Takes", ""], scenarios.map((each) => [each.name, each.title, duration(each.duration_ms), start(each.name)]), "scenarios"),
    ];
  }

  async cost() {
    const { bills, prices } = await get(at(this.name, "cost"));
    const cell = (value) => new Intl.NumberFormat("en", { maximumFractionDigits: 1 }).format(value);
    return [
      h("p", { class: "note" }, "What this cluster would cost a month as a managed service, if the traffic of the last seconds went on. The proof was paused for the measurement."),
      h("div", { class: "bills" }, ...bills.map((bill) => h("section", {}, h("h3", {}, bill.service), h("p", { class: "total" }, money(bill.month, prices.currency)),
        table(["For", "A month", prices.currency], bill.lines.map((line) => [line.what, `${cell(line.quantity)} ${line.unit}`, money(line.month, prices.currency)])),
        bill.note ? h("p", { class: "note" }, bill.note) : null))),
      h("p", { class: "note" }, `Prices: ${prices.source}, ${prices.region}, ${prices.date}. `, h("code", {}, "azimuth cost --prices FILE"), " counts with others."),
    ];
  }
}
