// What the buttons do: the commands of the command line.
import { at, post } from "./api.js";
import { ask, busy, toast } from "./ask.js";
import { plural } from "./dom.js";
import { slotCount } from "./map.js";

const VERBS = { down: ["Start", "solid", "start"], paused: ["Resume", "solid", "resume"], isolated: ["Heal", "solid", "heal"] };

export class Actions {
  constructor(name) { this.name = name; this.cluster = null; }

  /** What the one button of a zone says, how it looks, and what it does. */
  zoneVerb(zone) { return VERBS[zone.state] ?? ["Kill", "danger", "kill"]; }

  async zoneMain(zone, button) { await this.strike(this.zoneVerb(zone)[2], zone, button); }

  zoneItems(zone, button) {
    const strike = (what) => () => this.strike(what, zone, button);
    const lives = !["down", "paused"].includes(zone.state);
    return [
      lives && { label: "Kill", hint: "SIGKILL to all its processes", run: strike("kill"), danger: true },
      lives && { label: "Pause", hint: "SIGSTOP: connections stay open, but get no answer", run: strike("pause") },
      lives && zone.state !== "isolated" && { label: "Isolate", hint: "cut its links to the other zones", run: strike("isolate") },
      lives && { label: "Drain", hint: "for maintenance, without an error for clients", run: () => this.work("drain", { az: zone.id }) },
      zone.state === "isolated" && { label: "Heal", hint: "mend its links", run: strike("heal") },
      zone.state === "paused" && { label: "Resume", run: strike("resume") },
      zone.state === "paused" && { label: "Kill", run: strike("kill"), danger: true },
      zone.state !== "up" && zone.state !== "paused" && { label: "Start what is down", run: strike("start") },
      zone.state === "down" && { label: "Undrain", hint: "start it, and give it its share of the primaries", run: () => this.work("undrain", { az: zone.id }) },
    ].filter(Boolean);
  }

  async strike(what, zone, button) {
    if (!(await this.confirmLoss(what, zone.id, (node) => node.az === zone.id))) return;
    await busy(button, () => post(at(this.name, "fault"), { what, az: zone.id }));
  }

  /** Ask for confirmation if the fault `what` leaves a shard without a majority. `isHit` selects the nodes of the zone or node `name`. */
  async confirmLoss(what, name, isHit) {
    if (!["kill", "pause", "isolate"].includes(what)) return true;
    const stopped = this.cluster.shards.filter((shard) => {
      const serving = shard.nodes.filter((node) => !isHit(node) && ["primary", "replica", "journal"].includes(node.role));
      return shard.nodes.some(isHit) && 2 * serving.length <= shard.nodes.length;
    });
    if (!stopped.length) return true;
    const verb = what[0].toUpperCase() + what.slice(1);
    return ask({
      title: `${verb} ${name}?`, yes: verb, danger: true,
      text: `${plural(stopped.length, "shard")} would have no majority left. Writes there wait until enough nodes are back. What was acknowledged stays.`,
    });
  }

  async work(work, body = {}) {
    try { await post(at(this.name, "work"), { work, ...body }); } catch (error) { toast(error.message, true); }
  }

  nodeItems(node) {
    const strike = (what) => async () => {
      if (!(await this.confirmLoss(what, node.id, (other) => other.id === node.id))) return;
      await post(at(this.name, "fault"), { what, node: node.id }).catch((error) => toast(error.message, true));
    };
    if (node.state === "dead") return [{ label: "Start", run: strike("start") }];
    if (node.state === "paused") return [{ label: "Resume", run: strike("resume") }, { label: "Kill", run: strike("kill"), danger: true }];
    const shard = this.cluster.shards.find((each) => each.nodes.some((other) => other.id === node.id));
    return [
      node.role === "replica" && { label: "Make it the primary", hint: "without an error for clients", run: () => this.work("failover", { shard: shard.id, to: node.id }) },
      { label: "Pause", run: strike("pause") },
      { label: "Kill", run: strike("kill"), danger: true },
    ].filter(Boolean);
  }

  shardItems(shard, cluster) {
    const replicas = shard.nodes.filter((node) => node.address).length - 1;
    const others = cluster.shards.filter((each) => each.id !== shard.id);
    const change = (to) => () => this.work("replicas", { shard: shard.id, count: to });
    return [
      { label: "Fail over", hint: "another node becomes the primary", run: () => this.work("failover", { shard: shard.id }), off: !replicas },
      null,
      { label: "Add a replica", hint: `now ${replicas}`, run: change(replicas + 1), off: replicas >= 5 },
      { label: "Remove a replica", run: change(replicas - 1), off: replicas < 1 },
      null,
      { label: "Move slots …", run: () => this.moveSlots(shard, others), off: !others.length || !slotCount(shard.slots) },
      { label: "Give away all slots", hint: "to the other shards, so that this one can go", run: () => this.work("balance", { without: [shard.id] }), off: !others.length || !slotCount(shard.slots) },
    ];
  }

  moveSlots(shard, others) {
    const [first, last] = shard.slots[0].split("-").map(Number);
    return ask({
      title: `Move slots of shard ${shard.id}`, yes: "Move",
      text: "Clients go on working. They wait for some milliseconds while a slot moves.",
      fields: [
        { name: "first", label: "From slot", type: "number", min: 0, max: 16_383, value: first, required: true },
        { name: "last", label: "To slot", type: "number", min: 0, max: 16_383, value: Math.min(first + 999, last ?? first), required: true },
        { name: "to", label: "To shard", options: others.map((each) => [each.id, each.id]) },
      ],
      send: ({ first: from, last: until, to }) => {
        if (Number(from) > Number(until)) throw new Error("The first slot is above the last one.");
        return post(at(this.name, "work"), { work: "move", first: Number(from), last: Number(until), to });
      },
    });
  }

  clusterItems() {
    const shards = this.cluster?.shards.length ?? 0;
    return [
      { label: "Add a shard", hint: `now ${shards}; slots are rebalanced`, run: () => this.work("shards", { count: shards + 1 }), off: !shards || this.cluster.plain },
      { label: "Remove the last shard", hint: "its slots move to the others first", run: () => this.removeShard(shards), off: shards < 2 },
      { label: "Spread slots evenly", run: () => this.work("balance"), off: shards < 2 },
      null,
      { label: "Start what is down", run: () => this.work("start") },
      { label: "Stop the cluster", hint: "and keep its data", run: () => this.stop() },
      { label: "Delete the cluster …", run: () => this.remove(), danger: true },
    ];
  }

  async removeShard(shards) {
    if (await ask({ title: "Remove the last shard?", text: "Its slots move to the other shards while clients work. Then its nodes are deleted.", yes: "Remove", danger: true })) {
      await this.work("shards", { count: shards - 1 });
    }
  }

  async stop() {
    if (await ask({ title: `Stop ${this.name}?`, text: "All nodes end, and no client can connect. The data stay.", yes: "Stop", danger: true })) await this.work("stop");
  }

  remove() {
    return ask({
      title: `Delete ${this.name}?`, yes: "Delete", danger: true,
      text: "All nodes end and all data go. Snapshots stay.",
      fields: [{ name: "name", label: `Type ${this.name} to confirm`, required: true }],
      send: ({ name }) => {
        if (name !== this.name) throw new Error("That is another name.");
        return post(at(this.name, "work"), { work: "delete" });
      },
    });
  }
}
