// The key browser: the keys of all shards that match a pattern, and the value and recent changes of the selected key.
import { bytes, clock, count, duration, h, mark, plural, say } from "./dom.js";

const UNITS = { string: "byte", list: "element", set: "member", zset: "member", hash: "field", stream: "entry" };
const JSON_TYPE = "ReJSON-RL";
const DATABASES = 16, DAY_MS = 86_400_000;
const PAGE_KEYS = 50, SEARCH_MS = 10_000; // a search stops when it has this many new keys, or after this long

const length = ({ type, length: size }) => (size === null ? "–" : plural(size, UNITS[type]).replace("entrys", "entries"));
const ttl = (ms) => (ms === null ? "–" : ms < 0 ? "none" : ms >= 2 * DAY_MS ? plural(Math.floor(ms / DAY_MS), "day") : duration(ms));

/** Return the nodes that show a string from the service (text.py). */
function text({ text: content, escaped, omitted }) {
  return [
    content || omitted ? h("bdi", { class: escaped ? "data escaped" : "data", title: escaped ? "Escaped as in redis-cli" : null }, content) : h("small", {}, "(empty)"),
    omitted ? h("small", {}, ` … ${count(omitted)} more bytes`) : null,
  ];
}

export class KeyBrowser {
  constructor(session, isPlain) {
    this.session = session;
    this.pattern = h("input", { id: "key-pattern", placeholder: "user:*", autocomplete: "off", spellcheck: "false", autocapitalize: "off" });
    const select = (id, options) => h("select", { id, onchange: () => this.search() }, ...options.map(([value, label]) => h("option", { value }, label)));
    this.type = select("key-type", [["", "all"], ...Object.keys(UNITS).map((type) => [type, type]), [JSON_TYPE, "JSON"]]);
    this.database = select("key-database", Array.from({ length: DATABASES }, (_, number) => [number, String(number)]));
    const field = (label, input) => h("div", { class: "field" }, h("label", { for: input.id }, label), input);
    this.rows = h("tbody", {});
    this.status = h("p", { class: "note", role: "status" });
    this.problems = h("div", { class: "trouble", role: "alert" });
    this.more = h("button", { type: "button", hidden: true, onclick: () => this.load(this.query) }, "More keys");
    this.value = h("section", { class: "value", "aria-label": "Value" });
    this.changes = h("section", { class: "key-changes", "aria-label": "Recent changes", hidden: true });
    this.element = h("div", { class: "browser" },
      h("form", { class: "controls", onsubmit: (event) => { event.preventDefault(); this.search(); } },
        field("Pattern", this.pattern), field("Type", this.type), isPlain && field("Database", this.database), h("button", { class: "solid" }, "Search")),
      h("div", { class: "panes" },
        h("section", { class: "key-list", "aria-label": "Matching keys" },
          h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, ...["Key", "Type", "Size", "TTL"].map((head) => h("th", { scope: "col" }, head)))), this.rows)),
          this.problems, h("div", { class: "table-head" }, this.status, this.more)),
        h("div", {}, this.value, this.changes)));
    this.search();
  }

  search() {
    this.query = { pattern: this.pattern.value, type: this.type.value, database: Number(this.database.value), cursor: "" };
    this.seen = new Set();
    this.selected = this.changesRequest = null;
    mark(this.changes, "hidden", true);
    this.rows.replaceChildren();
    this.problems.replaceChildren();
    this.value.replaceChildren(h("p", { class: "empty" }, "Select a key to see its value."));
    this.load(this.query);
  }

  /** Append the next keys. A newer search replaces `this.query`, which ends this one. */
  async load(query) {
    const wanted = this.seen.size + PAGE_KEYS, until = Date.now() + SEARCH_MS;
    mark(this.more, "hidden", true);
    say(this.status, "Searching …");
    try {
      do {
        const page = await this.session.send("keys", query);
        if (query !== this.query) return;
        query.cursor = page.cursor;
        for (const key of page.keys) if (!this.seen.has(key.id)) this.addRow(key, query.database);
        this.problems.append(...page.problems.map((problem) => h("p", {}, problem)));
      } while (query.cursor && this.seen.size < wanted && Date.now() < until);
    } catch (error) {
      if (query !== this.query) return;
      this.problems.append(h("p", {}, error.message));
    }
    const isComplete = query.cursor === null && !this.problems.childElementCount;
    say(this.status, isComplete && !this.seen.size ? "No key matches." : `${plural(this.seen.size, "key")}${isComplete ? "" : " so far"}`);
    mark(this.more, "hidden", !query.cursor);
  }

  addRow(key, database) {
    this.seen.add(key.id);
    const row = h("tr", {},
      h("th", { scope: "row" }, h("button", { type: "button", class: "link", onclick: () => this.select(row, { key: key.id, database }) }, text(key.name))),
      h("td", { title: key.problem || null }, key.type_name ?? (key.problem.startsWith("NOPERM") ? "no access" : "unknown")), h("td", {}, bytes(key.bytes)), h("td", {}, ttl(key.ttl_ms)));
    this.rows.append(row);
  }

  select(row, key) {
    this.rows.querySelector("[aria-current]")?.removeAttribute("aria-current");
    mark(row, "aria-current", "true");
    this.showPage(key, [""]).then(() => this.value.scrollIntoView({ block: "nearest" }));
    this.showChanges(key);
  }

  /** Show the recent changes of a key. A newer request replaces this one. */
  async showChanges(key) {
    const request = (this.changesRequest = {});
    const show = (...parts) => this.changes.replaceChildren(h("h3", {}, "Recent changes"), ...parts);
    mark(this.changes, "hidden", false);
    show(h("p", { class: "note", role: "status" }, "Reading the log …"));
    try {
      const { changes, since_ms: since } = await this.session.send("changes", key);
      if (request !== this.changesRequest) return;
      const rows = changes.map(({ time_ms: at, text: command, is_hidden: isHidden }) => h("tr", {},
        h("td", { title: at && new Date(at).toISOString() }, at ? clock(at) : "–"),
        h("td", {}, h("bdi", { class: "data" }, command), isHidden ? h("small", {}, " (arguments hidden)") : null)));
      show(h("p", { class: "note", role: "status" }, `${rows.length ? plural(rows.length, "change") : "No changes"}${since ? ` since ${clock(since)}` : ""}`),
        ...(rows.length ? [h("div", { class: "scroll", tabindex: "0" }, h("table", {}, h("thead", {}, h("tr", {}, ...["Time", "Command"].map((head) => h("th", { scope: "col" }, head)))), h("tbody", {}, ...rows)))] : []));
    } catch (error) {
      if (request === this.changesRequest) show(h("p", { class: "trouble", role: "alert" }, error.message));
    }
  }

  /** Show one page of a value. `cursors` holds the cursors of all pages up to that one. */
  async showPage(key, cursors) {
    this.selected = cursors;
    let parts;
    try {
      parts = this.valueParts(await this.session.send("value", { ...key, cursor: cursors.at(-1) }), key, cursors);
    } catch (error) {
      parts = [h("p", { class: "trouble", role: "alert" }, error.message)];
    }
    if (this.selected !== cursors) return;
    const focused = this.value.contains(document.activeElement) && document.activeElement.textContent;
    this.value.replaceChildren(...parts);
    [...this.value.querySelectorAll("button")].find((button) => button.textContent === focused)?.focus();
  }

  valueParts(page, key, cursors) {
    const button = (label, to, disabled) => h("button", { type: "button", disabled, onclick: () => this.showPage(key, to) }, label);
    const isPaged = cursors.length > 1 || page.cursor !== null;
    const content = page.note ? h("p", { class: "empty" }, page.note)
      : ["string", JSON_TYPE].includes(page.type) ? h("div", { class: "string" }, text(page.rows[0][0]))
      : h("table", {}, h("thead", {}, h("tr", {}, ...page.columns.map((head) => h("th", { scope: "col" }, head)))),
        h("tbody", {}, ...page.rows.map((row) => h("tr", {}, ...row.map((cell, index) => {
          const isLabel = ["Index", "Rank", "ID", "Score"].includes(page.columns[index]);
          return isLabel ? h("td", { class: "label" }, cell.text) : h("td", {}, text(cell));
        })))));
    return [
      h("h3", {}, text(page.name)),
      h("p", { class: "note" }, [page.type_name, page.type in UNITS && length(page), `memory ${bytes(page.bytes)}`, `TTL ${ttl(page.ttl_ms)}`].filter(Boolean).join(" · ")),
      h("div", { class: "scroll", tabindex: "0" }, content),
      h("div", { class: "table-head" }, h("p", { class: "note" }, isPaged ? `Page ${cursors.length}` : ""), h("span", { class: "row-buttons" },
        isPaged && button("Previous", cursors.slice(0, -1), cursors.length < 2), isPaged && button("Next", [...cursors, page.cursor], page.cursor === null),
        h("button", { type: "button", onclick: () => { this.showPage(key, [...cursors]); this.showChanges(key); } }, "Refresh"))),
    ];
  }
}
