// The cluster: zones are columns, shards are rows, nodes are cells.
import { bytes, count, duration, glyph, h, mark, plural, say, short, swap } from "./dom.js";
import { openMenu } from "./ask.js";

const ZONE_WORDS = {
  up: "Up", down: "Down", paused: "Paused", isolated: "Isolated", partly: "Not whole", "catching-up": "Catching up",
  starting: "Starting", stopping: "Stopping",
};
const ROLE_WORDS = {
  primary: "Primary", replica: "Replica", journal: "Log only", promoting: "Taking over", rebuilding: "Rebuilding",
  demoting: "Stepping down", booting: "Starting", joining: "Joining", following: "Catching up",
};
const nodeState = (node) => (node.state === "dead" || node.state === "paused" ? node.state : node.role ? "" : "silent");
const NODE_WORDS = { dead: "Down", paused: "Paused", silent: "No answer" };

export const slotCount = (ranges) => ranges.reduce((sum, range) => {
  const [first, last] = range.split("-").map(Number);
  return sum + (last ?? first) - first + 1;
}, 0);

export class ClusterMap {
  /** `act`: what the buttons do (actions.js). */
  constructor(act) {
    this.act = act;
    this.element = h("div", { class: "map", role: "table", "aria-label": "Zones, shards and nodes" });
    this.shape = "";
  }

  show(cluster) {
    this.cluster = cluster;
    const shape = JSON.stringify([
      cluster.zones.map((zone) => zone.id), cluster.shards.map((shard) => [shard.id, shard.nodes.map((node) => [node.id, node.az])]),
    ]);
    if (shape !== this.shape) { this.build(cluster); this.shape = shape; }
    for (const zone of cluster.zones) this.showZone(zone);
    for (const shard of cluster.shards) this.showShard(shard);
  }

  build(cluster) {
    const focused = document.activeElement?.dataset?.key;
    this.zones = new Map();
    this.shards = new Map();
    this.nodes = new Map();
    this.element.style.setProperty("--zones", cluster.zones.length);
    const head = h("div", { class: "zones", role: "row" }, h("div", { class: "corner", role: "columnheader" }, "Shard"),
      ...cluster.zones.map((zone, index) => this.buildZone(zone, index)));
    const rows = cluster.shards.map((shard) => h("div", { class: "shard", role: "row" }, this.buildShard(shard),
      ...cluster.zones.map((zone) => h("div", { class: "place", role: "cell", "data-az": zone.id },
        ...shard.nodes.filter((node) => node.az === zone.id).map((node) => this.buildNode(node))))));
    this.element.replaceChildren(head, ...rows);
    if (focused) this.element.querySelector(`[data-key="${CSS.escape(focused)}"]`)?.focus();
  }

  buildZone(zone, index) {
    const part = {
      state: h("span", { class: "word" }), sign: h("span", { class: "sign" }),
      main: h("button", { type: "button", "data-key": `zone-${zone.id}`, onclick: () => this.act.zoneMain(this.zoneNow(zone.id), part.main) }),
      more: h("button", {
        type: "button", class: "quiet icon", "aria-label": `More for ${zone.id}`, "aria-haspopup": "menu", "data-key": `more-${zone.id}`,
        onclick: () => openMenu(part.more, this.act.zoneItems(this.zoneNow(zone.id), part.main)),
      }, glyph("more")),
    };
    part.element = h("div", { class: "zone", role: "columnheader", "data-zone": zone.id, "data-color": index % 6 },
      h("div", { class: "name" }, h("strong", {}, zone.id), h("span", { class: "state" }, part.sign, part.state)),
      h("div", { class: "buttons" }, part.main, part.more));
    this.zones.set(zone.id, part);
    return part.element;
  }

  zoneNow(id) { return this.cluster.zones.find((zone) => zone.id === id); }
  shardNow(id) { return this.cluster.shards.find((shard) => shard.id === id); }

  showZone(zone) {
    const part = this.zones.get(zone.id);
    mark(part.element, "data-state", zone.state);
    for (const place of this.element.querySelectorAll(`.place[data-az="${CSS.escape(zone.id)}"]`)) mark(place, "data-state", zone.state);
    swap(part.sign, ["starting", "stopping"].includes(zone.state) ? "catching-up" : zone.state);
    say(part.state, zone.state === "partly" ? `${zone.serving} of ${zone.nodes} serve` : ZONE_WORDS[zone.state]);
    const [label, kind] = this.act.zoneVerb(zone);
    say(part.main, label);
    mark(part.main, "class", kind);
    mark(part.main, "aria-label", `${label} ${zone.id}`);
  }

  buildShard(shard) {
    const part = { slots: h("span", { class: "slots" }), bar: h("span", {}), note: h("span", { class: "note" }) };
    part.more = h("button", {
      type: "button", class: "quiet icon", "aria-label": `More for shard ${shard.id}`, "aria-haspopup": "menu", "data-key": `shard-${shard.id}`,
      onclick: () => openMenu(part.more, this.act.shardItems(this.shardNow(shard.id), this.cluster)),
    }, glyph("more"));
    this.shards.set(shard.id, part);
    return h("div", { class: "shard-head", role: "rowheader" },
      h("div", {}, h("strong", {}, shard.id), part.slots, h("span", { class: "share", "aria-hidden": "true" }, part.bar), part.note), part.more);
  }

  showShard(shard) {
    const part = this.shards.get(shard.id), slots = slotCount(shard.slots);
    say(part.slots, plural(slots, "slot"));
    part.bar.style.width = `${(100 * slots) / 16_384}%`;
    say(part.note, shard.primary || !slots || shard.nodes.some((node) => node.planned && this.cluster.verdict === "working") ? "" : "No primary: writes wait");
    for (const node of shard.nodes) this.showNode(node);
  }

  buildNode(node) {
    const part = { sign: h("span", { class: "sign" }) };
    for (const name of ["role", "ops", "lag", "memory"]) part[name] = h("span", { class: name });
    part.element = h("button", {
      type: "button", class: "node", "data-key": `node-${node.id}`, "data-node": node.id, "aria-haspopup": "menu",
      onclick: () => {
        const now = this.cluster.shards.flatMap((shard) => shard.nodes).find((each) => each.id === node.id);
        openMenu(part.element, this.act.nodeItems(now), details(now));
      },
    }, h("span", { class: "line" }, part.sign, part.role, h("code", {}, node.id)),
      h("span", { class: "figures" },
        h("span", {}, part.ops, h("small", {}, "ops/s")), h("span", {}, part.lag, h("small", {}, "lag")),
        h("span", {}, part.memory, h("small", {}, "memory"))));
    this.nodes.set(node.id, part);
    return part.element;
  }

  showNode(node) {
    const part = this.nodes.get(node.id), bad = !node.planned && nodeState(node);
    const role = bad ? NODE_WORDS[bad] : ZONE_WORDS[node.planned] ?? ROLE_WORDS[node.role] ?? node.role;
    mark(part.element, "data-role", bad ? null : node.role);
    mark(part.element, "data-state", bad || null);
    swap(part.sign, bad ? (bad === "paused" ? "paused" : "down") : ["primary", "replica", "journal"].includes(node.role) ? node.role : "catching-up");
    say(part.role, role);
    say(part.ops, bad ? "–" : short(node.ops));
    say(part.lag, bad || node.lag === null ? "–" : node.lag ? bytes(node.lag) : "0");
    say(part.memory, bad ? "–" : bytes(node.memory));
  }
}

function details(node) {
  const rows = [
    ["Address", node.address ?? "takes no clients"], ["Engine", node.engine], ["Up for", node.uptime_ms && duration(node.uptime_ms)],
    ["Term", node.term && count(node.term)], ["Log on disk", node.log_bytes && bytes(node.log_bytes)], ["Trouble", node.engine_trouble],
    ["Snapshot arriving", node.installing && `${Math.round(100 * node.installing)} %`],
  ].filter(([, value]) => value);
  return h("dl", { class: "details" }, ...rows.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}
