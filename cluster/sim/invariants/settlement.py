"""Invariant 20: a client does not notice a failover if its router, or its node in a plain cluster, survives.

The node must not disconnect such a client, give it an error for an outage, or leave it without a reply,
unless a limit has applied since the client sent its command. The limits are the excuses whose names begin
with LIMIT (scenario/excuses.py). The check finds them by itself: it reads the connections between the nodes,
and samples the faults. For a disconnect, only the limits count that confirm the reason which the node has
stated.

The run's `marks` count what was checked: `settlement_recorded`, `settlement_absent` and `settlement_in_doubt`
are the primaries' answers, and `settlement_resent` is the writes that were sent again.
A sweep reports `forwarder_failure_excused` beside `command_forwarded`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal

import hiredis

from azimuth.cluster.front.clients.close_reasons import CloseReason, Manner
from azimuth.cluster.front.forwarding.message_batches import SUBSCRIBE
from azimuth.cluster.front.forwarding.opening import OPEN, parse_opening
from azimuth.cluster.front.forwarding.protocol import INTRODUCTION
from azimuth.cluster.front.session import closing
from azimuth.cluster.front.session.outage_wait import TIMEOUT_APPLIES_US
from azimuth.cluster.front.settlement.protocol import NEXT, SESSION, SETTLE, NoReply, Query, parse_query
from azimuth.cluster.router.poller import RECONNECT_US, SILENCE_US
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE
from azimuth.cluster.scenario.workloads.values import size_of
from azimuth.cluster.shard.ledger import RECORDED_REPLY_BYTES_MAX, REPLY_LOST, CommandId
from azimuth.cluster.sim.invariants.abandoned_commands import AbandonedCommands
from azimuth.cluster.sim.invariants.completion_records import CompletionRecords
from azimuth.cluster.sim.invariants.pending_requests import Commands, slots_at, writes_at
from azimuth.cluster.sim.invariants.pipeline_waits import PipelineWait
from azimuth.cluster.sim.invariants.slot_owners import SlotOwners
from azimuth.cluster.sim.invariants.subscription_requests import SubscriptionRequest
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import LinkObserver, Machine, SimProcess
from azimuth.cluster.sim.machine.router import ROUTER
from azimuth.cluster.sim.model.parser import CommandReader
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId, Subscribers

UNSETTLED: Final = "unsettled"
OUTAGE_ERRORS: Final = ("LOADING", "TRYAGAIN", "CLUSTERDOWN", "READONLY", "MASTERDOWN")  # not executed
SAMPLE_US: Final = 10_000
LOST_CONNECTIONS_MAX: Final = 2  # a command is sent at most three times
NOTICE_TURNS: Final = 2  # until the data thread, and then Python, have seen the end of a connection
PAUSE_US_MIN: Final = 100_000  # of a node's clock, between two samples
STALL_US_MIN: Final = 200_000  # without a commit, after which a primary does not count as reachable
IN_TRANSIT_US_MAX: Final = 1_000_000  # from a cause at another node until its effect
WAIT_US_MIN: Final = 1_000_000  # a shorter wait for a primary can end during a slow handshake
DELAY_AFTER_PAUSE_US_MAX: Final = 700_000  # until a forwarder has read the hangups of its clients
REPLY_US_MAX: Final = 5_000_000  # while a primary is reachable
_ANY_CLIENT: Final = ""
_ENCODING_BYTES: Final = 32  # at least what RESP adds to a value
_READS_OF_VALUES: Final = (b"GET", b"LRANGE", b"SMEMBERS", b"BLPOP")
_FULL: Final = "ERR max number of clients"
# The limits that confirm each stated reason. No fault of the simulator justifies another reason.
_EVIDENCE: Final = {
    CloseReason.NO_PRIMARY: (Excuse.LIMIT_NO_PRIMARY,),
    CloseReason.REPEATED_FAILURE: (Excuse.LIMIT_RESENDS, Excuse.LIMIT_OWN_PRIMARY),
    CloseReason.OWN_ENGINE_LOST: (Excuse.LIMIT_OWN_PRIMARY, Excuse.LIMIT_OWN_ENGINE),
    CloseReason.ACCESS_ENDED: (Excuse.LIMIT_NEW_NODE,),
    CloseReason.LOGIN_REFUSED: (Excuse.LIMIT_NEW_NODE,),
    CloseReason.TEMPORARY_ERROR: (Excuse.LIMIT_NEW_NODE,),
    CloseReason.MESSAGES_MISSED: (Excuse.LIMIT_FULL_NODE,),  # for a client with CLIENT TRACKING … BCAST
    CloseReason.DISMISSED: (Excuse.LIMIT_NO_PRIMARY,),  # a router that needs a new login for its polls
}
# A node gives no reason if it does not forward, or for a protocol error, which can follow a failed login.
_UNSTATED: Final = (CloseReason.OWN_ENGINE_LOST, CloseReason.TEMPORARY_ERROR)
_NOT_FORWARDING: Final = (Excuse.LIMIT_NEW_NODE, Excuse.LIMIT_OWN_PRIMARY)  # these explain any error
# A connection that ends for one of these reasons must not leave a write unanswered.
_LOSSES: Final = (CloseReason.NO_PRIMARY, CloseReason.REPEATED_FAILURE, CloseReason.OWN_ENGINE_LOST)
# A lost command that is not sent again gets REFUSED or INDOUBT.
_NOT_RESENT: Final = (Excuse.LIMIT_RESENDS, Excuse.LIMIT_BROKEN_LINK, Excuse.LIMIT_COMPACTED)
_WAITING: Final = (Excuse.LIMIT_PAUSED, Excuse.LIMIT_NO_PRIMARY, Excuse.LIMIT_OWN_ENGINE)
_LIMITS_BY_ERROR: Final = {  # the other errors report an outage
    "REFUSED": (Excuse.LIMIT_FULL_NODE, *_NOT_RESENT),
    "INDOUBT": (*_WAITING, Excuse.LIMIT_FULL_NODE, *_NOT_RESENT),
    "TRYAGAIN": (*_WAITING, *_NOT_RESENT),  # for a lost read in front of a write in doubt
}
_HEALTH_CHECKS: Final = (b"HELLO", b"PING")  # these fail at once at a forwarder that cannot serve clients
# The marks whose names are composed while a run counts them, so that a search of the source cannot find them
COMPOSED_MARKS: Final = tuple(f"settlement_{name.lower()}" for name in ("recorded", *NoReply.__members__))
# Returns the commands of a client's unanswered operations, and the position of the next to be answered
_Pipeline = Callable[[], tuple[Commands, int]]


class SettlementCheck:
    """The limits that have applied to each client, and the judgement of the failures that clients see."""

    def __init__(self, sim: Environment, machines: Mapping[NodeId, Machine], owners: SlotOwners) -> None:
        self.sim = sim
        self.records = CompletionRecords(sim.trace.marks)
        self.abandoned = AbandonedCommands(sim)
        # A forwarder sends a client's command to a leader
        self.on_forwarded = Subscribers[[NodeId, NodeId, Sequence[bytes]]]()
        self.on_forwarded.add(self.abandoned.on_forwarded)
        # A leader answers a forwarder's handshake; with the address of the client, if it is known
        self.on_handshake_answered = Subscribers[[NodeId, NodeId, str]]()
        self.links: dict[bytes, _ObservedLink] = {}  # by the key of their connection
        # These two are by forwarder and client.
        self.subscriptions: dict[tuple[NodeId, str], SubscriptionRequest] = {}  # the last before giving up
        self.waits: dict[tuple[NodeId, str], PipelineWait] = {}
        self._machines = machines
        self._owners = owners
        self._applied_us: dict[tuple[NodeId, str, Excuse], int] = {}  # the last time, by node and client
        self._lost_us: dict[tuple[NodeId, str], list[int]] = {}  # the ends of connections that had commands
        self._handshake_us: dict[tuple[NodeId, str], int] = {}  # the last step of one, by node and client
        self._loading_users_us: int | None = None  # when a primary's engine last lacked the current users
        self._unreachable_us: dict[NodeId, int] = {}  # the last time at which a node could reach no primary
        self._outage_began_us: dict[NodeId, int] = {}  # the first such time since it last had one for long
        self._unknown_to_router_us: dict[ShardId, int] = {}  # the last such time of the router, by shard
        self._polled_from_us: dict[NodeId, int] = {}  # when the router has given up a poll that a cut lost
        self._paused_us: dict[NodeId, int] = {}  # when a node was last paused, or its clock jumped
        self._stated: dict[tuple[NodeId, str], list[tuple[int, CloseReason]]] = {}  # until the disconnect
        self._errors: dict[tuple[NodeId, str], tuple[int, str]] = {}  # a client's last one, with its time
        self._clocks: dict[NodeId, int] = {}
        self._commits: dict[NodeId, tuple[int, int]] = {}  # a leader's commit index, and since when it waits
        sim.trace.on_debug.add(self._on_log_event)
        self._sample()

    # -- causes --------------------------------------------------------------------------------------------

    def observe_link(self, process: SimProcess, leader: NodeId) -> LinkObserver:
        return _ObservedLink(self, process.id, self._machines[leader])

    def on_limit(self, node: NodeId, address: str, limit: Excuse, until_us: int = 0) -> None:
        """Record that `limit` applies to a client now, and until the time `until_us` if that is later."""
        self._applied_us[node, address, limit] = max(until_us, self.sim.world.now)

    def on_connection_ended(self, node: NodeId, address: str, noticed_us: int) -> None:
        self._lost_us.setdefault((node, address), []).append(noticed_us)

    def on_handshake_step(self, node: NodeId, address: str) -> None:
        self._handshake_us[node, address] = self.sim.world.now

    def on_subscribing(self, node: NodeId, address: str, request: SubscriptionRequest) -> None:
        if (node, address) not in self._stated:
            self.subscriptions[node, address] = request

    def _on_log_event(self, node: NodeId, event: str, fields: dict[str, object]) -> None:
        """Record the reason for which `node` has given up on a client. The same client may also reach it
        through a forwarder, which is another connection with the same address."""
        if event == closing.EVENT and not fields.get("upstream"):
            address, reason = str(fields["address"]), CloseReason[str(fields["reason"]).upper()]
            self._stated.setdefault((node, address), []).append((self.sim.world.now, reason))
            self._sample_own_state(node, address)

    def may_be_large(self, keys: Sequence[str]) -> bool:
        """Return whether a reply with all values that clients have sent for `keys` is too large to record.
        A transaction can read a key several times, and `keys` then lists it as often."""
        values: list[object] = []
        for op in self.sim.history:
            argument: Any = op.argument
            if op.command == "TXN":
                values += [value for _, key, value in argument for _ in range(keys.count(key))]
            elif op.key in keys:
                sent = [value for _, value in argument] if op.command == PIPELINE else [argument]
                values += sent * keys.count(op.key)
        return sum(size_of(value) + _ENCODING_BYTES for value in values) > RECORDED_REPLY_BYTES_MAX

    def _sample(self) -> None:
        now_us = self.sim.world.now
        primaries = [machine for machine in self._machines.values() if self._sample_progress(machine)]
        for machine in self._machines.values() if self.sim.config.plain else ():
            self._sample_pause(machine)
            if not any(self._reaches(machine, primary) for primary in primaries):
                self._on_unreachable(machine.id)
        self._polled_from_us |= dict.fromkeys(self.sim.client_cut, now_us + SILENCE_US + RECONNECT_US)
        # A client's commands wait for its earlier ones, so one shard without a primary can delay them all.
        reached = {
            primary.shard for primary in primaries if now_us >= self._polled_from_us.get(primary.id, 0)
        }
        for shard in self.sim.topology.shards if self.sim.config.router else ():
            if shard.id not in reached:
                self._unknown_to_router_us[shard.id] = now_us
                self._on_unreachable(ROUTER)
        self.sim.world.after(SAMPLE_US, self._sample)

    def _on_unreachable(self, node: NodeId) -> None:
        """Record that `node` reaches no primary now. A forwarder may not notice a short interval between two
        outages, so these count as one."""
        if node not in self._unreachable_us or not self._was_unreachable(node, IN_TRANSIT_US_MAX):
            self._outage_began_us[node] = self.sim.world.now
        self._unreachable_us[node] = self.sim.world.now

    def _sample_pause(self, machine: Machine) -> None:
        """Record whether `machine` is paused, or its clock has jumped since the last sample."""
        clock_us = machine.clock.now_us()
        has_jumped = clock_us - self._clocks.get(machine.id, clock_us) >= PAUSE_US_MIN
        self._clocks[machine.id] = clock_us
        if has_jumped or (machine.process is not None and machine.process.paused):
            self._paused_us[machine.id] = self.sim.world.now

    def _sample_progress(self, machine: Machine) -> bool:
        """Record a leader's commit index, and return whether `machine` is a primary that executes and commits
        commands."""
        process, node, now_us = machine.process, machine.node, self.sim.world.now
        if process is None or not isinstance(node, AzimuthNode) or not node.serves:
            self._commits.pop(machine.id, None)
            return False
        index, since_us = self._commits.get(machine.id, (0, now_us))
        last_index, commit_index = node.current_indexes
        if commit_index > index or commit_index == last_index:
            since_us = now_us
        self._commits[machine.id] = commit_index, since_us
        if not node.inner.users.lanes_open:
            self._loading_users_us = now_us
        is_stalled = process.paused or process.is_engine_hung or now_us - since_us >= STALL_US_MIN
        return node.established and node.replica.draining_to is None and not is_stalled

    def _reaches(self, machine: Machine, primary: Machine) -> bool:
        if not isinstance(machine.node, AzimuthNode) or machine.node.raft.leader != primary.id:
            return False
        pairs = [] if machine is primary else [(machine.id, primary.id), (primary.id, machine.id)]
        return not any(
            self.sim.network.links[pair].cuts or self.sim.network.links[pair].clogs for pair in pairs
        )

    # -- failures ------------------------------------------------------------------------------------------

    def on_disconnected(
        self, node: NodeId, address: str, op: Op | None, *, awaits_write: bool = False
    ) -> None:
        """Check the reason for which `node` disconnects a client, whose oldest open operation is `op`.
        `awaits_write` is whether the next reply would be that of a write."""
        now_us = self.sim.world.now
        self._sample_own_state(node, address)
        self._sample_wait(node, address, op)
        self._sample_blocked(node, address, op)
        stated = self._stated.pop((node, address), [])
        error_us, code = self._errors.pop((node, address), (0, ""))
        if awaits_write and code != "INDOUBT" and any(reason in _LOSSES for _, reason in stated):
            self._report(node, op, f"disconnected {address} instead of answering its write")
            return
        unstated = [(now_us, reason) for reason in _UNSTATED] if not stated or code == "NOAUTH" else []
        for at_us, reason in [*reversed(stated), *unstated]:
            since_us = at_us - IN_TRANSIT_US_MAX
            if reason is CloseReason.TEMPORARY_ERROR and code and error_us >= since_us:
                return  # the error itself has been checked
            marks = self.sim.trace.marks
            has_incomplete_search = marks["invalidations_incomplete"] or marks["changed_keys_unknown"]
            if reason is CloseReason.CACHE_OUTDATED and has_incomplete_search:
                return  # the client's cache would otherwise stay stale
            if op is not None:
                is_for_op = reason.manner is Manner.AFTER_REPLIES and at_us >= op.began_us
                since_us = op.began_us if is_for_op else min(since_us, op.began_us)
            if self._maybe_excuse(node, address, op, since_us, _EVIDENCE.get(reason, ())):
                return
        given = f"with the reason {stated[-1][1].name.lower()}" if stated else "without a reason"
        self._report(node, op, f"disconnected {address} {given}")

    def may_drop_subscriber(self, node: NodeId, address: str, *, has_command: bool) -> bool:
        """Return whether `node` may disconnect a subscriber for another cause than missed messages.
        `has_command` is whether that subscriber awaits a confirmation."""
        since_us = self.sim.world.now - IN_TRANSIT_US_MAX
        self._sample_own_state(node, address)
        limits = [Excuse.LIMIT_REMOVED, Excuse.LIMIT_NEW_NODE, *[Excuse.LIMIT_OWN_PRIMARY] * has_command]
        if any(self._has_applied(node, address, limit, since_us) for limit in limits):
            return True
        reasons = {reason for at_us, reason in self._stated.get((node, address), ()) if at_us >= since_us}
        was_paused = self._was_paused(node, IN_TRANSIT_US_MAX)
        has_outage = was_paused or self._was_unreachable(node, IN_TRANSIT_US_MAX)
        if has_command and CloseReason.TEMPORARY_ERROR in reasons:
            return has_outage or self._may_exceed_short_wait(node, address, since_us)
        if CloseReason.NO_PRIMARY in reasons:
            return was_paused or self._has_lasting_outage(node)
        return has_outage and CloseReason.DISMISSED in reasons

    def has_lost_connection(self, address: str, since_us: int) -> bool:
        """Return whether a connection with commands of a client has ended at or after the time `since_us`."""
        return any(client == address and ends[-1] >= since_us for (_, client), ends in self._lost_us.items())

    def on_error(self, node: NodeId, address: str, op: Op, code: str, pipeline: _Pipeline) -> None:
        """Check that `node` may answer a command of `op` with the error `code`."""
        self._errors[node, address] = self.sim.world.now, code
        if code == "EXECABORT":  # a timeout shows no other error in a transaction that has already failed
            if self._was_unreachable(node, 0) and self._is_wait_over(node, address, op):
                self.waits[node, address].on_timeout(has_more=True)
        elif code in ("INDOUBT", "REFUSED", *OUTAGE_ERRORS):
            self._sample_own_state(node, address)
            if code == "INDOUBT":
                self._sample_wait(node, address, op)
                self._sample_blocked(node, address, op)
                self.sim.trace.marks["answered_in_doubt"] += 1
            elif code != "REFUSED":
                self._sample_outage(node, address, op, pipeline)
            # A client that must go may send further commands until its connection is closed.
            stated = self._stated.get((node, address), ()) if code == "REFUSED" else ()
            since_us = min([op.began_us, *(at_us - IN_TRANSIT_US_MAX for at_us, _ in stated)])
            limits = _LIMITS_BY_ERROR.get(code, _WAITING)
            if self._applied_us.get((node, address, Excuse.LIMIT_NO_PRIMARY)) == self.sim.world.now:
                limits += (Excuse.LIMIT_NO_PRIMARY,)  # REFUSED replaces LOADING behind a write in doubt
            if code == "CLUSTERDOWN" and node == ROUTER and not self._may_lack_primary(address, op, pipeline):
                limits = ()
            if not self._maybe_excuse(node, address, op, since_us, (*_NOT_FORWARDING, *limits)):
                self._report(node, op, f"answered {code} to {address}")

    def on_timeout(self, node: NodeId, address: str, op: Op) -> None:
        """Check that `node` may still owe the reply to `op`."""
        if self.sim.world.now - op.began_us < REPLY_US_MAX:
            return
        self._sample_own_state(node, address)
        if self._was_paused(node, REPLY_US_MAX):
            self.on_limit(node, address, Excuse.LIMIT_PAUSED)
        elif self._was_unreachable(node, REPLY_US_MAX):
            self.on_limit(node, address, Excuse.LIMIT_NO_PRIMARY)
        if not self._maybe_excuse(node, address, op, self.sim.world.now - REPLY_US_MAX, _WAITING):
            self._report(node, op, f"never answered {address}")

    def _sample_own_state(self, node: NodeId, address: str) -> None:
        """Record the limits that follow from the current state of a client's own node."""
        running = None if node == ROUTER else self._machines[node].node
        if not isinstance(running, AzimuthNode):
            return
        self._sample_pause(self._machines[node])  # a jump ends timeouts before the next sample
        if running.was_removed:
            self.on_limit(node, address, Excuse.LIMIT_REMOVED)
        if running.may_lack_users and self.sim.config.users:
            self.on_limit(node, address, Excuse.LIMIT_NEW_NODE)
        if not running.settled and (self.sim.config.users or running.inner.clients.table is None):
            self.on_limit(node, address, Excuse.LIMIT_OWN_ENGINE)

    def _sample_wait(self, node: NodeId, address: str, op: Op | None) -> None:
        """Record LIMIT_NO_PRIMARY if `op` has waited as long as a settlement may, and `node` has just lacked
        a primary. A node that is paused reaches none, but a shorter pause is no reason to give up."""
        if op is None:
            return
        if not self._has_waited(node, op.began_us, self._settlement_wait_us(node)):
            return
        was_full = self._has_applied(node, address, Excuse.LIMIT_FULL_NODE, op.began_us)
        if (
            was_full
            or self._was_unreachable(node, IN_TRANSIT_US_MAX)
            or self._was_paused(node, IN_TRANSIT_US_MAX)
        ):
            self.on_limit(node, address, Excuse.LIMIT_NO_PRIMARY)

    def _sample_blocked(self, node: NodeId, address: str, op: Op | None) -> None:
        """Record LIMIT_NO_PRIMARY if `op` is a blocking pop at a node that cannot serve clients. That node's
        wait begins with the outage, even if the pop came later (docs/use/plain.md)."""
        is_blocked = node != ROUTER and op is not None and op.command == "TAKE"
        if is_blocked and self._was_unreachable(node, 0) and self._has_lasting_outage(node):
            self.on_limit(node, address, Excuse.LIMIT_NO_PRIMARY)

    def _sample_outage(self, node: NodeId, address: str, op: Op, pipeline: _Pipeline) -> None:
        """Record the limit, if any, for which the next command of `op` may have found no primary."""
        if not (self._is_wait_over(node, address, op) or self._is_failing_health_check(node, pipeline)):
            return
        waited_us = self.sim.world.now - op.began_us
        within_us = waited_us + self._outage_wait_us(node)
        if self._was_unreachable(node, within_us) or self._may_not_connect(node, address, op):
            self.on_limit(node, address, Excuse.LIMIT_NO_PRIMARY)
        elif self._was_paused(node, max(within_us, waited_us + DELAY_AFTER_PAUSE_US_MAX)):
            self.on_limit(node, address, Excuse.LIMIT_PAUSED)
        else:
            return
        wait = self.waits[node, address]
        wait.on_timeout(has_more=wait.has_timed_out or len(pipeline()[0]) > 1)

    def _is_failing_health_check(self, node: NodeId, pipeline: _Pipeline) -> bool:
        commands, position = pipeline()
        return commands[position][0].upper() in _HEALTH_CHECKS and self._has_lasting_outage(node)

    def _is_wait_over(self, node: NodeId, address: str, op: Op) -> bool:
        """Return whether `op` has waited for the whole time, alone or as a part of its pipeline, or whether
        its client was still sending when an earlier wait in this outage ended."""
        wait, outage_us = self.waits[node, address], self._outage_began_us.get(node, 0) - STALL_US_MIN
        if wait.has_timed_out or (wait.timed_out_sending_us or outage_us - 1) >= outage_us:
            return True
        since_us = (
            wait.began_us if self._may_not_connect(node, address, op) else max(wait.began_us, outage_us)
        )
        return self._has_waited(node, min(since_us, op.began_us), self._outage_wait_us(node))

    def _may_not_connect(self, node: NodeId, address: str, op: Op) -> bool:
        """Return whether the wait of `op` can end although its primary serves: a short wait can end during a
        handshake, and any wait while the primary of a settlement is full."""
        since_us = op.began_us - TIMEOUT_APPLIES_US  # the rest of a pipeline does not wait again
        was_full = self._has_applied(node, address, Excuse.LIMIT_FULL_NODE, since_us)
        return was_full or self._may_exceed_short_wait(node, address, since_us)

    def _may_exceed_short_wait(self, node: NodeId, address: str, since_us: int) -> bool:
        """Return whether `node` waits only briefly for a primary, and at or after the time `since_us` has
        been connecting to one for a client, or a primary has been giving its engine changed users."""
        if self._outage_wait_us(node) >= WAIT_US_MIN:
            return False
        if self._loading_users_us is not None and self._loading_users_us >= since_us:
            return True
        steps_us = [self._handshake_us.get((node, client), since_us - 1) for client in (address, _ANY_CLIENT)]
        return max(steps_us) >= since_us or any(
            link.is_opening(node, address) for link in self.links.values()
        )

    def _may_lack_primary(self, address: str, op: Op, pipeline: _Pipeline) -> bool:
        """Return whether the router may lack the primary of a shard that the next command of `op` needs. A
        command without keys, or with a slot that has moved, may need any, and a login needs the first."""
        if self._may_not_connect(ROUTER, address, op):
            return True
        slots = slots_at(*pipeline())
        if not slots or any(self._owners.has_moved(slot, 0) for slot in slots):
            return True
        shards = {self._owners.owner(slot) for slot in slots}
        shards.update(shard.id for shard in self.sim.topology.shards[:1] if self.sim.config.users)
        since_us = op.began_us - self._outage_wait_us(ROUTER) - SAMPLE_US
        return any(self._unknown_to_router_us.get(shard, since_us) > since_us for shard in shards)

    def _outage_wait_us(self, node: NodeId) -> int:
        return self.sim.config.primary_wait_us if node == ROUTER else self.sim.config.unavailable_wait_us

    def _settlement_wait_us(self, node: NodeId) -> int:
        """Return how long `node` waits for a primary before it disconnects a client."""
        elections_us = 0 if node == ROUTER else 2_000 * self.sim.config.raft.election_timeout_max_ms
        return elections_us + self._outage_wait_us(node)

    def _has_lasting_outage(self, node: NodeId) -> bool:
        """Return whether `node` may have lacked a primary for so long that it cannot serve clients."""
        if not self._was_unreachable(node, IN_TRANSIT_US_MAX):
            return False
        began_us = self._outage_began_us.get(node, 0) - STALL_US_MIN
        return self._has_waited(node, began_us, self._settlement_wait_us(node))

    def _has_waited(self, node: NodeId, since_us: int, wait_us: int) -> bool:
        """Return whether `wait_us` may have passed since `since_us` on the clock of `node`."""
        wait_us -= 0 if node == ROUTER else self._machines[node].clock.jumped_since(since_us)
        return (self.sim.world.now - since_us) * (100 + self.sim.config.drift_percent) >= wait_us * 99

    def _was_unreachable(self, node: NodeId, within_us: int) -> bool:
        return self._unreachable_us.get(node, 0) >= self.sim.world.now - within_us - SAMPLE_US

    def _was_paused(self, node: NodeId, within_us: int) -> bool:
        return node in self._paused_us and self._paused_us[node] >= self.sim.world.now - within_us - SAMPLE_US

    def has_changed_serving(self, node: NodeId, side: Literal["old", "new"], since_us: int) -> bool:
        """Return whether `node` has stopped ("old") or begun ("new") to serve as a primary at or after the
        time `since_us`."""
        return any(
            actor == node and (old if side == "old" else new) == "primary"
            for actor, old, new in self.sim.trace.serving_changes(since_us)
        )

    def _maybe_excuse(
        self, node: NodeId, address: str, op: Op | None, since_us: int, limits: Iterable[Excuse]
    ) -> bool:
        """Count the first of `limits` that has applied to a client at or after the time `since_us`, and
        return whether there is one. A client whose node was removed needs no other."""
        for limit in (Excuse.LIMIT_REMOVED, *limits):
            if self._has_applied(node, address, limit, since_us):
                limit.count(self.sim.trace.marks)
                self.sim.trace.marks["forwarder_failure_excused"] += 1
                return True
        return False

    def _has_applied(self, node: NodeId, address: str, limit: Excuse, since_us: int) -> bool:
        """Return whether `limit` has applied to a client at or after the time `since_us`."""
        clients = address, _ANY_CLIENT
        if limit is Excuse.LIMIT_OWN_PRIMARY:
            return self.has_changed_serving(node, "old", since_us)
        if limit is Excuse.LIMIT_RESENDS:
            lost = [at_us for client in clients for at_us in self._lost_us.get((node, client), ())]
            return sum(at_us >= since_us for at_us in lost) > LOST_CONNECTIONS_MAX
        times = [self._applied_us.get((node, client, limit)) for client in clients]
        if any(at_us is not None and at_us >= since_us for at_us in times):
            return True
        is_of_link = limit is Excuse.LIMIT_FULL_NODE
        return is_of_link and any(limit in link.open_limits(node, address) for link in self.links.values())

    def _report(self, node: NodeId, op: Op | None, what: str) -> None:
        numbers = () if op is None or op.number < 0 else (op.number,)  # of an operation in the history
        waiting = "was idle"
        if op is not None:
            sent = f"#{op.number}" if numbers else f"a pipeline of the check `{op.workload}`"
            waiting = f"sent {sent} {(self.sim.world.now - op.began_us) // 1000} ms ago"
        text = f"{node} {what}; the client {waiting}, and no limit of the settlement applies"
        self.sim.violate(Violation(UNSETTLED, node, text, numbers))


def _reads_values(args: Sequence[bytes]) -> bool:
    name = args[0].upper()
    return name in _READS_OF_VALUES or (name, args[-1]) == (b"SET", b"GET")


class _ObservedLink(LinkObserver):
    """One connection from a forwarder to a leader: a client's own, or the temporary one of a settlement."""

    def __init__(self, check: SettlementCheck, forwarder: NodeId, leader: Machine) -> None:
        self._check = check
        self._world, self._marks = check.sim.world, check.sim.trace.marks
        self._forwarder = forwarder
        self._leader = leader
        self._address = _ANY_CLIENT  # until the connection names its client, or that client's lost connection
        self._is_temporary = True
        self._commands = CommandReader()
        self._replies = hiredis.Reader()
        self._awaited: list[
            Callable[[object], None] | None
        ] = []  # for the replies of the handshake and query
        self._has_commands = self._has_ended = self._is_watching = False
        self._key = b""  # known once the handshake is sent
        self._transaction: list[list[bytes]] = []  # from MULTI on, until EXEC
        self._term = 0  # to which the connection is bound
        self._number = 0  # for the next command
        self._on_own_lane: set[int] = set()  # the commands on a lane that is closed with this connection
        self._keys_read: dict[int, list[str]] = {}  # by the command or transaction with each number
        self._writes: set[int] = set()  # their numbers; no workload's reply exceeds their limit
        self._ended_in_term = False
        self._subscription: SubscriptionRequest | None = None
        self._is_open_at_leader = True
        self._ending: Excuse | None = None  # why the leader has refused or ended the connection
        self._bytes_before_c = 0  # of the replies that are sent, and have not reached the data thread
        self._may_buffer_commands = False  # the data thread has received the end of the handshake
        check.on_handshake_step(forwarder, self._address)

    def on_request(self, data: bytes) -> None:
        self._commands.feed(data)
        while (args := self._commands.next()) is not None:
            name = args[0].upper()
            if name == b"AZIMUTH.READ":
                self._awaited.append(self._on_replica_reply)
            elif name == SUBSCRIBE and self._subscription is None:  # a further one only ends a pause
                self._subscription = SubscriptionRequest.parse(self._leader, args)
                self._check.on_subscribing(self._forwarder, self._address, self._subscription)
            elif not self._key:  # a router's polls never get further
                self._on_greeting(name, args)
            elif name == SETTLE:
                query = parse_query(args)
                if query.key in self._check.links:  # otherwise C has lost the connection before it was sent
                    self._address = self._check.links[query.key]._address
                self._awaited.append(partial(self._on_outcomes, query))
            elif name == NEXT:
                self._number = int(args[1])
            elif name != b"HELLO" and (name != b"SELECT" or self._has_commands):  # these end the handshake
                self._on_command(name, args)

    def _on_replica_reply(self, reply: object) -> None:
        is_refused = isinstance(reply, hiredis.ReplyError)
        self._marks["read_refused_by_replica" if is_refused else "read_at_replica"] += 1

    def _on_command(self, name: bytes, args: list[bytes]) -> None:
        self._has_commands = True
        self._marks["command_forwarded"] += 1
        self._check.on_forwarded.notify(self._forwarder, self._leader.id, args)
        block = [*self._transaction, args]
        self._transaction = block if block[0][0].upper() == b"MULTI" and name != b"EXEC" else []
        if self._number:
            self._keys_read[self._number] = [
                words[1].decode(errors="replace") for words in block if _reads_values(words)
            ]
            self._writes.update([self._number] * writes_at(block, 0))
            self._marks["settlement_resent"] += self._is_temporary
            self._check.records.on_sent(CommandId(self._key, self._number), block)
            if self._is_watching or name == b"BLPOP":
                self._on_own_lane.add(self._number)
            self._number = 0
        self._is_watching = name == b"WATCH" or (self._is_watching and name not in (b"EXEC", b"UNWATCH"))

    def _on_greeting(self, name: bytes, args: list[bytes]) -> None:
        introduction, key = args if name == INTRODUCTION else [], args[1] if name == SESSION else b""
        if name == OPEN:
            _, introduction, key, _, conditions = parse_opening(args)
            if conditions is not None:
                self._term = conditions.term
                self._marks["opening_pipelined"] += 1
        if introduction:
            self._address, self._is_temporary = introduction[3].decode(), False
        if key:
            self._key = key
            self._check.links[key] = self
        self._awaited.append(self._on_bound if key else None)

    def on_reply(self, data: bytes) -> None:
        if self._subscription is not None:
            self._subscription.sample_receiver()
        self._bytes_before_c += len(data)
        # A refusal may begin before the connection's first command, or before a settlement's query.
        if self._awaited or not self._key or (self._is_temporary and not self._has_commands):
            self._replies.feed(data)
            while self._awaited and (reply := self._replies.gets()) is not False:
                if (on_reply := self._awaited.pop(0)) is not None:
                    on_reply(reply)

    def _on_ending(self, limit: Excuse) -> None:
        self._ending = limit
        self._apply(limit)

    def _on_bound(self, reply: object) -> None:
        self._check.on_handshake_step(self._forwarder, self._address)
        if isinstance(reply, bytes):
            self._check.on_handshake_answered.notify(self._forwarder, self._leader.id, self._address)
        if isinstance(reply, hiredis.ReplyError) and str(reply).startswith(_FULL):
            self._on_ending(Excuse.LIMIT_FULL_NODE)
        elif isinstance(reply, bytes) and reply.startswith(b"bound"):
            self._term = int(reply.split()[1])

    def is_opening(self, node: NodeId, address: str) -> bool:
        """Return whether this is a client's connection whose handshake is sent, and not yet answered."""
        return self._is_open_for(node, address) and self._on_bound in self._awaited

    def _is_open_for(self, node: NodeId, address: str) -> bool:
        return not self._has_ended and self._forwarder == node and self._address in (address, _ANY_CLIENT)

    def open_limits(self, node: NodeId, address: str) -> list[Excuse]:
        """Return the limits that apply to a client as long as this connection is open."""
        return [self._ending] if self._ending and self._is_open_for(node, address) else []

    def on_reply_reached_c(self, data: bytes) -> None:
        self._bytes_before_c -= len(data)
        self._may_buffer_commands |= self._term > 0 and not self._bytes_before_c

    def on_closed(self) -> None:
        """Record the limits that follow from the connection's end. They also apply to a command that the
        forwarder receives before it has noticed that end."""
        noticed_us = self._world.now + NOTICE_TURNS * self._check.sim.config.turn_us
        if not self._has_ended and self._ending is not None:
            self._apply(self._ending, noticed_us)
        if not self._has_ended and (self._has_commands or self._may_buffer_commands):
            self._check.on_connection_ended(self._forwarder, self._address, noticed_us)
        self._has_ended = True

    def on_closed_at_leader(self) -> None:
        node, self._is_open_at_leader = self._leader.node, False
        self._ended_in_term |= isinstance(node, AzimuthNode) and node.serves and node.raft.term == self._term

    def _on_outcomes(self, query: Query, reply: object) -> None:
        if not isinstance(reply, list):
            return
        lost = self._check.links.get(query.key)
        for number, outcome in zip(query.numbers, reply, strict=True):
            name = "recorded" if isinstance(outcome, bytes) else NoReply(outcome).name.lower()
            self._marks[f"settlement_{name}"] += 1
            if outcome == NoReply.IN_DOUBT and (limit := self._cause_of_doubt(query, number)) is not None:
                self._apply(limit)
            if outcome == REPLY_LOST:
                self._marks["settlement_large_reply"] += 1
                is_large = lost and self._check.may_be_large(lost._keys_read.get(number, ()))
                assert is_large, "a small reply is not recorded (20)"
                assert lost and number not in lost._writes, "the reply to a write is not recorded (20)"

    def _cause_of_doubt(self, query: Query, number: int) -> Excuse | None:
        """Return why this connection's leader cannot know the outcome of a lost command, or None."""
        lost, node = self._check.links.get(query.key), self._leader.node
        assert isinstance(node, AzimuthNode)
        is_compacted = node.raft.first_index > query.since + 1 and not self._check.records.prove_outcome(
            query, number, node.raft.first_index
        )
        if lost is None:  # C has lost the connection before it was sent
            return Excuse.LIMIT_COMPACTED if is_compacted else None
        has_own_lane = number in lost._on_own_lane
        if lost._is_open_at_leader and lost._leader is self._leader:
            lost.on_closed_at_leader()  # the query has closed it, but a stream's end is sent after the answer
        if has_own_lane and lost._ended_in_term:
            return Excuse.LIMIT_BROKEN_LINK
        return Excuse.LIMIT_COMPACTED if is_compacted else None

    def _apply(self, limit: Excuse, until_us: int = 0) -> None:
        self._check.on_limit(self._forwarder, self._address, limit, until_us)
