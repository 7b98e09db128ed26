// The promise, kept in sight: a stock client writes all the time, and everything is read back.
import { at, post } from "./api.js";
import { ask, busy } from "./ask.js";
import { clock, count, duration, glyph, h, mark, plural, say } from "./dom.js";
import { GapStrip } from "./plot.js";

const FIGURES = [
  ["acked", "Acknowledged", "writes that the client was told are done"],
  ["checked", "Read back", "acknowledged writes that were looked for afterwards"],
  ["lost", "Lost", "acknowledged writes that were not there"],
  ["duplicated", "Applied twice", "writes whose effect was there more than once"],
];

export class ProofPanel {
  constructor(name) {
    this.name = name;
    this.strip = new GapStrip(duration);
    this.figures = Object.fromEntries(FIGURES.map(([key]) => [key, h("dd", { "data-count": key }, "–")]));
    this.gap = h("dd", { "data-count": "gap" }, "–");
    this.gapNote = h("small", {}, " ");
    this.verdict = h("p", { class: "verdict", role: "status" });
    this.note = h("p", { class: "note" });
    this.findings = h("ul", { class: "findings", hidden: true });
    this.toggle = h("button", { type: "button", onclick: () => busy(this.toggle, () => post(at(name, "proof"), { on: !this.isOn })) }, "Pause");
    this.login = h("button", { type: "button", hidden: true, onclick: () => this.logIn() }, "Log in");
    this.element = h("section", { class: "proof", "aria-labelledby": "proof-title" },
      h("header", {}, h("h2", { id: "proof-title" }, "Proof"), this.verdict, this.login, this.toggle),
      h("dl", { class: "figures" },
        ...FIGURES.map(([key, label, hint]) => h("div", { class: key, title: hint }, h("dt", {}, label), this.figures[key])),
        h("div", { class: "gap", title: "the longest time in which a shard acknowledged nothing" }, h("dt", {}, "Last write gap"), this.gap, this.gapNote)),
      this.findings, this.strip.element, this.note);
  }

  show({ proof, resting, cluster }) {
    this.strip.makeRoom(cluster.shards.length);
    this.isOn = proof?.on !== false;
    say(this.toggle, this.isOn ? "Pause" : "Go on");
    if (!proof || proof.acked === undefined) {
      this.sayVerdict("wait", this.isOn ? "The first writes are on their way" : "Nothing is written");
      return;
    }
    for (const [key] of FIGURES) say(this.figures[key], count(proof[key]));
    for (const key of ["lost", "duplicated"]) mark(this.figures[key], "data-bad", proof[key] > 0);
    const gap = proof.last_gap;
    say(this.gap, gap ? duration(gap.ms) : "none yet");
    say(this.gapNote, gap ? `shard ${gap.shard}, ${clock(gap.ended_at * 1000)}` : " ");
    this.judge(proof);
    const doubt = proof.in_doubt ? ` ${plural(proof.in_doubt, "write")} got no answer, so either outcome is right.` : "";
    const pace = resting ? "Resting: nodes are asked and written to only twice a minute, until you touch the page or something happens."
      : "A stock client writes to every shard about 30 times a second and removes its keys again.";
    say(this.note, this.isOn ? pace + doubt : "Paused: no gap is seen now.");
    mark(this.findings, "hidden", !proof.findings.length);
    if (this.findings.childElementCount !== proof.findings.length) this.findings.replaceChildren(...proof.findings.map((text) => h("li", {}, text)));
  }

  logIn() {
    return ask({
      title: "Log in", yes: "Log in", text: "This cluster has users. The proof's client needs one that may read and write all keys.",
      fields: [{ name: "username", label: "User", required: true }, { name: "password", label: "Password", type: "password", autocomplete: "off", required: true }],
      send: (values) => post(at(this.name, "proof"), values),
    });
  }

  judge(proof) {
    mark(this.login, "hidden", !/auth|password|username|no permissions/i.test(proof.trouble));
    const wrong = proof.lost + proof.duplicated + proof.ghosts;
    if (wrong) this.sayVerdict("bad", `Broken: ${plural(wrong, "write")} not as promised`);
    else if (!this.isOn) this.sayVerdict("wait", "Paused");
    else if (proof.trouble) this.sayVerdict("wait", `The client can't write: ${proof.trouble}`);
    else if (proof.checked) this.sayVerdict("good", "Every acknowledged write is there, once");
    else this.sayVerdict("wait", "Writing; the first check comes in seconds");
  }

  sayVerdict(kind, text) {
    if (this.verdict.dataset.text === kind + text) return;
    this.verdict.dataset.text = kind + text;
    mark(this.verdict, "data-kind", kind);
    this.verdict.replaceChildren(glyph({ good: "up", bad: "down", wait: "catching-up" }[kind]), text);
  }
}
