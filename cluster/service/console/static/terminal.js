// The command line. The service splits each line and runs it as the session's user (command_line.py).
import { ask } from "./ask.js";
import { h, mark, say } from "./dom.js";

const ENTRIES_MAX = 100;
const FLUSH = /^\s*["']?flush(all|db)\b/i;

export class Terminal {
  constructor(session) {
    this.session = session;
    this.history = [];
    this.place = 0; // in `history`, while the arrow keys browse it
    this.log = h("div", { class: "output", role: "log", tabindex: "0", "aria-label": "Replies" });
    this.prompt = h("span", { class: "prompt" }, ">");
    this.input = h("input", {
      "aria-label": "Command", placeholder: 'SET greeting "hello world"', autocomplete: "off", spellcheck: "false", autocapitalize: "off",
      onkeydown: (event) => this.browse(event), onpaste: (event) => this.checkPaste(event),
    });
    this.shard = h("select", { "aria-label": "Shard", title: "The shard that receives commands without a key" });
    this.run = h("button", { class: "solid" }, "Run");
    this.element = h("div", { class: "terminal" }, this.log,
      h("form", { onsubmit: (event) => { event.preventDefault(); this.submit(); } }, this.prompt, this.input, this.shard, this.run),
      h("p", { class: "note" }, "Quote as in redis-cli. Blocking commands and subscriptions end after 5 seconds, and long replies are cut off. ↑ and ↓ recall earlier commands."));
    this.fetchPrompt();
  }

  /** The service keeps the connection, with its database and transaction, when the page is reloaded. */
  fetchPrompt() {
    return this.session.send("prompt").then(({ prompt }) => say(this.prompt, prompt), () => { /* the service checks it with each command */ });
  }

  showShards(shards) {
    const ids = shards.map((shard) => shard.id), chosen = this.shard.value;
    mark(this.shard, "hidden", ids.length < 2);
    if (ids.join() === [...this.shard.options].map((option) => option.value).join()) return;
    this.shard.replaceChildren(...ids.map((id) => h("option", { value: id, selected: id === chosen }, `Shard ${id}`)));
  }

  browse(event) {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    this.place = Math.max(0, Math.min(this.history.length, this.place + step));
    this.input.value = this.history[this.place] ?? "";
  }

  /** Refuse several lines, which the browser would join into one command with other arguments. */
  checkPaste(event) {
    if (!/[\r\n]/.test(event.clipboardData.getData("text").trim())) return;
    event.preventDefault();
    this.append(h("div", { class: "trouble" }, "Paste one command at a time. In double quotes, \\n is a line break."));
  }

  async submit() {
    const line = this.input.value;
    if (!line.trim() || this.run.hasAttribute("aria-busy")) return;
    const scope = this.shard.hidden ? "" : ` in shard ${this.shard.value}`;
    if (FLUSH.test(line) && !(await ask({ title: "Delete all keys?", text: `${line.trim().slice(0, 40)} deletes keys${scope} for good.`, yes: "Delete", danger: true }))) return;
    this.history = [...this.history, line].slice(-ENTRIES_MAX);
    this.place = this.history.length;
    this.input.value = "";
    const entry = h("div", { class: "entry" }, h("div", { class: "typed" }, `${this.prompt.textContent} ${line}`));
    this.append(entry);
    mark(this.run, "aria-busy", "true");
    try {
      const result = await this.session.send("command", { line, shard: this.shard.value, prompt: this.prompt.textContent });
      entry.append(h("pre", { class: result.is_error ? "trouble" : null }, result.output), ...result.notes.map((note) => h("p", { class: "note" }, note)));
      this.shard.value = result.shard;
      say(this.prompt, result.prompt);
    } catch (error) {
      await this.fetchPrompt();
      entry.append(h("pre", { class: "trouble" }, `Error: ${error.message}`));
    }
    mark(this.run, "aria-busy", null);
    this.log.scrollTop = this.log.scrollHeight;
  }

  append(entry) {
    this.log.append(entry);
    while (this.log.childElementCount > ENTRIES_MAX) this.log.firstChild.remove();
    this.log.scrollTop = this.log.scrollHeight;
  }
}
