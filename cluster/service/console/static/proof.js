// The proof panel: a stock client writes all the time, and reads everything back.
import { at, post } from "./api.js";
import { busy } from "./ask.js";
import { clock, count, duration, glyph, h, mark, plural, say } from "./dom.js";
import { GapStrip } from "./plot.js";

const FIGURES = [
  ["acked", "Acknowledged", "writes that the client was told are done"],
  ["checked", "Read back", "acknowledged writes that were looked for afterwards"],
  ["lost", "Lost", "acknowledged writes that were not there"],
  ["duplicated", "Applied twice", "writes whose effect was there more than once"],
];

const KEYS_NOTE = "Its keys start with azimuth-proof, are deleted within seconds, and are left out of snapshots.";
const OFF = {
  data: "Off, because this cluster holds data",
  unreadable: "Off, because this user cannot check whether the cluster holds data",
};

export class ProofPanel {
  constructor(name, session) {
    this.session = session;
    this.strip = new GapStrip(duration);
    this.figures = Object.fromEntries(FIGURES.map(([key]) => [key, h("dd", { "data-count": key }, "–")]));
    this.gap = h("dd", { "data-count": "gap" }, "–");
    this.gapNote = h("small", {}, " ");
    this.verdict = h("p", { class: "verdict", role: "status" });
    this.note = h("p", { class: "note" });
    this.findings = h("ul", { class: "findings", hidden: true });
    this.toggle = h("button", { type: "button", onclick: () => busy(this.toggle, () => post(at(name, "proof"), { on: !this.isOn })) }, "Pause");
    this.login = h("button", { type: "button", hidden: true, onclick: () => session.logIn() }, "Change user");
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
    say(this.toggle, this.isOn ? "Pause" : "Turn on");
    this.judge(proof ?? {}, cluster);
    const pace = resting ? "Resting: nodes are asked and written to only twice a minute, until you touch the page or something happens."
      : "A stock client writes to every shard about 30 times a second and removes its keys again.";
    const refused = proof?.refused ? ` The cluster refused ${plural(proof.refused, "write")}, which changed nothing.` : "";
    const doubt = proof?.in_doubt ? ` ${plural(proof.in_doubt, "write")} got no answer, so either outcome is right.` : "";
    const unverified = proof?.unverified ? ` ${plural(proof.unverified, "write")} could not be verified, because the keys may have expired or been evicted, or the proof stopped before it could read them.` : "";
    const isWriting = this.isOn && !proof?.waits_for && !proof?.denied;
    const offNote = proof?.waits_for === "data" ? "Unless you turn it on, the proof runs only while the cluster has no other keys. " : "";
    say(this.note, offNote + (isWriting ? pace + refused + doubt : `While it runs, the proof writes test keys to every shard and measures write gaps. ${KEYS_NOTE}`) + unverified);
    if (proof?.acked === undefined) return;
    for (const [key] of FIGURES) say(this.figures[key], count(proof[key]));
    for (const key of ["lost", "duplicated"]) {
      mark(this.figures[key], "data-bad", proof[key] > 0);
      mark(this.figures[key], "data-good", this.verdict.dataset.kind === "good");
    }
    const gap = proof.last_gap;
    say(this.gap, gap ? duration(gap.ms) : "none yet");
    say(this.gapNote, gap ? `shard ${gap.shard}, ${clock(gap.ended_at * 1000)}` : " ");
    mark(this.findings, "hidden", !proof.findings.length);
    if (this.findings.childElementCount !== proof.findings.length) this.findings.replaceChildren(...proof.findings.map((text) => h("li", {}, text)));
  }

  /** The verdict is green only while every shard has a primary, and has been read back since its last failure. */
  judge(proof, cluster) {
    const denied = this.isOn && (proof.waits_for === "login" ? "login" : proof.denied);
    mark(this.login, "hidden", !denied || !this.session.user);
    const wrong = proof.lost + proof.duplicated + proof.ghosts;
    const shards = (ids) => `${ids.length === 1 ? "shard" : "shards"} ${ids.slice(0, 3).join(", ")}${ids.length > 3 ? ` and ${ids.length - 3} more` : ""}`;
    const down = cluster.shards.filter((shard) => !shard.primary && shard.slots.length).map((shard) => shard.id);
    if (wrong) this.sayVerdict("bad", `Broken: ${plural(wrong, "write")} not as promised`);
    else if (!this.isOn) this.sayVerdict("off", OFF[proof.waits_for] ?? "Paused");
    else if (denied === "login") this.sayVerdict("wait", this.session.access.needs_login ? "Waiting for a login" : "Waiting for a login: create a user first");
    else if (denied) this.sayVerdict("wait", "Waiting for a user who may run scripts, and read and write azimuth-proof-*");
    else if (down.length && cluster.verdict === "working") this.sayVerdict("wait", "Waiting for the cluster");
    else if (down.length) this.sayVerdict("wait", `Not verified: ${shards(down)} cannot be read without a primary`);
    else if (proof.acked === undefined) this.sayVerdict("wait", "The first writes are on their way");
    else if (proof.trouble) this.sayVerdict("wait", `The client can't write: ${proof.trouble}`);
    else if (proof.unverified) this.sayVerdict("wait", `No loss found, but ${plural(proof.unverified, "write")} could not be verified`);
    else if (proof.checked && proof.unread_shards?.length) this.sayVerdict("wait", `Not verified yet: waiting to read ${shards(proof.unread_shards)} back`);
    else if (proof.checked) this.sayVerdict("good", "Every write that was read back is there, once");
    else this.sayVerdict("wait", "Writing; the first check comes in seconds");
  }

  sayVerdict(kind, text) {
    if (this.verdict.dataset.text === kind + text) return;
    this.verdict.dataset.text = kind + text;
    mark(this.verdict, "data-kind", kind);
    this.verdict.replaceChildren(glyph({ good: "up", bad: "down", wait: "catching-up", off: "paused" }[kind]), text);
  }
}
