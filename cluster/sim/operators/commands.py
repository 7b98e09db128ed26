"""The command lines that simulated operators can run: the real operation of each, and its goal.

An operation sees only its `Platform`. The goal and the precondition are for the checker, and read the true
state. A command may exit with code 0 only if its goal has held at some time while it ran.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

from azimuth import __version__
from azimuth.cluster.access.operations import change_access
from azimuth.cluster.az.topology import REPLICAS_MAX, SlotRange, voters_needed
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations import drain, replace_node, replicas, shards
from azimuth.cluster.operations.accept_loss import accept_loss
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.operations.topology_refresh import sync_topology
from azimuth.cluster.operations.upgrade import Upgraded, upgrade_nodes
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.invariants.shared_state import SharedStateCheck
from azimuth.cluster.sim.invariants.slot_log import slot_mask
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform
from azimuth.cluster.sim.operators.runner import Operation, Operators, ignore
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.slot_moves.operations.cancel_moves import cancel_moves
from azimuth.cluster.slot_moves.operations.move_slots import move_slots, rebalance_slots
from azimuth.cluster.types import NodeId, ShardId

REPLY_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Command:
    run: Operation
    is_reached: Callable[[], bool]  # polled at each commit and step, so it may keep state
    is_possible: bool = True  # it must succeed in a healthy cluster without other operations


def run_move(slots: Sequence[SlotRange], to: ShardId, pause_ms: int, platform: SimPlatform) -> None:
    move_slots(platform, platform.admin(), slots, to, pause_ms, ignore)


def run_upgrade(platform: SimPlatform, on_progress: Callable[[str], None] = ignore) -> None:
    """Install the newer engine, and restart the nodes that lack it."""
    files = platform.files
    save = None if files.engine_version else partial(setattr, files, "engine_version", NEWER_VERSION)
    upgrade_nodes(
        platform, Upgraded(__version__, NEWER_VERSION), on_progress, all_nodes=False, save_engine=save
    )


def can_place(engines: Counter[str]) -> bool:
    """Return whether a shard may have these numbers of `engines` in the zones, and survives a zone's loss."""
    return 0 < engines.total() <= REPLICAS_MAX + 1 and 2 * max(engines.values()) < voters_needed(
        engines.total()
    )


class Commands:
    """A parser of command lines, such as "shard remove 0002", that are about to run in one directory."""

    def __init__(self, operators: Operators, directory: Directory, shared: SharedStateCheck) -> None:
        self._shared = shared
        self._sim, self._check, self._directory = operators.sim, operators.check, directory

    def parse(self, line: str) -> Command:
        match line.split():
            case ["slots", "move", slots, "--to", to]:
                return self._move(parse_slot_range(slots), ShardId(to))
            case ["slots", "rebalance", *without]:
                return self._rebalance([ShardId(it) for it in without[1::2]])
            case ["slots", "cancel"]:
                return self._cancel_moves()
            case ["shard", "add", *option]:
                return self._add_shard(ShardId(option[1]) if option else None)
            case ["shard", "remove", shard]:
                return self._remove_shard(ShardId(shard))
            case ["shard", "accept-loss", shard]:
                return self._accept_loss(ShardId(shard))
            case ["node", "replace", node, *undo]:
                return self._replace(NodeId(node), is_undo=bool(undo))
            case ["replica", verb, shard, *options]:
                return self._change_replicas(ShardId(shard), 1 if verb == "add" else -1, options)
            case ["failover", shard]:
                return self._fail_over(ShardId(shard))
            case ["az", verb, az, *force]:
                return self._drain(az, is_undo=verb == "undrain", force=bool(force))
            case ["upgrade"]:
                return self._upgrade()
            case ["node", "sync"]:
                return Command(sync_topology, lambda: True)
            case ["user", verb, name]:
                return self._change_user(verb, name)
            case ["function", verb, name, *shards]:
                return self._change_function(verb, name.encode(), [*map(ShardId, shards)] or self._sim.shards)
        raise AssertionError(f"the simulator cannot run `azimuth {line}`")

    def _is_added(self, shard: ShardId) -> bool:
        record = self._check.record_of(self._sim.shards[0])
        is_reserved = record.reservation is not None and record.reservation.shard == shard
        return shard in self._sim.shards and not is_reserved and shard not in record.closed

    def _voters(self) -> list[Machine]:
        return [self._sim.machines[it.id] for it in self._sim.topology.nodes if self._is_added(it.shard)]

    def _replicas(self, shard: ShardId) -> int:
        return sum(it.shard == shard and not it.journal_only for it in self._sim.topology.nodes) - 1

    def _all_have_replicas(self) -> bool:
        return all(map(self._replicas, self._sim.shards))

    def _for_each(self, machines: list[Machine], holds: Callable[[Machine], bool]) -> Callable[[], bool]:
        """Return the goal that `holds` for each of `machines`, unless it has been removed."""
        return lambda: all(holds(it) or it.id in self._sim.removed for it in machines)

    def _upgrade(self) -> Command:
        """Return the upgrade of the voters, and of the running nodes that `shard add` has reserved."""
        closed = self._check.is_closed
        reserved = [it for it in self._sim.machines_in_order if not self._is_added(it.shard)]
        nodes = [it for it in (*self._voters(), *reserved) if not it.spec.journal_only]
        is_reached = self._for_each(nodes, lambda it: it.engine_version == NEWER_VERSION or closed(it.shard))
        return Command(run_upgrade, is_reached, self._all_have_replicas())

    def _move(self, slots: SlotRange, to: ShardId) -> Command:
        missing = slot_mask([slots])

        def has_each_arrived() -> bool:
            nonlocal missing
            missing &= ~self._sim.owners.slots_of(to)
            return not missing

        return Command(partial(run_move, [slots], to, 0), has_each_arrived, self._is_added(to))

    def _rebalance(self, without: list[ShardId]) -> Command:
        sim = self._sim
        receivers = [it for it in sim.shards if it not in without and self._is_added(it)]

        def is_balanced() -> bool:
            counts = [sim.owners.slot_count(it) for it in receivers if self._is_added(it)] or [0]
            return max(counts) - min(counts) <= 1 and not any(map(sim.owners.slot_count, without))

        is_possible = bool(receivers) and {*without} <= {*sim.shards}
        return Command(lambda it: rebalance_slots(it, without), is_balanced, is_possible)

    def _cancel_moves(self) -> Command:
        nodes = [(it, it.node) for it in self._voters() if isinstance(it.node, AzimuthNode)]
        running = [(machine, node, export) for machine, node in nodes if (export := node.inner.moves.export)]

        def is_none_copying() -> bool:
            return all(
                machine.node is not node
                or self._sim.primary_of(machine.shard) is not machine
                or export.trouble
                or not (export.left and export.can_stop)
                for machine, node, export in running
            )

        return Command(cancel_moves, is_none_copying)

    def _add_shard(self, wanted: ShardId | None) -> Command:
        before = {*filter(self._is_added, self._sim.shards)} - {*self._directory.notes.get(shards.ADD, ())}

        def is_reached() -> bool:
            return any(map(self._is_added, [wanted] if wanted else {*self._sim.shards} - before))

        is_possible = wanted is None or not self._check.is_closed(wanted)
        return Command(lambda it: shards.add_shard(it, ignore, shard_id=wanted), is_reached, is_possible)

    def _remove_shard(self, shard: ShardId) -> Command:
        sim = self._sim
        is_possible = shard in (*sim.shards[1:], *sim.removed) and not sim.owners.slot_count(shard)
        return Command(
            lambda it: shards.remove_shard(it, shard, ignore), lambda: shard in sim.removed, is_possible
        )

    def _accept_loss(self, shard: ShardId) -> Command:
        def has_new_log() -> bool:
            log = self._sim.owners.log_of(shard)
            return log.lost is not None and not log.awaits_owners

        is_lost = shard in self._check.unaccepted_losses
        return Command(lambda it: accept_loss(it, shard, ignore), has_new_log, is_lost)

    def _replace(self, node: NodeId, *, is_undo: bool) -> Command:
        sim = self._sim

        def stays() -> bool:
            return sim.topology.find(node) is not None and all(
                it.replaced != node for it in sim.goals.values()
            )

        if is_undo:
            return Command(lambda it: replace_node.undo_replacement(it, node, ignore), stays, False)
        return Command(
            lambda it: replace_node.replace_node(it, node, ignore), lambda: node in sim.removed, stays()
        )

    def _change_replicas(self, shard: ShardId, by: Literal[1, -1], options: list[str]) -> Command:
        def is_cancelled() -> bool:
            return (goal := self._sim.goals.get(shard)) is None or goal.replicas_added != by

        if "--undo" in options:
            return Command(lambda it: replicas.undo_each(it, [shard], by, ignore), is_cancelled, False)
        # A repeated command counts from the number that its first attempt has seen.
        noted = self._directory.notes.get(f"replica {'add' if by > 0 else 'remove'} {shard}", {})
        counts = {noted[shard]} if noted else set()
        az = options[1] if options else None

        def has_changed() -> bool:
            if not noted:
                counts.add(self._replicas(shard))
            return self._replicas(shard) - by in counts

        engines = Counter[str](dict.fromkeys(self._sim.config.azs, 0))
        engines.update(it.az for it in self._voters() if it.shard == shard and not it.spec.journal_only)
        engines[engines.most_common()[0 if by < 0 else -1][0]] += by
        is_possible = not az and self._is_added(shard) and can_place(engines)
        return Command(
            lambda it: [*replicas.change_each(it, [shard], by, az, ignore, None)], has_changed, is_possible
        )

    def _fail_over(self, shard: ShardId) -> Command:
        primaries = set[Machine]()

        def has_changed() -> bool:
            primaries.update(it for it in self._sim.members_of(shard) if it.node and it.node.leads)
            return len(primaries) > 1

        return Command(
            lambda it: fail_over(it, it.admin(), shard, ignore), has_changed, self._replicas(shard) > 0
        )

    def _drain(self, az: str, *, is_undo: bool, force: bool) -> Command:
        zone, began_us = [it for it in self._voters() if it.az == az], self._sim.world.now
        if is_undo:
            is_reached = self._for_each(zone, lambda it: it.alive or it.down_since_us >= began_us)
            return Command(lambda it: drain.undrain(it, az, ignore, reconnect_s=0, force=force), is_reached)
        elsewhere = {it.shard for it in self._voters() if it.az != az and not it.spec.journal_only}
        left = {it.shard for it in zone}

        def has_each_kept_its_majority() -> bool:
            for shard in sorted(left):
                voters = [it for it in self._voters() if it.shard == shard]
                has_stopped = all(not it.alive or it.down_since_us >= began_us for it in voters if it in zone)
                if has_stopped and 2 * sum(it.alive for it in voters) >= len(voters):
                    left.remove(shard)
            return not left

        return Command(
            lambda it: drain.drain(it, az, ignore),
            has_each_kept_its_majority,
            elsewhere == {*self._sim.shards},
        )

    def _change_user(self, verb: str, name: str) -> Command:
        def is_reached() -> bool:
            users = self._shared.users
            return (name in users[max(users)].users) == (verb == "create")

        fields = {
            "name": name,
            **({"rules": "on ~* +@read", "passwords": ["0" * 64]} if verb == "create" else {}),
        }
        return Command(lambda it: change_access(it, f"user {verb}", fields), is_reached, not is_reached())

    def _change_function(self, verb: str, name: bytes, shards: Sequence[ShardId]) -> Command:
        """Return a client's FUNCTION command to one of `shards`. The end of the run checks its result."""
        sim, code = self._sim, b"#!lua name=%b\nredis.register_function('%b', function() end)" % (name, name)
        words = [b"LOAD", b"REPLACE", code] if verb == "load" else [b"DELETE", name]

        def send(platform: SimPlatform) -> None:
            primary, replies = sim.primary_of(platform.process.rng.choice(shards)), list[object]()
            if primary is None or (process := primary.process) is None:
                raise AzimuthError("the shard has no primary")
            process.guarded(
                lambda: DirectConnection(process, replies.extend).send(pack([b"FUNCTION", *words]))
            )
            platform.clock.waiter(REPLY_S, poll_s=0.005).until(lambda: replies, "the reply")
            if isinstance(replies[0], Exception):
                raise AzimuthError(str(replies[0]))

        return Command(send, lambda: True, verb == "load")
