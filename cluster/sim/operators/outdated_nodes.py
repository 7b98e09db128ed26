"""Keeps nodes from learning what an operator does during one planned command and those that prepare it.

Faults at random times rarely last from the first step of a command to its last. These do:

- A follower misses the log, and still gets the operator's requests.
- A follower gets the log, but neither requests nor gossip about members and slots. Then it becomes the
  leader, and receives the earlier requests.
- A follower restarts, and so forgets whatever it has not stored.
- The source of a move is cut off before it reports the end, and the operator goes on to the next command.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.kernel.phases import ReachedPhase
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.operators.collisions import FAILURE_US, end_after
from azimuth.cluster.sim.operators.stale_requests import StaleRequests
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.slot_moves.messages import SlotUpdate
from azimuth.cluster.types import NodeId

DURATION_US_MAX: Final = 4_000_000
DOWNTIME_US_MAX: Final = 400_000
TRANSFER_US: Final = 100_000


class OutdatedNodes:
    def __init__(self, sim: SimCluster, requests: StaleRequests, kill_moves: Callable[[], None]) -> None:
        self._sim, self._requests = sim, requests
        self._rng = random.Random(f"outdated nodes {sim.config.seed}")
        self._chance = sim.config.outdated_node_percent / 100
        self._kill_moves = kill_moves
        sim.phases.on_reached.add(self._on_reached)

    def begin(self, lines: Sequence[str]) -> Undo:
        """Draw and inject a fault for the command `lines`. Returns the function to call at their end."""
        sim, rng = self._sim, self._rng
        if sim.faults_are_permanent:
            return nothing
        changes_shards = any(line.startswith("shard") for line in lines)  # the first shard records that
        members = sim.members_of(sim.shards[0] if changes_shards else rng.choice(sim.shards))
        followers = [it for it in members if it.node is not None and not it.node.leads]
        if not followers or len(followers) != len(members) - 1 or rng.random() >= self._chance:
            return nothing
        inject = rng.choice(
            [self._withhold_log, self._withhold_gossip, *[self._restart] * (0 if changes_shards else 2)]
        )
        follower = rng.choice([it for it in followers if not it.spec.journal_only] or followers)
        return end_after(sim, DURATION_US_MAX, inject(follower))

    def _withhold_log(self, follower: Machine) -> Undo:
        self._sim.trace.fault(f"isolate {follower.id}")
        return self._sim.faults.isolate([follower])

    def _restart(self, follower: Machine) -> Undo:
        self._sim.trace.fault(f"kill {follower.id}")
        restart = self._sim.faults.kill([follower], lose_unsynced=False)
        end_after(self._sim, self._rng.randrange(DOWNTIME_US_MAX), restart)
        return nothing

    def _withhold_gossip(self, follower: Machine) -> Undo:
        sim = self._sim
        assert isinstance(follower.node, AzimuthNode)

        def on_messages(receive: Callable[..., None], sender: NodeId, messages: Sequence[object]) -> None:
            if sim.gets_only_log(follower.id):
                messages = [it for it in messages if not isinstance(it, MembersRecord | SlotUpdate)]
            receive(sender, messages)

        def promote() -> None:
            if (leader := sim.leader_of(follower.shard)) and leader.process and leader.node:
                leader.process.guarded(partial(leader.node.transfer, follower.id))
            sim.world.after(TRANSFER_US, end)

        def end() -> None:
            self._requests.repeat_all(follower)
            sim.log_only_nodes.discard(follower.id)

        sim.trace.fault(f"{follower.id} gets only its log")
        sim.log_only_nodes.add(follower.id)
        intercept(follower.node.inner, "on_peer_messages", on_messages)
        return promote

    def _on_reached(self, phase: ReachedPhase) -> None:
        """Isolate some of the shards that have just given their last slots away. The isolation of a shard
        with slots would only make the following commands wait."""
        sim = self._sim
        is_emptied = phase.name == "end" and not sim.owners.slot_count(phase.shard)
        if is_emptied and not sim.faults_are_permanent and self._rng.random() < self._chance:
            sim.trace.fault(f"isolate shard {phase.shard}")
            end_after(sim, FAILURE_US, sim.faults.isolate(sim.members_of(phase.shard)))
            sim.world.after(0, self._kill_moves)
