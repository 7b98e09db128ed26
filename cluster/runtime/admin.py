"""The Admin service of a node (proto/admin.proto): status, consistency checks, isolation, planned failover,
snapshots and restores, users, settings, membership and slot migration.

The service only reads state and forwards requests to the node. In a cluster with TLS, callers need one of the
cluster's certificates.
"""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc

from azimuth import __version__
from azimuth.cluster.errors import AzimuthError, ConfigError, NotLeader
from azimuth.cluster.node.health.monitor import ClockAhead
from azimuth.cluster.node.setting_names import UNFINISHED_PREFIX
from azimuth.cluster.node.shard_changes import check_introduction, take_step
from azimuth.cluster.runtime.consistency.checker import PassResult, to_messages
from azimuth.cluster.runtime.consistency.engine_reads import ReadFailed
from azimuth.cluster.runtime.consistency.members import CheckInterrupted, serve_reads
from azimuth.cluster.runtime.logs.audit import RECIPIENT, Audited
from azimuth.cluster.runtime.logs.events import read_events
from azimuth.cluster.runtime.logs.reader import labels_of, read_files, slow_lines
from azimuth.cluster.runtime.node_process import NodeProcess
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.runtime.refresh import refresh_in_handler
from azimuth.cluster.runtime.settings.request import answer_settings
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file
from azimuth.cluster.shard import acl as users
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import decode_nodes, members_of
from azimuth.cluster.shard.routing.slot_ownership import ShardStep, checked_shard_id, decode_record
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.shard.slot_moves.manager import HOLD_US, HOLD_US_MAX
from azimuth.cluster.shard.snapshot.bulk_load import Upload
from azimuth.cluster.shard.snapshot.manifest import decode as decode_manifest
from azimuth.cluster.types import NodeId, Offset, ShardId, Slot

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]

CHUNK_BYTES: Final = 1 << 20  # chunk size for data files; gRPC limits a message to 4 MB by default
PROGRESS_S: Final = 0.2
CONFIRMED_S: Final = 0.5
INFO_S: Final = 1.0
CHANGE_TIMEOUT_S: Final = 5.0
CHANGE_POLL_S: Final = 0.005
T = TypeVar("T")


class AdminService(admin_pb2_grpc.AdminServicer):
    def __init__(self, process: NodeProcess) -> None:
        self._process = process
        self._changing = asyncio.Lock()  # serialises changes to users
        self._upload: Upload | None = None

    async def _admit(self, context: Context, *, checks_recipient: bool = True) -> None:
        """Begin a gRPC call by bringing the node's state up to date. Abort the call instead if it is meant
        for another node or, with TLS, if the caller lacks a certificate of this cluster."""
        if not self._process.transport.admits(context):
            self._process.log.warning("administrator_refused", **self._process.transport.caller(context))
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED, "the certificate does not belong to this cluster"
            )
        node = self._process.node
        refresh_in_handler(node)
        own = f"{node.topology.cluster_id}/{node.node_id}"
        for key, value in context.invocation_metadata() or ():
            if checks_recipient and key == RECIPIENT and value != own.encode():
                await context.abort(
                    grpc.StatusCode.NOT_FOUND, f"{own} has this address: run `azimuth node sync`"
                )

    async def Status(self, request: admin_pb2.StatusRequest, context: Context) -> admin_pb2.StatusReply:
        await self._admit(context)
        return await self.status()

    async def status(self) -> admin_pb2.StatusReply:
        process = self._process
        node = process.node
        replica = node.replica
        if replica.engine is not None:
            replica.poll_offset()
        confirmed = replica.serving is Serving.PRIMARY and await self._is_confirmed()
        record, awaits_slots = node.moves.record, node.is_primary and node.moves.awaits_owners
        return admin_pb2.StatusReply(
            cluster_id=node.topology.cluster_id,
            node=node.node_id,
            shard=node.shard.id,
            az=process.spec.az,
            raft_role=node.raft.role.value,
            serving=(Serving.PROMOTING if awaits_slots and node.moves.held else replica.serving).value,
            term=node.raft.term,
            leader=node.raft.leader or "",
            commit_index=node.raft.commit_index,
            last_index=node.raft.last_index,
            commit_offset=replica.commit_offset,
            applied_offset=replica.applied_offset,
            engine_version=replica.engine_version,
            engine_pid=process.engine_pid,
            isolated_from=process.isolated_from,
            uptime_ms=(process.now_us() - process.started_us) // 1000,
            counters=process.counters(),
            engine_trouble="" if process.engine is None else replica.outdated or process.engine.trouble,
            engine_deaths=0 if process.engine is None else process.engine.deaths_in_a_row,
            confirmed=confirmed,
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
            tells_slots=True,
            slots=[str(slots) for slots in node.shard_map.slots_of(node.shard.id)],
            voters=sorted(node.raft.membership.voters),
            learners=sorted(node.raft.membership.learners),
            members=node.roster.members(node.raft.membership).encode(),
            members_committed=node.raft.membership_index <= node.raft.commit_index
            and not node.raft.membership.outgoing,
            version=__version__,
            problems=process.problems(),
            installed_modules=node.modules.installed,
            needed_modules=node.modules.needed,
            loaded_modules=node.modules.loaded,
            blocked=bool(process.engine_pid and process.engine is not None and process.engine.busy_reply),
            replication=process.replication.status(),
        )

    async def _is_confirmed(self) -> bool:
        """Return whether a majority currently follows this node as leader.

        If reads use the leader lease, a valid lease is sufficient. Otherwise the method waits up to
        CONFIRMED_S for a majority to answer a round of heartbeats.
        """
        node = self._process.node
        raft = node.raft
        if node.settings.use_lease and raft.lease_valid(self._process.now_us()):
            return True
        try:
            round_ = raft.read_round()
        except NotLeader:
            return False
        node.touch()
        deadline = time.monotonic() + CONFIRMED_S + 2 * raft.config.round_trip_ms / 1000
        while time.monotonic() < deadline:
            if raft.read_confirmed(round_):
                return True
            await asyncio.sleep(0.005)
        return False

    async def EngineInfo(
        self, request: admin_pb2.EngineInfoRequest, context: Context
    ) -> admin_pb2.EngineInfoReply:
        await self._admit(context)
        engine, host = self._process.engine, await asyncio.to_thread(_host_figures, self._process.data)
        if engine is None or not engine.pid:
            return admin_pb2.EngineInfoReply(host=host)
        try:
            info = await _answer(engine.ask_info, INFO_S)
        except TimeoutError:
            return admin_pb2.EngineInfoReply(host=host)
        return admin_pb2.EngineInfoReply(info=info, categories=self._categories(info), host=host)

    def _categories(self, info: bytes) -> dict[str, str]:
        """Return the ACL categories of each command that appears in the commandstats of `info`."""
        table = self._process.node.clients.table
        if table is None:
            return {}
        counted = {name.decode() for name in re.findall(rb"^cmdstat_([^:]+):", info, re.M)}
        return {
            spec.full_name: " ".join(sorted(spec.categories))
            for spec in table.all_specs()
            if spec.full_name in counted
        }

    async def ScriptsAndIndexes(
        self, request: admin_pb2.ScriptsAndIndexesRequest, context: Context
    ) -> admin_pb2.ScriptsAndIndexesReply:
        await self._admit(context)
        node, make_reply = self._process.node, admin_pb2.ScriptsAndIndexesReply
        if node.replica.serving is not Serving.PRIMARY:
            return make_reply(error=f"this node is {node.replica.serving.value}")
        scripts = node.script_cache.texts()
        if not node.search.definitions.are_recorded:
            return make_reply(scripts=scripts)

        def read(on_reply: Callable[[admin_pb2.ScriptsAndIndexesReply], None]) -> None:
            node.search.definitions.read(
                lambda found: on_reply(make_reply(scripts=scripts, indexes=found.encode())),
                lambda error: on_reply(make_reply(error=error.decode(errors="replace"))),
            )

        try:
            return await _answer(read, INFO_S)
        except TimeoutError:
            return make_reply(error="the engine did not answer")

    async def Digest(self, request: admin_pb2.DigestRequest, context: Context) -> admin_pb2.DigestReply:
        await self._admit(context)
        replica = self._process.node.replica
        if replica.engine is None or replica.serving not in (Serving.PRIMARY, Serving.REPLICA):
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"this node is {replica.serving.value}")
            raise AssertionError
        answer: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()

        def on_digest(offset: Offset, digest: str) -> None:
            if not answer.done():
                answer.set_result((offset, digest))

        replica.engine.ask_digest(on_digest)
        try:
            offset, digest = await asyncio.wait_for(answer, 30)
        except TimeoutError:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the engine did not answer")
            raise AssertionError from None
        return admin_pb2.DigestReply(offset=offset, digest=digest, stream_crc32c=replica.stream.crc)

    async def Check(
        self, request: admin_pb2.CheckRequest, context: Context
    ) -> AsyncIterator[admin_pb2.CheckReply]:
        """Compare the data on the shard's primary with the data on its replicas. Stream progress reports and
        then the result. Cancelling the call stops the check."""
        await self._admit(context)
        checker, result = self._process.checker, PassResult()
        if checker is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this node has no engine")
            raise AssertionError
        running = asyncio.ensure_future(checker.run_now(result))
        try:
            while not (await asyncio.wait([running], timeout=PROGRESS_S))[0]:
                yield admin_pb2.CheckReply(keys=result.keys, keys_total=result.keys_total)
            running.result()
        except CheckInterrupted as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        finally:
            running.cancel()
        yield admin_pb2.CheckReply(
            keys=result.keys,
            keys_total=result.keys_total,
            done=True,
            mismatches=to_messages(list(result.mismatches.values())),
            stopped_early=result.stopped_early,
            compared=result.compared,
            skipped={str(node): reason for node, reason in result.skipped.items()},
        )

    async def ReadAtOffset(self, requests: object, context: Context) -> None:
        """Run the reads of a consistency check on this replica. The primary chooses the replication offset at
        which they run, so that the replies are comparable with its own."""
        await self._admit(context)
        process = self._process

        async def next_request() -> admin_pb2.ReadAtOffsetRequest:
            request = await context.read()
            if not isinstance(request, admin_pb2.ReadAtOffsetRequest):
                raise ReadFailed("the primary has ended the call")
            return request

        try:
            first = await next_request()
            if process.engine is None or process.checker is None or first.term != process.node.raft.term:
                raise ReadFailed("it has no engine, or follows another leader")
            process.checker.adopt(first.mismatches)
            async with aclosing(serve_reads(process.node, process.engine, next_request)) as replies:
                async for reply in replies:
                    await context.write(reply)
        except (ReadFailed, TimeoutError) as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error) or "it is too far behind")

    async def Isolate(self, request: admin_pb2.IsolateRequest, context: Context) -> admin_pb2.IsolateReply:
        await self._admit(context)
        self._process.isolate(list(request.azs))
        return admin_pb2.IsolateReply()

    async def Transfer(self, request: admin_pb2.TransferRequest, context: Context) -> admin_pb2.TransferReply:
        await self._admit(context)
        try:
            to = self._process.node.transfer_on_request(NodeId(request.to_node) if request.to_node else None)
        except ValueError as error:
            return admin_pb2.TransferReply(
                accepted=False, reason=str(error), is_final=isinstance(error, ClockAhead)
            )
        return admin_pb2.TransferReply(accepted=True, reason=f"handing over to {to}")

    async def Snapshot(
        self, request: admin_pb2.SnapshotRequest, context: Context
    ) -> AsyncIterator[admin_pb2.SnapshotReply]:
        """Take a snapshot and stream its progress, its manifest and its data to the client.

        Ending the call cancels the request. The download continues even if the node deletes the snapshot
        meanwhile. The data file is read in a thread, no faster than the client receives it.
        """
        await self._admit(context)
        latest = _Latest()
        making = asyncio.ensure_future(self._process.snapshots.take(latest.set))
        try:
            while not making.done():
                await asyncio.wait([making], timeout=PROGRESS_S)
                if (progress := latest.take()) is not None:
                    yield admin_pb2.SnapshotReply(progress=progress)
            snapshot, path = making.result()
            # Open the file before any other task can run and remove it.
            with closing(open_data_file(path, self._process.file_keys)) as file:
                # Users and shards belong to a cluster, not to its data.
                if snapshot.moves:
                    moves = decode_record(bytes.fromhex(snapshot.moves)).in_old_format()
                    snapshot = replace(snapshot, moves=moves.encode().hex())
                public = replace(snapshot, access="", members="", members_index=0, following="", history="")
                yield admin_pb2.SnapshotReply(manifest=public.encode())
                position = 0
                while chunk := await asyncio.to_thread(file.read, position, CHUNK_BYTES):
                    position += len(chunk)
                    yield admin_pb2.SnapshotReply(chunk=chunk)
        except (AzimuthError, OSError) as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        finally:
            if not making.cancel() and not making.cancelled() and making.exception() is None:
                self._process.snapshots.release(making.result()[0])

    async def Load(self, request: admin_pb2.LoadRequest, context: Context) -> admin_pb2.LoadReply:
        await self._admit(context)
        node, step = self._process.node, request.WhichOneof("step")
        try:
            if step == "manifest":
                self._upload = node.begin_upload(decode_manifest(request.manifest), Offset(request.offset))
            elif self._upload is None:
                raise ValueError("no upload has been started")
            elif step == "piece":
                self._upload.add(request.piece)
            else:
                self._upload.finish()
        except (AzimuthError, ValueError) as error:
            return admin_pb2.LoadReply(reason=str(error))
        node.touch()
        upload = self._upload
        is_last = step == "finish"
        while node.replica.draining_to == node.node_id if is_last else upload.should_pause:  # noqa: ASYNC110
            await asyncio.sleep(CHANGE_POLL_S)
        if is_last and not upload.is_proposed:
            return admin_pb2.LoadReply(reason="a client's command wrote, or did not end")
        return admin_pb2.LoadReply(accepted=True)

    async def Events(self, request: admin_pb2.EventsRequest, context: Context) -> admin_pb2.EventsReply:
        await self._admit(context)
        await asyncio.to_thread(self._process.history.flush)
        return admin_pb2.EventsReply(lines=await asyncio.to_thread(read_events, self._process.data))

    async def Logs(self, request: admin_pb2.LogsRequest, context: Context) -> admin_pb2.LogsReply:
        await self._admit(context)
        try:
            if request.log == "slow":
                lines, position = await self._slow_log(request.after)
            else:
                await asyncio.to_thread(self._process.history.flush)
                data, labels = self._process.data, labels_of(self._process.spec)
                lines, position = await asyncio.to_thread(
                    read_files, data, request.log, request.after, labels
                )
        except (KeyError, ValueError, OSError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"log {request.log!r}: {error}")
            raise AssertionError from None
        return admin_pb2.LogsReply(lines=lines, position=position)

    async def _slow_log(self, after: str) -> tuple[bytes, str]:
        """Return the engine's new slow log entries as JSON lines, and a cursor for the next call. `after` is
        the previous cursor. Returns no entries if the engine is not running or is busy."""
        engine, node = self._process.engine, self._process.node
        if engine is None or not engine.pid:
            return b"", after
        try:
            entries = await _answer(engine.ask_slow_log, INFO_S)
        except TimeoutError:
            return b"", after
        clients = node.clients.lanes.slow_clients
        return slow_lines(entries, clients, engine.pid or 0, after, labels_of(self._process.spec))

    async def Keys(self, request: admin_pb2.KeysRequest, context: Context) -> admin_pb2.KeysReply:
        await self._admit(context)
        keys = self._process.keys
        if keys is None:
            return admin_pb2.KeysReply()
        if request.provider:
            trouble = await asyncio.to_thread(keys.rewrap, request.provider)
            self._process.log.info("key_wrapped_anew", provider=request.provider, trouble=trouble)
        else:
            trouble = await asyncio.to_thread(keys.trouble)
        return admin_pb2.KeysReply(
            provider=keys.provider,
            trouble=trouble,
            master_key=await asyncio.to_thread(keys.master_key),
            configured=self._process.configured_key_provider(),
            opened_by=keys.opened_by,
        )

    async def MoveSlots(
        self, request: admin_pb2.MoveSlotsRequest, context: Context
    ) -> admin_pb2.MoveSlotsReply:
        await self._admit(context)
        try:
            slots = [
                Slot(slot)
                for text in request.slots
                for first, last in [parse_slot_range(text)]
                for slot in range(first, last + 1)
            ]
            hold_us = min(request.hold_ms * 1000, HOLD_US_MAX) or HOLD_US
            export = self._process.node.moves.start(slots, ShardId(request.to_shard), hold_us)
        except (AzimuthError, ValueError) as error:
            return admin_pb2.MoveSlotsReply(reason=str(error))
        return admin_pb2.MoveSlotsReply(accepted=True, number=export.move.number)

    async def Slots(self, request: admin_pb2.SlotsRequest, context: Context) -> admin_pb2.SlotsReply:
        await self._admit(context)
        node = self._process.node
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
        )

    async def Access(self, request: admin_pb2.AccessRequest, context: Context) -> admin_pb2.AccessReply:
        """Apply the requested change to the cluster's users, if any, and return all users and their
        permissions. Concurrent changes run one at a time."""
        await self._admit(context)
        node = self._process.node
        if not request.action:
            return admin_pb2.AccessReply(accepted=True, record=node.users.access.encode())
        async with self._changing:
            try:
                record = await self._change_access(request.action, json.loads(request.fields))
            except TimeoutError:
                return admin_pb2.AccessReply(
                    reason="not committed in time; it may still commit, so check before you retry"
                )
            except (AzimuthError, ValueError) as error:
                return admin_pb2.AccessReply(reason=str(error))
        return admin_pb2.AccessReply(accepted=True, record=record.encode())

    async def Settings(self, request: admin_pb2.SettingsRequest, context: Context) -> admin_pb2.SettingsReply:
        await self._admit(context)
        return await answer_settings(self._process.node, self._process.settings, request.changes)

    async def Replication(
        self, request: admin_pb2.ReplicationRequest, context: Context
    ) -> admin_pb2.ReplicationReply:
        await self._admit(context)
        return await self._process.replication.change(request)

    async def Source(self, request: admin_pb2.SourceRequest, context: Context) -> admin_pb2.SourceReply:
        await self._admit(context)
        return await self._process.replication.source(request)

    async def ChangeMembers(
        self, request: admin_pb2.ChangeMembersRequest, context: Context
    ) -> admin_pb2.ChangeMembersReply:
        await self._admit(context)
        try:
            comes, goes = decode_nodes(request.comes).nodes, [NodeId(node) for node in request.goes]
            expected = frozenset(map(NodeId, request.expected_voters))
            change = Change(comes, goes, expected, request.allow_unsafe_placement)
            waits_for = self._process.node.member_changes.advance(change, can_serve=request.can_serve)
        except NotLeader:
            return admin_pb2.ChangeMembersReply()
        except ConfigError as error:
            return admin_pb2.ChangeMembersReply(accepted=True, reason=str(error))
        except ValueError as error:  # not possible yet
            return admin_pb2.ChangeMembersReply(accepted=True, waits_for=str(error))
        return admin_pb2.ChangeMembersReply(accepted=True, waits_for=waits_for)

    async def ChangeShards(
        self, request: admin_pb2.ChangeShardsRequest, context: Context
    ) -> admin_pb2.ChangeShardsReply:
        await self._admit(context)
        node = self._process.node
        try:
            shard = checked_shard_id(request.shard)
            waits_for = take_step(node, ShardStep(request.step), shard, request.expected)
        except (ConfigError, ValueError) as error:
            return admin_pb2.ChangeShardsReply(reason=str(error))
        return admin_pb2.ChangeShardsReply(accepted=True, waits_for=waits_for, slots=node.moves.owned())

    async def Introduce(
        self, request: admin_pb2.IntroduceRequest, context: Context
    ) -> admin_pb2.IntroduceReply:
        await self._admit(context)
        record = MembersRecord(ShardId(request.shard), request.version, request.members)
        try:
            decode_nodes(request.members)
            check_introduction(self._process.node, record, is_committed=request.is_committed)
        except (ConfigError, ValueError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        self._process.node.on_members_record(record)
        return admin_pb2.IntroduceReply()

    async def Layout(self, request: admin_pb2.LayoutRequest, context: Context) -> admin_pb2.LayoutReply:
        await self._admit(context, checks_recipient=False)  # the reply shows which node has this address
        node = self._process.node
        reply = self._process.layout.report(node.roster.records())
        reply.node = node.node_id
        reply.members.extend(members_of(shard.nodes).encode() for shard in node.topology.shards)
        return reply

    async def AcceptLoss(
        self, request: admin_pb2.AcceptLossRequest, context: Context
    ) -> admin_pb2.AcceptLossReply:
        await self._admit(context)
        if request.incarnation not in (0, self._process.node.settings.incarnation):
            return admin_pb2.AcceptLossReply(has_restarted=True)
        self._process.node.bootstrap.accept_loss()
        self._process.archive.accept_loss()
        return admin_pb2.AcceptLossReply()

    async def Archive(self, request: admin_pb2.ArchiveRequest, context: Context) -> admin_pb2.ArchiveReply:
        await self._admit(context)
        return self._process.archive.answer(request)

    async def _change_access(self, action: str, fields: dict[str, Any]) -> users.Access:
        node = self._process.node
        if node.shard.id != node.topology.shards[0].id or not node.is_primary or node.users.engine is None:
            raise ConfigError(f"{node.node_id} is not the primary of shard {node.topology.shards[0].id}")
        deadline = time.monotonic() + CHANGE_TIMEOUT_S
        node.request_newer_users()
        while reason := node.why_users_cannot_change():
            if time.monotonic() > deadline:
                raise ConfigError(f"{reason}: nothing was changed, see `azimuth status` and try again")
            await asyncio.sleep(CHANGE_POLL_S)
        before = node.users.access
        wanted = users.change(before, action, fields)
        if wanted == before:
            return before
        for name, user in wanted.users.items():
            if user != before.users.get(name):
                reason = await _answer(partial(node.users.engine.probe, user.access), CHANGE_TIMEOUT_S)
                if reason:
                    raise ConfigError(f"access string: {reason}")
        if node.users.access is not before or node.why_users_cannot_change():
            raise ConfigError("the users or the primary changed meanwhile: nothing was changed, try again")
        node.propose_access(wanted)
        async with asyncio.timeout(CHANGE_TIMEOUT_S):
            # Takes a few ms; there is no event to await
            while node.users.access.version < wanted.version:  # noqa: ASYNC110
                await asyncio.sleep(CHANGE_POLL_S)
        if node.users.access != wanted:
            raise ConfigError(
                "another command changed users at the same time: check the result, then try again"
            )
        return wanted


async def _answer(ask: Callable[[Callable[[T], None]], None], timeout_s: float) -> T:
    """Await the result of the callback-style function `ask`, which is called as `ask(on_result)`. Raises
    TimeoutError after `timeout_s`."""
    answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    ask(lambda value: None if answer.done() else answer.set_result(value))
    return await asyncio.wait_for(answer, timeout_s)


def _host_figures(data: Path) -> dict[str, float]:
    from azimuth.cluster.runtime.host import host_figures  # imported late: only this needs psutil

    return host_figures(data)


class _Latest:
    """The most recent progress report of a snapshot."""

    def __init__(self) -> None:
        self._progress: admin_pb2.SnapshotProgress | None = None

    def set(self, phase: str, done: int, total: int) -> None:
        self._progress = admin_pb2.SnapshotProgress(phase=phase, done=done, total=total)

    def take(self) -> admin_pb2.SnapshotProgress | None:
        progress, self._progress = self._progress, None
        return progress


def register_admin(process: NodeProcess, server: grpc.aio.Server) -> None:
    service = Audited(AdminService(process), process.log, process.history, process.transport.caller)
    admin_pb2_grpc.add_AdminServicer_to_server(service, server)  # type: ignore[no-untyped-call]  # generated
