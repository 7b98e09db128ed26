"""Runs the same read commands on the primary and on its replicas at one log offset.

Clients keep writing, and a replica is always somewhat behind. A `ReadAtOffset` call per replica aligns them:

1. The replica pauses its feed and answers. It still appends to its log and acknowledges entries.
2. The primary runs the commands in a transaction and learns its offset, which no replica has passed.
3. The replica feeds its engine up to exactly that offset, runs the commands, and resumes.

The offset may be uncommitted in step 2, and another leader could commit other bytes of the same length. So a
reading counts only if the primary has served without interruption until all replicas have answered.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Final

import grpc
import msgpack

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node import Node
from azimuth.cluster.runtime.consistency.compare import BATCH_KEYS, Readings
from azimuth.cluster.runtime.consistency.engine_reads import (
    EngineReader,
    ReadFailed,
    comparable,
    connect,
    is_allowed,
)
from azimuth.cluster.runtime.net.admin_proxy import MESSAGE_BYTES_MAX
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.runtime.refresh import refresh_in_handler
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.system.security.tls import Identity
from azimuth.cluster.types import NodeId, Offset
from azimuth.cluster.value_types.comparison import Command, Replies

PAUSE_S_MAX: Final = 1.0  # how long a replica waits for the offset with its feed paused
CATCH_UP_S_MAX: Final = 5.0  # how long it may then take to reach the offset
CALL_TIMEOUT_S: Final = 10.0
SLOW_READ_FACTOR: Final = 3  # a slow read is repeated with so many times its duration added to these timeouts
ADDED_S_MAX: Final = 120.0
RETRY_S: Final = 0.3
ROLE_POLL_S: Final = 0.01
_CHANNEL_OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 200),
)
_make_stub: Any = admin_pb2_grpc.AdminStub  # generated code, not annotated


class CheckInterrupted(AzimuthError):
    """The error that aborts a consistency check because this node is no longer the primary or its engine does
    not answer."""


# -- on a replica ------------------------------------------------------------------------------------------


def pause_timeout_s(node: Node) -> float:
    """Return how long a replica waits for the offset with its feed paused. The primary waits half as long for
    the replicas to pause, which takes up to four round trips on a new connection."""
    return PAUSE_S_MAX + 8 * node.settings.raft.round_trip_ms / 1000


async def serve_reads(
    node: Node,
    engine: ValkeyEngine,
    next_request: Callable[[], Awaitable[admin_pb2.ReadAtOffsetRequest]],
    added_s: float = 0,
) -> AsyncGenerator[admin_pb2.ReadAtOffsetReply]:
    """Run one batch of consistency check reads on this replica, and yield the responses for the primary.

    1. Pauses replication into the engine, and yields an empty response as confirmation.
    2. Awaits `next_request()`, which returns a replication offset and the commands.
    3. Lets the engine reach that offset, runs the commands, and yields their replies.

    `added_s` lengthens the timeouts of steps 2 and 3. Raises ReadFailed or TimeoutError.
    """
    term = node.raft.term

    def check_role() -> None:
        # A node that is elected must apply its whole log, so the pause may not outlast the term.
        refresh_in_handler(node)
        if node.raft.term != term or node.replica.serving is not Serving.REPLICA:
            raise ReadFailed(f"it is {node.replica.serving.value}, or the shard has another leader")

    check_role()
    offset_timeout_s, read_timeout_s = pause_timeout_s(node) + added_s, CATCH_UP_S_MAX + added_s
    async with connect(engine) as reader:
        with engine.pause_feed(offset_timeout_s + read_timeout_s) as pause:
            yield admin_pb2.ReadAtOffsetReply()
            waiting = asyncio.ensure_future(next_request())
            try:
                async with asyncio.timeout(offset_timeout_s):
                    while not (await asyncio.wait([waiting], timeout=ROLE_POLL_S))[0]:
                        check_role()
            finally:
                waiting.cancel()
            request = waiting.result()
            commands = msgpack.unpackb(request.commands, use_list=False)
            if not all(map(is_allowed, commands)):
                raise ReadFailed("it does not know a command of the check")
            pause.feed_up_to(Offset(request.offset))
            async with asyncio.timeout(read_timeout_s):
                await reader.wait_for_offset(Offset(request.offset), check_role)
                replies = await reader.read(request.database, commands)
            if not pause.is_active:
                raise ReadFailed("its engine was fed past the offset")
    payload = replies if request.verbatim else await comparable(commands, replies)
    yield admin_pb2.ReadAtOffsetReply(replies=msgpack.packb(payload))


# -- on the primary ----------------------------------------------------------------------------------------


class ShardMembers:
    """The primary's connections to its own engine and to its replicas, for one pass of the consistency check.
    Close it afterwards.

    A replica that keeps failing for `retry_for_s` is excluded from the rest of the pass, and `skipped` holds
    the reason. Every read raises CheckInterrupted once this node has stopped being the primary, even briefly.
    """

    def __init__(
        self,
        node: Node,
        reader: EngineReader,
        replicas: Sequence[NodeSpec],
        identity: Identity | None,
        *,
        lock: asyncio.Lock,
        mismatches: Callable[[], list[admin_pb2.Mismatch]],
        throttle: Callable[[float], Awaitable[None]],
        retry_for_s: float,
        reads_during_client_pause: bool,
    ) -> None:
        """Open gRPC channels to `replicas` for one pass of the consistency check.

        * `lock` prevents concurrent checks from pausing a replica's replication at the same time.
        * `mismatches()` returns the keys known to differ. The replicas receive this list with each read, so
          that a new primary still has it after a failover.
        * `throttle(seconds)` is awaited after each read to slow the check down. `seconds` is the duration of
          that read.
        * Unless `reads_during_client_pause`, a read fails during CLIENT PAUSE, and is retried.
        """
        self.primary = node.node_id
        self.has_field_expiry = node.clients.table is not None and any(
            spec.name == "hpexpiretime" for spec in node.clients.table.all_specs()
        )
        self.has_modules = node.clients.table is not None and any(
            spec.family for spec in node.clients.table.added_specs
        )
        self.skipped: dict[NodeId, str] = {}
        self._node = node
        self._reader = reader
        self._lock = lock
        self._mismatches = mismatches
        self._throttle = throttle
        self._retry_for_s = retry_for_s
        self._reads_during_client_pause = reads_during_client_pause
        self._service = self._term_of_service()
        self._channels = {spec.id: _open_channel(spec, identity) for spec in replicas}
        self._stubs = {replica: _make_stub(channel) for replica, channel in self._channels.items()}

    @property
    def replicas(self) -> list[NodeId]:
        """The replicas that are still part of this consistency check. Replicas that kept failing are
        excluded."""
        return [replica for replica in self._stubs if replica not in self.skipped]

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close(None)

    def _term_of_service(self) -> tuple[Serving, int, int]:
        node = self._node
        return node.replica.serving, node.replica.serving_since_us, node.raft.term

    def _check_service(self) -> None:
        if self._term_of_service() != self._service or self._service[0] is not Serving.PRIMARY:
            raise CheckInterrupted(f"{self.primary} is no longer the primary")

    async def read_primary(self, database: int, commands: Sequence[Command]) -> Replies:
        self._check_service()
        started = time.monotonic()
        try:
            replies = await self._reader.read(database, commands)
        except ReadFailed as error:
            raise CheckInterrupted(f"{self.primary} cannot be read: {error}") from None
        await self._throttle(time.monotonic() - started)
        return replies

    async def read_all(self, database: int, commands: Sequence[Command]) -> Readings:
        return await self._read(self.replicas, database, commands, verbatim=False)

    async def scan_replica(self, replica: NodeId, database: int, cursor: bytes) -> tuple[bytes, list[bytes]]:
        scan = (b"SCAN", cursor, b"COUNT", b"%d" % BATCH_KEYS)
        found = await self._read([replica], database, [scan], verbatim=True)
        next_cursor, keys = found.replicas[replica][0] if found.replicas else (b"0", [])
        return next_cursor, keys

    async def wait_before_recheck(self) -> None:
        await asyncio.sleep(RETRY_S)

    async def _read(
        self, replicas: list[NodeId], database: int, commands: Sequence[Command], *, verbatim: bool
    ) -> Readings:
        """Run `commands` on the primary and on `replicas` at the same replication offset, and retry until all
        have answered. After `retry_for_s`, exclude the replicas that still fail. With `verbatim`, replicas
        return long strings in full instead of their hashes."""
        deadline = time.monotonic() + self._retry_for_s
        while True:
            async with self._lock:
                started = time.monotonic()
                try:
                    found, failures = await self._try_read(replicas, database, commands, verbatim)
                except ReadFailed as error:
                    if time.monotonic() >= deadline:
                        raise CheckInterrupted(f"{self.primary} cannot be read: {error}") from None
                    found, failures = None, {}
            self._check_service()
            await self._throttle(time.monotonic() - started)
            if found is not None and (not failures or time.monotonic() >= deadline):
                self.skipped |= failures
                return found
            await asyncio.sleep(RETRY_S)

    async def _try_read(
        self,
        replicas: list[NodeId],
        database: int,
        commands: Sequence[Command],
        verbatim: bool,
        added_s: float = 0,
    ) -> tuple[Readings, dict[NodeId, str]]:
        """Try to run `commands` on the primary and on `replicas` at the same replication offset. Return
        the replies, and an error message for each replica that failed. Raises ReadFailed if the primary's own
        read fails.

        A module's value may be read in one command, however large it is. So if a replica has failed and the
        primary was slow too, the read is repeated once, with `added_s` more for each timeout.
        """
        call_timeout_s = CALL_TIMEOUT_S + added_s
        calls = {replica: self._stubs[replica].ReadAtOffset(timeout=call_timeout_s) for replica in replicas}
        failures: dict[NodeId, str] = {}

        async def exchange(request: admin_pb2.ReadAtOffsetRequest, timeout_s: float) -> dict[NodeId, bytes]:
            asked = [replica for replica in replicas if replica not in failures]
            work = (asyncio.wait_for(_exchange(calls[replica], request), timeout_s) for replica in asked)
            answers = {}
            for replica, answer in zip(
                asked, await asyncio.gather(*work, return_exceptions=True), strict=True
            ):
                if isinstance(answer, bytes):
                    answers[replica] = answer
                elif isinstance(answer, (ReadFailed, TimeoutError)):
                    failures[replica] = str(answer) or "it does not answer"
                else:
                    raise answer
            return answers

        try:
            # A replica that does not answer must not keep the others paused until they give up.
            pause = admin_pb2.ReadAtOffsetRequest(
                term=self._service[2], mismatches=self._mismatches(), added_ms=round(1000 * added_s)
            )
            await exchange(pause, pause_timeout_s(self._node) / 2)
            if self._node.clients.is_paused and not self._reads_during_client_pause:
                raise ReadFailed("its clients are paused, and a read would delete expired keys")
            unpaused, started = len(failures), time.monotonic()
            offset, ours = await self._reader.read_as_primary(database, commands)
            own_s = time.monotonic() - started
            request = admin_pb2.ReadAtOffsetRequest(
                offset=offset, database=database, commands=msgpack.packb(commands), verbatim=verbatim
            )
            answers = await exchange(request, call_timeout_s)
        finally:
            for call in calls.values():
                call.cancel()
        started = time.monotonic()
        ours = await comparable(commands, ours)
        own_s += time.monotonic() - started
        if len(failures) > unpaused and own_s > PAUSE_S_MAX / 2 and not added_s:
            added_s = min(SLOW_READ_FACTOR * own_s, ADDED_S_MAX)
            return await self._try_read(replicas, database, commands, verbatim, added_s)
        theirs = {replica: msgpack.unpackb(answer) for replica, answer in answers.items()}
        return Readings(ours, theirs), failures


async def _exchange(call: Any, request: admin_pb2.ReadAtOffsetRequest) -> bytes:
    """Send `request` to a replica on the gRPC stream `call`, and return the encoded command replies from its
    response. Raises ReadFailed."""
    try:
        await call.write(request)
        reply = await call.read()
    except grpc.RpcError, asyncio.InvalidStateError:
        reply = None
    if isinstance(reply, admin_pb2.ReadAtOffsetReply):
        return reply.replies
    match await call.code():
        case grpc.StatusCode.FAILED_PRECONDITION:
            raise ReadFailed(await call.details())
        case grpc.StatusCode.UNIMPLEMENTED:
            raise ReadFailed("it runs a version of Azimuth without the check")
        case _:
            raise ReadFailed("it does not answer")


def _open_channel(spec: NodeSpec, identity: Identity | None) -> grpc.aio.Channel:
    address = f"{spec.host}:{spec.peer_port}"
    if identity is None:
        return grpc.aio.insecure_channel(address, options=_CHANNEL_OPTIONS)
    return grpc.aio.secure_channel(
        address, identity.caller(), [*_CHANNEL_OPTIONS, *identity.wanting(spec.id)]
    )
