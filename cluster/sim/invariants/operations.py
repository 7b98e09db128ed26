"""The invariants of operators' commands. They are judged from the committed logs and the machines.

30. **Nothing in use is deleted**: a deleted node has left its shard's committed members, or its shard is
    removed. A removed shard has no slots and can get none, because the log of every owner has closed it.
31. **One identity**: a node starts only after a log has committed its id, and an id always names the same
    node. A log keeps its history id, and has the first owners of slots with which the cluster began.
32. **A command keeps the shard alive**: new voters are an odd number, have an engine, and survive a zone's
    loss. No change and no stop relies on dead members, and healthy voters do not leave while dead ones stay.
    Drains and restarts that run at once leave a majority between them.
33. **Only the requested change**: voters change only from the state for which a request was planned, and
    learners become voters only with the goal for which they joined. Only a leader that a change would remove
    reverts that change.
35. **Emptiness never replaces data**: a shard that has lost all its disks forms only once that loss is
    accepted, which needs the other shards.

shared_state.py has the rules for users and functions.
sim/operators/random_operators.py checks the exit codes, and that repeating a command finishes it.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.node import Node
from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind, Membership
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import GONE_VERSION, decode_nodes, number_of
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.member_requests import LeaderView, survives_a_zone
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.types import NodeId, ShardId

DEAD_TIMEOUTS: Final = 2  # election timeouts without a message, after which a leader must know of a death


class OperationCheck:
    def __init__(self, sim: SimCluster) -> None:
        self.unaccepted_losses: dict[ShardId, int] = {}  # with their times
        self.requests: list[tuple[NodeId, str, object]] = []  # that may be repeated, with receiver and method
        self._claimed: set[NodeId] = set()  # stopped by a drain or an upgrade, and not started since
        self._sim = sim
        self._identities = {node.id: _identity(node) for node in sim.topology.nodes}
        self._records = defaultdict[ShardId, SlotRecord](SlotRecord)
        self._memberships: dict[ShardId, Membership] = {}  # the last committed ones
        self._closed_at_offer: dict[ShardId, frozenset[ShardId]] = {}  # when its last incoming move began
        if sim.safety is not None:
            sim.safety.on_proposed.add(self._on_proposed)
            sim.safety.on_committed.add(self._on_committed)

    def record_of(self, shard: ShardId) -> SlotRecord:
        """Return the last slot record that `shard` has committed."""
        return self._sim.owners.log_of(shard).last.record

    def is_closed(self, shard: ShardId) -> bool:
        """Return whether the removal of `shard` has begun in any log."""
        return shard in self._sim.removed or any(
            shard in self.record_of(it).closed for it in self._sim.shards
        )

    # -- the steps of commands --

    def on_request(self, target: SimProcess, method: str, request: object, began_us: int) -> None:
        """Record and check a changing `request` of a command that began at `began_us`."""
        is_repeatable = method in ("ChangeMembers", "ChangeShards", "AcceptLoss")
        if is_repeatable and (target.id, method, request) not in self.requests:
            self.requests.append((target.id, method, request))
        if isinstance(request, admin_pb2.IntroduceRequest) and request.version == GONE_VERSION:
            self._sim.remove_shard(ShardId(request.shard))
            self._check_stays_empty(ShardId(request.shard))
        elif method == "AcceptLoss" and began_us >= self.unaccepted_losses.get(target.spec.shard, 1 << 62):
            del self.unaccepted_losses[target.spec.shard]
            for shard in self._sim.topology.shards:
                assert len(self._down_since((it.id for it in shard.nodes), began_us)) < len(shard.nodes), (
                    f"a loss is accepted while shard {shard.id} is down (35)"
                )

    async def handle(self, node: Node, handler: Callable[[Any], Awaitable[Any]], request: object) -> object:
        """Pass `request` to the `handler` of `node`, check what the node has done, and return its reply."""
        if isinstance(request, admin_pb2.ChangeMembersRequest) and self._sim.config.commands:
            before = LeaderView(node)
            reply = await handler(request)
            _check_member_request(node, before, request, reply)
            return reply
        closed = node.moves.record.closed
        reply = await handler(request)
        if isinstance(request, admin_pb2.MoveSlotsRequest):
            assert not (reply.accepted and request.to_shard in closed), (
                f"a move to the closed shard {request.to_shard} begins (30)"
            )
        return reply

    def _check_stays_empty(self, shard: ShardId) -> None:
        owners = self._sim.owners
        assert not owners.slot_count(shard), f"shard {shard} is removed with slots (30)"
        for other in self._sim.shards:
            is_open = shard not in self.record_of(other).closed and not owners.log_of(other).awaits_owners
            assert not (is_open and owners.slot_count(other)), (
                f"shard {shard} is removed, and {other} may still give it slots (30)"
            )

    def on_start(self, node: NodeSpec) -> None:
        self._claimed.discard(node.id)
        assert self._identities.get(node.id) == _identity(node), f"{node.id} starts, and no log has it (31)"

    def on_stop(self, machines: Sequence[Machine], began_us: int, *, needs_claim: bool = False) -> None:
        """Check that a command that began at `began_us` leaves a majority when it stops `machines`. Members
        that have failed since then count as running, because no command can exclude that. But a command that
        `needs_claim` must exclude the stops of other such commands."""
        stopping = {machine.id for machine in machines if machine.alive}
        excluded = {node for node in self._claimed if needs_claim and self._sim.machines[node].is_stopped}
        self._claimed = self._claimed | stopping if needs_claim else self._claimed - stopping
        for shard in self._sim.topology.shards:
            voters = {node.id for node in shard.nodes}
            if stopping & voters and not self.is_closed(shard.id):
                left = voters - stopping - excluded - self._down_since(voters, began_us)
                assert 2 * len(left) > len(voters), (
                    f"shard {shard.id} has no majority without {min(stopping)} (32)"
                )

    def on_delete(self, machine: Machine) -> None:
        assert machine not in self._sim.machines_in_order, f"{machine.id} is deleted, and is a member (30)"

    def _down_since(self, nodes: Iterable[NodeId], since_us: int) -> set[NodeId]:
        machines = (self._sim.machines[node] for node in nodes)
        return {it.id for it in machines if not it.alive and it.down_since_us < since_us}

    # -- the logs --

    def _on_proposed(self, shard: ShardId, entry: Entry) -> None:
        assert shard not in self.unaccepted_losses, f"shard {shard} has formed again without its data (35)"
        if entry.kind is EntryKind.MEMBERSHIP and self._sim.config.commands and shard in self._sim.shards:
            membership = decode_membership(entry.payload)
            if membership.outgoing:
                self._check_new_voters(shard, membership, entry.term)
                self._check_was_requested(shard, membership, entry.term)

    def _check_new_voters(self, shard: ShardId, joint: Membership, term: int) -> None:
        sim, old, new = self._sim, joint.outgoing, joint.voters
        what = f"shard {shard} gets the voters {', '.join(sorted(new))}"
        assert new <= sim.machines.keys(), f"{what}, of which one has never run (32)"
        specs = [sim.machines[node].spec for node in new]
        assert len(new) % 2 and not all(it.journal_only for it in specs), f"{what} (32)"
        assert survives_a_zone(specs), f"{what}, which need one zone (32)"
        dead = self._down_since(
            old, sim.world.now - DEAD_TIMEOUTS * sim.config.raft.election_timeout_max_ms * 1000
        )
        assert 2 * len(new - dead) > len(new), f"{what}, of which most are dead (32)"
        assert sim.safety is not None
        recent_us = sim.world.now - sim.config.raft.election_timeout_min_ms * 1000 // 2
        healthy = {node for node in old if sim.safety.has_answered_leader(node, term, recent_us)}
        engines = {node for node in old | new if not sim.machines[node].spec.journal_only}
        for kind in (old | new, engines):
            loses_healthy = len(kind & healthy - new) > len(kind & new - old)
            assert not (loses_healthy and kind & dead & new), f"{what}, and keeps a dead one (32)"

    def _check_was_requested(self, shard: ShardId, joint: Membership, term: int) -> None:
        old, new, last = joint.outgoing, joint.voters, self._memberships.get(shard)
        if last is not None and (last.voters, last.outgoing) == (old, new):
            assert self._sim.safety is not None
            leader = self._sim.safety.shards[shard].leaders[term]
            assert leader not in old, f"{leader} reverts a change that it could finish (33)"
        elif (goal := self._sim.goals.get(shard)) is not None:
            wanted = old.union(it.id for it in goal.comes).difference(it.id for it in goal.goes)
            assert new == wanted, f"shard {shard} changes its voters, although {goal.description} (33)"

    def _on_committed(self, shard: ShardId, entry: Entry) -> None:
        if entry.kind is EntryKind.MEMBERSHIP:
            self._memberships[shard] = decode_membership(entry.payload)
            self._record_identities(self._memberships[shard].details)
        elif entry.kind is EntryKind.SLOTS:
            self._check_slot_record(shard, decode_record(entry.payload))
            for closed in self.record_of(shard).closed & self._sim.removed:
                self._check_stays_empty(closed)

    def _check_slot_record(self, shard: ShardId, record: SlotRecord) -> None:
        before, self._records[shard] = self._records[shard], record
        owners = {(it.id, slots) for it in self._sim.first_topology.shards for slots in it.slots}
        assert not record.first_owners or {*record.first_owners} == owners, (
            f"shard {shard} takes the first owners of slots from another cluster.toml (31)"
        )
        if record.incoming is not None and before.incoming is None:
            self._closed_at_offer[shard] = record.closed
        if record.reservation is not None:
            self._record_identities(record.reservation.members)
            is_new = record.reservation.shard not in before.reserved_ids
            assert is_new or before.reservation, f"shard {record.reservation.shard} is reserved twice (31)"
        if shard in record.closed - before.closed and not before.awaited:
            assert not self._sim.owners.slot_count(shard), f"shard {shard} is closed with slots (30)"
        for change in record.ownership.news(before.ownership):
            if (
                change.first in record.leftovers - before.leftovers and before.incoming is None
            ):  # it gives them
                to, is_lost = change.since.shard, self._sim.owners.log_of(change.since.shard).lost is not None
                assert to not in before.closed, f"shard {shard} gives slots to {to}, which it has closed (30)"
                assert is_lost or before.closed <= self._closed_at_offer[to], (
                    f"shard {to} gets slots that it could pass on to a closed shard (30)"
                )

    def _record_identities(self, members: bytes) -> None:
        for node in decode_nodes(members).nodes:
            known = self._identities.setdefault(node.id, _identity(node))
            assert known == _identity(node), f"two nodes have the id {node.id} (31)"


def _check_member_request(
    node: Node,
    before: LeaderView,
    request: admin_pb2.ChangeMembersRequest,
    reply: admin_pb2.ChangeMembersReply,
) -> None:
    """Check the step that `node` has taken for `request`, which it received in the state `before`."""
    goes, expected = [*map(NodeId, request.goes)], frozenset(map(NodeId, request.expected_voters))
    change = Change(decode_nodes(request.comes).nodes, goes, expected, request.allow_unsafe_placement)
    is_granted = reply.accepted and not reply.reason
    assert not (is_granted and before.reuses_id(change)), "two nodes get the same id (31)"
    if node.raft.membership != before.membership:
        broken = before.broken_rules(change)
        assert not broken, f"shard {node.shard.id} acts on a request that {broken[0]}"
    for gone in goes if is_granted and not reply.waits_for else ():
        assert number_of(gone) <= before.members.numbers_used, f"{gone} is removed, and can still join (31)"


def _identity(node: NodeSpec) -> tuple[object, ...]:
    return node.az, node.port, node.journal_only
