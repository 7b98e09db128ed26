"""Chooses the command lines of random operators. Many repeat, undo or collide with a recent command."""

import random
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.shard.routing.slots import parse_slot_range, ranges_of
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.key_slots import tag_slot
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

# Each seed draws from one or two of these groups, so that related commands meet often.
GROUPS: Final = {
    "slots": ("slots move",) * 6 + ("slots rebalance", "slots cancel", "failover"),
    "shards": ("shard remove", "shard remove", "slots move", "slots move", "slots move", "shard add"),
    "members": ("node replace", "replica add", "replica remove") * 2 + ("node sync",),
    "restarts": ("az drain", "az drain", "az undrain", "upgrade", "failover"),
    "shared state": ("user create", "function load") * 2
    + ("user delete", "function delete", "shard accept-loss", "node replace", "slots move"),
}
COMMANDS: Final = tuple(sorted({name for group in GROUPS.values() for name in group}))
KINDS: Final = (*COMMANDS, "repeat", "undo")
SHARDS_MAX: Final = 4
_OPPOSITES: Final = {
    "add": "remove",
    "remove": "add",
    "drain": "undrain",
    "create": "delete",
    "load": "delete",
}


def name_of(line: str) -> str:
    """Return the name of the command in `line`, such as "shard add"."""
    return next(name for name in COMMANDS if line.startswith(name))


class Choices:
    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._lines: list[str] = []
        self._sources: dict[str, ShardId] = {}  # of the last move of each range of slots
        self._shard = sim.shards[-1]  # the last one that was chosen

    def choose(self, kind: str, rng: random.Random) -> list[str]:
        """Return a command line of `kind`, after any that prepare it."""
        if kind in COMMANDS:
            lines = self._choose_new(kind, rng)
        elif self._lines:
            recent = rng.choice([self._lines[-1], *self._lines[-2:]])
            lines = [recent if kind == "repeat" else self.undo(recent, rng)]
        else:
            return []
        for words in (line.split() for line in lines if line.startswith("slots move")):
            self._sources[words[2]] = self._sim.owner(Slot(int(words[2].partition("-")[0])))
        self._lines += lines
        return [line for line in lines if line != "shard add" or len(self._sim.shards) < SHARDS_MAX]

    def choose_rival(self, line: str, rng: random.Random) -> list[str]:
        """Return a command line that concerns the same shard or slots as `line`, after any that prepare
        it."""
        sim = self._sim
        match line.split():
            case ["node", "replace", name, *_] | ["replica", _, name, *_] if name[:4] in sim.shards:
                shard, verb = ShardId(name[:4]), rng.choice(("add", "remove", "remove"))
                rivals = [f"replica {verb} {shard} --az {az}" for az in rng.sample(sim.config.azs, 1)]
                rivals += [
                    f"replica add {shard}",
                    f"replica remove {shard}",
                    f"node replace {rng.choice(sim.members_of(shard)).id}",
                ]
            case ["shard", "remove", name]:
                if len(sim.shards) < SHARDS_MAX and rng.random() < 0.7:
                    used = max(int(it[:4]) for it in (*sim.shards, *sim.removed))
                    return ["shard add", f"slots move {self._choose_slots(rng)} --to {used + 1:04}"]
                rivals = [f"slots move {self._choose_slots(rng)} --to {it}" for it in (name, *sim.shards[1:])]
            case ["slots", "move", slots, *_]:
                rivals = [f"shard remove {it}" for it in sim.shards[1:] if not sim.owners.slot_count(it)] * 4
                rivals += [f"slots move {slots} --to {rng.choice(sim.shards)}", "slots cancel"]
            case ["az", "drain", name]:
                rivals = [f"az drain {az}" for az in sim.config.azs if az != name] + ["upgrade"]
            case ["upgrade"]:
                rivals = [line, line, f"az drain {rng.choice(sim.config.azs)}"]
            case ["user", *_]:
                rivals = [f"user create name{rng.randrange(10)}"]
            case ["function", verb, _]:
                rivals = [f"function {verb} name{rng.randrange(5)}"]
            case _:
                rivals = [line]
        return [rng.choice([*rivals * 3, line.removesuffix(" --undo"), self.undo(line, rng)])]

    def _choose_shard(self, rng: random.Random, among: Sequence[ShardId]) -> ShardId:
        if self._shard not in among or rng.random() < 0.3:
            self._shard = rng.choice([*among, among[-1]]) if among else self._sim.shards[0]
        return self._shard

    def _choose_new(self, kind: str, rng: random.Random) -> list[str]:
        sim = self._sim
        match kind.split():
            case ["slots", _] | ["shard", "remove"] if len(sim.shards) == 1:
                return ["shard add"]
            case ["shard", "add"] if not all(map(sim.owners.slot_count, sim.shards)) and rng.random() < 0.7:
                return self._choose_new("shard remove", rng)  # further nodes would only cost CPU time
            case ["slots", "move"]:
                slots = self._choose_slots(rng)
                owner = sim.owner(Slot(int(slots.partition("-")[0])))
                return [
                    f"{kind} {slots} --to {self._choose_shard(rng, [it for it in sim.shards if it != owner])}"
                ]
            case ["shard", "remove"]:
                empty = [it for it in sim.shards[1:] if not sim.owners.slot_count(it)]
                added = [it for it in sim.shards if it not in sim.tags]
                if not empty and sim.shards[-1] in sim.tags and rng.random() < 0.2:
                    return ["shard add"]  # that is much cheaper than emptying a shard
                shard = self._choose_shard(rng, [*empty, *added] or sim.shards[1:])
                if rng.random() < 0.4:  # the oldest shard may be the first owner of slots
                    shard = sim.shards[1]
                ranges = ranges_of(it for it in map(Slot, range(SLOT_COUNT)) if sim.owner(it) == shard)
                lines = []
                if (
                    not ranges and rng.random() < 0.5
                ):  # it gets slots first, so that the removal follows a move
                    ranges = [parse_slot_range(self._choose_slots(rng))]
                    lines = [f"slots move {ranges[0]} --to {shard}"]
                if 0 < len(ranges) <= 2:
                    return [
                        *lines,
                        *(f"slots move {it} --to {sim.shards[0]}" for it in ranges),
                        f"{kind} {shard}",
                    ]
                empties = bool(ranges) and rng.random() < 0.7
                return [*[f"slots rebalance --without {shard}"] * empties, f"{kind} {shard}"]
            case ["node", "replace"]:
                members = sim.members_of(self._choose_shard(rng, sim.shards))
                return [f"{kind} {rng.choice([*members, *(it for it in members if not it.alive)]).id}"]
            case ["replica", _]:
                return [
                    f"{kind} {self._choose_shard(rng, sim.shards)}"
                    + rng.choice(("", f" --az {rng.choice(sim.config.azs)}"))
                ]
            case ["failover"] | ["shard", "accept-loss"]:
                return [f"{kind} {self._choose_shard(rng, sim.shards)}"]
            case ["az", "drain"] if rng.random() < 0.7:  # it would be refused while another zone is drained
                drained = sorted({it.az for it in sim.machines_in_order if it.is_stopped})
                return [*(f"az undrain {az}" for az in drained), f"{kind} {rng.choice(sim.config.azs)}"]
            case ["az", _]:
                return [f"{kind} {rng.choice(sim.config.azs)}"]
            case ["user" | "function", _]:
                return [f"{kind} name{rng.randrange(5)}"]
        return [kind]

    def _choose_slots(self, rng: random.Random) -> str:
        """Return a range that has moved before, or one around a slot with keys."""
        if self._sources and rng.random() < 0.5:
            return rng.choice(list(self._sources))
        busy = [tag_slot(self._sim, shard) for shard in self._sim.tags]
        slot, width = (
            rng.choice(rng.choice((busy, self._sim.owners.resting.slots[::10] or busy))),
            rng.choice((0, 0, 2, 400)),
        )
        return f"{max(0, slot - width)}-{min(SLOT_COUNT - 1, slot + width)}"

    def undo(self, line: str, rng: random.Random) -> str:
        """Return a command line that cancels or reverts `line`."""
        match line.removesuffix(" --undo").split():
            case ["slots", "move", slots, *_] if slots in self._sources:
                return f"slots move {slots} --to {self._sources[slots]}"
            case ["shard", "add"]:
                return f"shard remove {self._sim.shards[-1]}"
            case ["shard", "remove", shard]:
                return f"slots move {self._choose_slots(rng)} --to {shard}"
            case [("node" | "replica") as group, verb, what, *_] if group == "node" or rng.random() < 0.5:
                return f"{group} {verb} {what} --undo"
            case [group, verb, what, *_] if verb in _OPPOSITES:
                return f"{group} {_OPPOSITES[verb]} {what}"
        return line
