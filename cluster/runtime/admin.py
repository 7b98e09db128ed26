"""The Admin service of a node (proto/admin.proto): status, consistency checks, isolation, planned failover,
snapshots and restores, users, settings, membership and slot moves.

The requests of operations are answered in cluster/node/admin.py. In a cluster with TLS, callers need one of
the cluster's certificates.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import grpc

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.front.session.slow_log import SLOW
from azimuth.cluster.node.admin import CHANGE_POLL_S, NodeAdmin
from azimuth.cluster.runtime.consistency.checker import PassResult
from azimuth.cluster.runtime.consistency.engine_reads import ReadFailed
from azimuth.cluster.runtime.consistency.members import CheckInterrupted, serve_reads
from azimuth.cluster.runtime.logs.audit import RECIPIENT, Audited
from azimuth.cluster.runtime.logs.events import read_events
from azimuth.cluster.runtime.logs.reader import labels_of, read_files, slow_lines
from azimuth.cluster.runtime.node_process import NodeProcess
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.runtime.refresh import refresh_in_handler
from azimuth.cluster.runtime.settings.request import answer_settings
from azimuth.cluster.runtime.top.request import answer_top
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.shard.snapshot.bulk_load import Upload
from azimuth.cluster.shard.snapshot.manifest import decode as decode_manifest
from azimuth.cluster.types import Offset

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]

CHUNK_BYTES: Final = 1 << 20  # chunk size for data files; gRPC limits a message to 4 MB by default
PROGRESS_S: Final = 0.2
INFO_S: Final = 1.0


class AdminService(admin_pb2_grpc.AdminServicer):
    def __init__(self, process: NodeProcess) -> None:
        self._process = process
        self._upload: Upload | None = None

    @cached_property
    def _node_admin(self) -> NodeAdmin:
        return NodeAdmin(self._process.node, self._process.layout, asyncio.sleep)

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
        process, reply = self._process, await self._node_admin.Status(admin_pb2.StatusRequest())
        of_process = admin_pb2.StatusReply(
            engine_pid=process.engine_pid,
            engine_platform=process.transport.platform,
            isolated_from=process.isolated_from,
            uptime_ms=(process.now_us() - process.started_us) // 1000,
            counters=process.counters(),
            engine_trouble=""
            if process.engine is None
            else process.node.replica.outdated or process.engine.trouble,
            engine_deaths=0 if process.engine is None else process.engine.deaths_in_a_row,
            problems=process.problems(),
            blocked=bool(process.engine_pid and process.engine is not None and process.engine.busy_reply),
            replication=process.replication.status(),
        )
        reply.MergeFrom(of_process)
        return reply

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
            mismatches=[each.to_message() for each in result.mismatches.values()],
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
            replies = serve_reads(process.node, process.engine, next_request, first.added_ms / 1000)
            async with aclosing(replies):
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
        return await self._node_admin.Transfer(request)

    async def Snapshot(
        self, request: admin_pb2.SnapshotRequest, context: Context
    ) -> AsyncIterator[admin_pb2.SnapshotReply]:
        """Take a snapshot and stream its progress, its manifest and its data to the client.

        Ending the call cancels the request. The download continues even if the node deletes the snapshot
        meanwhile. The data file is read in a thread, no faster than the client receives it.
        """
        await self._admit(context)
        latest = _Latest()
        making = asyncio.ensure_future(self._process.snapshots.take(latest.set, request.cut))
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
                history = self._process.node.history.encoded
                yield admin_pb2.SnapshotReply(manifest=public.encode(), history=history)
                position = 0
                while chunk := await asyncio.to_thread(file.read, position, CHUNK_BYTES):
                    position += len(chunk)
                    yield admin_pb2.SnapshotReply(chunk=chunk)
        except (AzimuthError, OSError) as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        finally:
            if not making.cancel() and not making.cancelled() and making.exception() is None:
                self._process.snapshots.release(making.result()[0])

    async def Cut(self, request: admin_pb2.CutRequest, context: Context) -> admin_pb2.CutReply:
        await self._admit(context)
        return await self._node_admin.Cut(request)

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
            (entries,) = await _answer(partial(engine.ask, [("SLOWLOG", "GET", "-1")]), INFO_S)
        except TimeoutError:
            return b"", after
        commands = node.clients.lanes.slow_clients.attributed(
            SLOW, entries if isinstance(entries, list) else []
        )
        return slow_lines(commands, node.clients.table, engine.pid or 0, after, labels_of(self._process.spec))

    async def Top(self, request: admin_pb2.TopRequest, context: Context) -> admin_pb2.TopReply:
        await self._admit(context)
        process = self._process
        if process.engine is None or process.slow_log is None:
            return admin_pb2.TopReply(problem="it has no engine")
        return await answer_top(process.node, process.engine, process.slow_log, request)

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
        return await self._node_admin.MoveSlots(request)

    async def Slots(self, request: admin_pb2.SlotsRequest, context: Context) -> admin_pb2.SlotsReply:
        await self._admit(context)
        reply = await self._node_admin.Slots(request)
        reply.disk_id = self._process.data.stat().st_dev
        return reply

    async def SlotSizes(
        self, request: admin_pb2.SlotSizesRequest, context: Context
    ) -> admin_pb2.SlotSizesReply:
        await self._admit(context)
        return await self._node_admin.SlotSizes(request)

    async def WrittenKeys(
        self, request: admin_pb2.WrittenKeysRequest, context: Context
    ) -> admin_pb2.WrittenKeysReply:
        await self._admit(context)
        return await self._node_admin.WrittenKeys(request)

    async def ReadLog(self, request: admin_pb2.ReadLogRequest, context: Context) -> admin_pb2.ReadLogReply:
        await self._admit(context)
        try:
            answer: bytes = await _answer(partial(self._process.node.log_server.start, request.request), None)
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        return admin_pb2.ReadLogReply(answer=answer)

    async def CancelMoves(
        self, request: admin_pb2.CancelMovesRequest, context: Context
    ) -> admin_pb2.CancelMovesReply:
        await self._admit(context)
        return await self._node_admin.CancelMoves(request)

    async def Access(self, request: admin_pb2.AccessRequest, context: Context) -> admin_pb2.AccessReply:
        await self._admit(context)
        return await self._node_admin.Access(request)

    async def Settings(self, request: admin_pb2.SettingsRequest, context: Context) -> admin_pb2.SettingsReply:
        await self._admit(context)
        return await answer_settings(
            self._process.node, self._node_admin, self._process.settings, request.changes
        )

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
        return await self._node_admin.ChangeMembers(request)

    async def ChangeShards(
        self, request: admin_pb2.ChangeShardsRequest, context: Context
    ) -> admin_pb2.ChangeShardsReply:
        await self._admit(context)
        return await self._node_admin.ChangeShards(request)

    async def Introduce(
        self, request: admin_pb2.IntroduceRequest, context: Context
    ) -> admin_pb2.IntroduceReply:
        await self._admit(context)
        try:
            return await self._node_admin.Introduce(request)
        except (ConfigError, ValueError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
            raise AssertionError from None

    async def Layout(self, request: admin_pb2.LayoutRequest, context: Context) -> admin_pb2.LayoutReply:
        await self._admit(context, checks_recipient=False)  # the reply shows which node has this address
        return await self._node_admin.Layout(request)

    async def FirstStart(
        self, request: admin_pb2.FirstStartRequest, context: Context
    ) -> admin_pb2.FirstStartReply:
        await self._admit(context)
        return await self._node_admin.FirstStart(request)

    async def AcceptLoss(
        self, request: admin_pb2.AcceptLossRequest, context: Context
    ) -> admin_pb2.AcceptLossReply:
        await self._admit(context)
        reply = await self._node_admin.AcceptLoss(request)
        if not reply.has_restarted:
            self._process.archive.accept_loss()
        return reply

    async def Archive(self, request: admin_pb2.ArchiveRequest, context: Context) -> admin_pb2.ArchiveReply:
        await self._admit(context)
        return self._process.archive.answer(request)


async def _answer[T](ask: Callable[[Callable[[T], None]], None], timeout_s: float | None) -> T:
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
