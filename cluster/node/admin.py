"""A node's answers to the admin requests that operations send (proto/admin.proto).

The gRPC service (cluster/runtime/admin.py) and the simulator both call these methods, which have the names of
the requests. They are coroutines that await only the shell's `sleep`, so they need no event loop.
"""

import json
import math
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

from azimuth import __version__
from azimuth.cluster import previous_release
from azimuth.cluster.access import acl as users
from azimuth.cluster.errors import AzimuthError, ConfigError, NotLeader
from azimuth.cluster.node.health.clocks import ClockDisagrees
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.host import Sleep
from azimuth.cluster.node.layout_store import LayoutStore
from azimuth.cluster.node.node import Node
from azimuth.cluster.node.setting_names import SHARD_VERSION_PREFIX, STREAM_PREFIX, UNFINISHED_PREFIX
from azimuth.cluster.node.settings import SettingsConflict
from azimuth.cluster.node.shard_changes import check_introduction, take_step
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.log_reader import LogPositionGone
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import decode_nodes, members_of
from azimuth.cluster.shard.routing.slot_ownership import ShardStep, checked_shard_id
from azimuth.cluster.shard.routing.slots import parse_slot_range, ranges_of
from azimuth.cluster.shard.settings import Changes, SettingsRecord
from azimuth.cluster.shard.stream import first_keys_in
from azimuth.cluster.slot_moves.manager import HOLD_US_MAX
from azimuth.cluster.slot_moves.size_report import measure_sizes
from azimuth.cluster.types import NodeId, Offset, ShardId, Slot
from azimuth.cluster.version import OLDEST_RELEASE, VERSION

CONFIRMED_S: Final = 0.5
CHANGE_TIMEOUT_S: Final = 5.0
CHANGE_POLL_S: Final = 0.005
ANNOUNCEMENT_POLL_S: Final = 0.05  # each poll sends requests to other shards


class NodeAdmin:
    def __init__(self, node: Node, layout: LayoutStore, sleep: Sleep) -> None:
        self._node, self._layout, self._sleep = node, layout, sleep
        self._is_changing_users = False
        self._cancelled_us = 0  # see operations/cancel_moves.py

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Poll `condition`, and return whether it became true within `timeout_s`."""
        now_us = self._node.host.now_us
        deadline_us = now_us() + timeout_s * 1e6
        while not condition():
            if now_us() >= deadline_us:
                return False
            await self._sleep(CHANGE_POLL_S)
        return True

    async def Status(self, request: admin_pb2.StatusRequest) -> admin_pb2.StatusReply:
        """Return the node's status, to which the shell adds what only it knows."""
        node = self._node
        if node.replica.engine is not None:
            node.replica.poll_offset()
        confirmed = node.replica.serving is Serving.PRIMARY and await self._is_confirmed()
        replica = node.replica
        record, awaits_slots = node.moves.record, node.is_primary and node.moves.awaits_owners
        return admin_pb2.StatusReply(
            cluster_id=node.topology.cluster_id,
            node=node.node_id,
            shard=node.shard.id,
            az=node.topology.node(node.node_id).az,
            raft_role=node.raft.role.value,
            serving=(Serving.PROMOTING if awaits_slots and node.moves.table.held else replica.serving).value,
            term=node.raft.term,
            leader=node.raft.leader or "",
            commit_index=node.raft.commit_index,
            last_index=node.raft.last_index,
            commit_offset=replica.commit_offset,
            applied_offset=replica.applied_offset,
            engine_version=replica.engine_version,
            confirmed=confirmed,
            counters=_counters(node),
            shard_changes=admin_pb2.ShardChanges(
                reserved="" if record.reservation is None else record.reservation.shard,
                closed=sorted(record.closed),
                awaits_slots=awaits_slots,
                lacks_slots=bool(node.moves.problems()),
            ),
            unfinished={
                name: value
                for name, value in node.cluster_settings.values.items()
                if name.startswith(UNFINISHED_PREFIX)
            },
            move=_running_move(node),
            tells_slots=previous_release.TELLS_SLOTS,
            slots=node.shard_map.cached(
                "status", lambda: list(map(str, node.shard_map.slots_of(node.shard.id)))
            ),
            voters=sorted(node.raft.membership.voters),
            learners=sorted(node.raft.membership.learners),
            members=node.roster.members(node.raft.membership).encode(),
            members_committed=node.raft.membership_index <= node.raft.commit_index
            and not node.raft.membership.outgoing,
            version=__version__,
            installed_modules=node.modules.installed,
            needed_modules=node.modules.needed,
            loaded_modules=node.modules.loaded,
        )

    async def _is_confirmed(self) -> bool:
        """Return whether a majority currently follows this node as leader.

        If reads use the leader lease, a valid lease is sufficient. Otherwise the method waits up to
        CONFIRMED_S for a majority to answer a round of heartbeats.
        """
        node = self._node
        raft = node.raft
        if node.settings.use_lease and raft.lease_valid(node.host.now_us()):
            return True
        try:
            round_ = raft.read_round()
        except NotLeader:
            return False
        node.touch()
        timeout_s = CONFIRMED_S + 2 * raft.config.round_trip_ms / 1000
        return await self._wait_until(lambda: raft.read_confirmed(round_), timeout_s)

    async def Transfer(self, request: admin_pb2.TransferRequest) -> admin_pb2.TransferReply:
        try:
            to = self._node.transfers.start_on_request(NodeId(request.to_node) if request.to_node else None)
        except ValueError as error:
            return admin_pb2.TransferReply(
                accepted=False, reason=str(error), is_final=isinstance(error, ClockDisagrees)
            )
        return admin_pb2.TransferReply(accepted=True, reason=f"handing over to {to}")

    async def Cut(self, request: admin_pb2.CutRequest) -> admin_pb2.CutReply:
        reply = await self._node.cuts.answer(request, self._wait_until)
        if request.step == request.RELEASE and not reply.refusal and not await self._is_confirmed():
            return admin_pb2.CutReply(refusal="no majority follows it")
        return reply

    async def MoveSlots(self, request: admin_pb2.MoveSlotsRequest) -> admin_pb2.MoveSlotsReply:
        if request.HasField("cancelled_us") and self._cancelled_us not in (0, request.cancelled_us):
            return admin_pb2.MoveSlotsReply(reason="the move was cancelled")
        try:
            slots = [
                Slot(slot)
                for text in request.slots
                for first, last in [parse_slot_range(text)]
                for slot in range(first, last + 1)
            ]
            hold_us = min(request.hold_ms * 1000, HOLD_US_MAX)
            export = self._node.moves.start(slots, ShardId(request.to_shard), hold_us, request.bytes_per_s)
        except (AzimuthError, ValueError) as error:
            return admin_pb2.MoveSlotsReply(reason=str(error))
        return admin_pb2.MoveSlotsReply(accepted=True, number=export.move.number)

    async def Slots(self, request: admin_pb2.SlotsRequest) -> admin_pb2.SlotsReply:
        node = self._node
        export, last = node.moves.export, node.moves.last
        return admin_pb2.SlotsReply(
            ownership=node.shard_map.ownership.encode(),
            moving=0 if export is None else export.move.number,
            left=0 if export is None else len(export.left),
            over=0 if last is None else last.move.number,
            trouble="" if last is None else last.trouble,
            refused=last is not None and last.gave_up,
            incoming_from=node.moves.incoming.source,
            record=node.moves.record.encode(),
            move=_running_move(node),
            was_cancelled=last is not None and last.was_cancelled,
            cancelled_us=self._cancelled_us,
            cleanup_steps=node.moves.cleanup_steps,
            disk_room_bytes=sys.maxsize if node.snapshots is None else node.snapshots.room_bytes(),
        )

    async def SlotSizes(self, request: admin_pb2.SlotSizesRequest) -> admin_pb2.SlotSizesReply:
        try:
            return await measure_sizes(self._node, request, self._wait_until)
        except AzimuthError as error:
            return admin_pb2.SlotSizesReply(error=str(error))

    async def WrittenKeys(self, request: admin_pb2.WrittenKeysRequest) -> admin_pb2.WrittenKeysReply:
        log = self._node.committed_log
        with suppress(LogPositionGone), closing(log.read_from(Offset(request.offset))) as reader:
            keys = sorted(first_keys_in(reader.read_effects()))
            return admin_pb2.WrittenKeysReply(keys=keys, offset=reader.offset)
        return admin_pb2.WrittenKeysReply(offset=request.offset)

    async def CancelMoves(self, request: admin_pb2.CancelMovesRequest) -> admin_pb2.CancelMovesReply:
        node, export = self._node, self._node.moves.export
        if not request.number:
            self._cancelled_us = max(node.host.now_us(), self._cancelled_us + 1)
        if export is None or export.trouble or request.number not in (0, export.move.number):
            return admin_pb2.CancelMovesReply()
        return admin_pb2.CancelMovesReply(move=_running_move(node), is_too_late=not export.cancel())

    async def ChangeMembers(self, request: admin_pb2.ChangeMembersRequest) -> admin_pb2.ChangeMembersReply:
        try:
            comes, goes = decode_nodes(request.comes).nodes, [NodeId(node) for node in request.goes]
            expected = frozenset(map(NodeId, request.expected_voters))
            change = Change(comes, goes, expected, request.allow_unsafe_placement)
            waits_for = self._node.member_changes.advance(change, can_serve=request.can_serve)
        except NotLeader:
            return admin_pb2.ChangeMembersReply()
        except ConfigError as error:
            return admin_pb2.ChangeMembersReply(accepted=True, reason=str(error))
        except ValueError as error:  # not possible yet
            return admin_pb2.ChangeMembersReply(accepted=True, waits_for=str(error))
        return admin_pb2.ChangeMembersReply(accepted=True, waits_for=waits_for)

    async def ChangeShards(self, request: admin_pb2.ChangeShardsRequest) -> admin_pb2.ChangeShardsReply:
        node = self._node
        try:
            shard = checked_shard_id(request.shard)
            waits_for = take_step(node, ShardStep(request.step), shard, request.expected)
        except (ConfigError, ValueError) as error:
            return admin_pb2.ChangeShardsReply(reason=str(error))
        return admin_pb2.ChangeShardsReply(accepted=True, waits_for=waits_for, slots=node.moves.owned())

    async def Introduce(self, request: admin_pb2.IntroduceRequest) -> admin_pb2.IntroduceReply:
        """Learn of an added or removed shard. Raises ConfigError or ValueError to refuse it."""
        record = MembersRecord(ShardId(request.shard), request.version, request.members)
        decode_nodes(request.members)
        if not request.is_committed:  # the steps in the logs keep a removed shard from getting slots
            raise ConfigError(f"the command is older than {OLDEST_RELEASE}: upgrade it, and run it again")
        check_introduction(self._node, record)
        self._node.on_members_record(record)
        return admin_pb2.IntroduceReply()

    async def Layout(self, request: admin_pb2.LayoutRequest) -> admin_pb2.LayoutReply:
        node = self._node
        reply = self._layout.report(node.roster.records())
        reply.node = node.node_id
        reply.members.extend(members_of(shard.nodes).encode() for shard in node.topology.shards)
        return reply

    async def FirstStart(self, request: admin_pb2.FirstStartRequest) -> admin_pb2.FirstStartReply:
        if request.incarnation == self._node.settings.incarnation:
            self._node.bootstrap.request_first_start(may_start=request.may_start)
        return admin_pb2.FirstStartReply()

    async def AcceptLoss(self, request: admin_pb2.AcceptLossRequest) -> admin_pb2.AcceptLossReply:
        if request.incarnation not in (0, self._node.settings.incarnation):
            return admin_pb2.AcceptLossReply(has_restarted=True)
        self._node.bootstrap.accept_loss()
        self._node.history.is_loss_accepted = True
        return admin_pb2.AcceptLossReply()

    async def Access(self, request: admin_pb2.AccessRequest) -> admin_pb2.AccessReply:
        """Apply the requested change to the cluster's users, if any, and return all users and their
        permissions. Concurrent changes run one at a time."""
        node = self._node
        if not request.action:
            return admin_pb2.AccessReply(accepted=True, record=node.users.access.encode())
        await self._wait_until(lambda: not self._is_changing_users, math.inf)
        self._is_changing_users = True
        try:
            record = await self._change_access(request.action, json.loads(request.fields))
        except (AzimuthError, ValueError) as error:
            return admin_pb2.AccessReply(reason=str(error))
        finally:
            self._is_changing_users = False
        return admin_pb2.AccessReply(accepted=True, record=record.encode())

    async def change_settings(
        self, changes: Changes, expected: dict[str, int]
    ) -> admin_pb2.SettingsReply | None:
        """Commit valid `changes` of settings that have the `expected` versions. Returns None once they are
        committed, and otherwise the refusal."""
        node = self._node
        try:
            proposal = node.cluster_settings.propose(changes, expected)
        except (NotLeader, SettingsConflict) as error:
            return admin_pb2.SettingsReply(reason=str(error), may_retry=True)
        except ConfigError as error:
            return admin_pb2.SettingsReply(reason=str(error))
        await self._wait_until(
            lambda: proposal.is_committed or not node.raft.is_leader or node.raft.term != proposal.term,
            CHANGE_TIMEOUT_S,
        )
        reason = "the change was not committed in time, but it may still take effect"
        return None if proposal.is_committed else admin_pb2.SettingsReply(reason=reason, may_retry=True)

    async def _change_access(self, action: str, fields: dict[str, Any]) -> users.Access:
        node = self._node
        if node.shard.id != node.topology.shards[0].id or not node.is_primary or node.users.engine is None:
            raise ConfigError(f"{node.node_id} is not the primary of shard {node.topology.shards[0].id}")
        node.user_log.request_newer()
        await self._wait_until(lambda: not node.user_log.why_no_change(), CHANGE_TIMEOUT_S)
        if reason := node.user_log.why_no_change():
            raise ConfigError(f"{reason}: nothing was changed, see `azimuth status` and try again")
        before = node.users.access
        wanted = users.change(before, action, fields)
        if wanted == before:
            return before
        for name, user in wanted.users.items():
            if user != before.users.get(name):
                reasons: list[str] = []
                node.users.engine.probe(user.access, reasons.append)
                if not await self._wait_until(partial(len, reasons), CHANGE_TIMEOUT_S):
                    raise ConfigError("the engine does not answer: nothing was changed, try again")
                if reasons[0]:
                    raise ConfigError(f"access string: {reasons[0]}")
        if before.is_open and not wanted.is_open:
            await self._prepare_for_logins()
        if node.users.access is not before or node.user_log.why_no_change():
            raise ConfigError("the users or the primary changed meanwhile: nothing was changed, try again")
        node.user_log.propose(wanted)
        if not await self._wait_until(lambda: node.users.access.version >= wanted.version, CHANGE_TIMEOUT_S):
            raise ConfigError("not committed in time; it may still commit, so check before you retry")
        if node.users.access != wanted:
            raise ConfigError(
                "another command changed users at the same time: check the result, then try again"
            )
        return wanted

    async def _prepare_for_logins(self) -> None:
        """Wait until no shard can stay open without a limit. Raises ConfigError at the timeout."""
        node, since_us = self._node, self._node.host.now_us()
        while shards := node.staleness.prepare_for_logins(since_us):
            if node.host.now_us() >= since_us + CHANGE_TIMEOUT_S * 1e6:
                raise ConfigError(
                    f"no primary of shard {', '.join(shards)} confirms the change, and a shard that is cut "
                    "off would stay open: logins are not required yet, see `azimuth status` and try again"
                )
            await self._sleep(ANNOUNCEMENT_POLL_S)


def settings_reply(
    node: Node, without_secret: Callable[[str, str | None], str | None]
) -> admin_pb2.SettingsReply:
    """Return the node's cluster-wide settings. `without_secret(name, value)` is a value's public form."""
    public = {
        name: change._replace(value=without_secret(name, change.value))
        for name, change in node.cluster_settings.record.changes.items()
        if not name.startswith((SHARD_VERSION_PREFIX, STREAM_PREFIX))
    }
    return admin_pb2.SettingsReply(
        accepted=True,
        cluster_id=node.topology.cluster_id,
        record=SettingsRecord(public).encode(),
        accepts_changes=node.cluster_settings.accepts_changes,
        members=[members_of(shard.nodes).encode() for shard in node.topology.shards],
    )


def _running_move(node: Node) -> admin_pb2.RunningMove | None:
    """Describe the node's outgoing move, or return None if there is none or it is being aborted."""
    if (export := node.moves.export) is None or export.trouble:
        return None
    copied_bytes = export.progress.copied_bytes
    return admin_pb2.RunningMove(
        slots=map(str, ranges_of(export.slots)),
        to_shard=export.to,
        phase=export.phase.value,
        copied_bytes=copied_bytes,
        total_bytes=max(copied_bytes, export.progress.total_bytes),
        bytes_per_s=copied_bytes * 1_000_000 // max(1, node.host.now_us() - export.started_us),
    )


def _counters(node: Node) -> dict[str, int]:
    return {
        "sessions": node.clients.info.connections_open(),
        "serving_us": node.host.now_us() - node.replica.serving_since_us,
        "handing_over": int(node.replica.draining_to is not None),
        "access_version": node.users.access.version,
        "users_in_engine": int(node.replica.engine is None or node.users.lanes_open),
        "stale_after_ms": 0 if node.staleness.allows_stale_reads else node.staleness.limit_us // 1000,
        "awaits_router_leases": int(node.router_leases.is_waiting),
        "writes_stopped": int(node.write_stop.is_confirmed),
        "cluster_version": VERSION,
        "shard_version": node.shard_version.committed,
        **previous_release.STATUS_COUNTERS,
        "shards_known": len(node.topology.shards),
        "shards_numbers_used": max(node.roster.shard_numbers_used, node.moves.shard_numbers_named),
        **gray_failure_counters(node.health),
        **node.bootstrap.counters(),
        "incarnation": node.settings.incarnation,
        "history_id": node.history.record.history_id,
        "inherited_access_version": node.users.inherited.version,
        **{
            f"lacks_functions_{shard}": 1
            for sequencer in (node.functions, node.search.definitions)
            for shard in sequencer.shards_behind()
        },
    }


def gray_failure_counters(health: HealthMonitor) -> dict[str, int]:
    """Return the gauges for slow components and clock skew, for the Status reply."""
    slow = {f"slow_{component}": int(detector.is_slow) for component, detector in health.detectors.items()}
    return {**slow, "clock_skew_ms": abs(health.clocks.skew_ms)}
