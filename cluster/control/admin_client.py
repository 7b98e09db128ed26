"""The command line's side of the Admin service (proto/admin.proto): ask nodes, many at once, and never hang.
Times to answer are those of a quiet machine; a slow one gets more (slowness.py).

Synchronous on purpose: commands and the demo have no event loop. A node that does not answer is an answer too
(dead, paused, starting), so the plural calls leave it out and the single ones raise `Unreachable`.

gRPC runs in a thread of the client's own. Ctrl-C and SIGTERM raise in the main thread, and an exception that
lands inside gRPC leaves a channel that can never be closed (seen with 1.85: `Channel.close` waits for ever).
"""

import json
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import Any

# Left to itself, gRPC's C core writes its own lines to our terminal.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import grpc

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.audit import metadata
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.runtime.security.tls import Identity
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.types import NodeId, ShardId

CLOSE_TIMEOUT_S = 2.0
WATCH_S = 1.0

# A node that was killed is tried again at once when it is back, not after gRPC's two minutes.
_CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    (
        "grpc.min_reconnect_backoff_ms",
        5_000,
    ),  # for one attempt, TLS included; one that is refused ends at once
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)
_make_stub: Any = admin_pb2_grpc.AdminStub  # generated code, not annotated


class Unreachable(AzimuthError):
    """The node did not answer in time."""


class _CallThread:
    """Runs functions one after the other in a daemon thread."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        threading.Thread(target=self._run, name="admin-client", daemon=True).start()

    def begin(self, function: Callable[[], Any]) -> "Future[Any]":
        answer: Future[Any] = Future()
        self._jobs.put((partial(copy_context().run, function), answer))  # it says on whose behalf (audit.py)
        return answer

    def call(self, function: Callable[[], Any], timeout_s: float | None = None) -> Any:
        return self.begin(function).result(timeout_s)

    def end(self) -> None:
        self._jobs.put(None)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            function, answer = job
            try:
                answer.set_result(function())
            except Exception as error:
                answer.set_exception(error)


class AdminClient:
    """Connections to the admin services of some nodes, made when first needed. Not for several threads at
    once.
    """

    def __init__(self, nodes: Iterable[NodeSpec], identity: Identity | None = None) -> None:
        """`identity`: the caller's certificate, in a cluster with TLS."""
        self._identity = identity
        self._addresses = {node.id: f"{node.host}:{node.peer_port}" for node in nodes}
        self._channels: dict[NodeId, grpc.Channel] = {}
        self._stubs: dict[NodeId, Any] = {}
        self._thread: _CallThread | None = None

    def learn(self, nodes: Iterable[NodeSpec]) -> None:
        """They may have come since."""
        self._addresses |= {node.id: f"{node.host}:{node.peer_port}" for node in nodes}

    def __enter__(self) -> "AdminClient":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Idempotent. Waits at most CLOSE_TIMEOUT_S for a call that was under way."""
        if self._thread is not None:
            with suppress(TimeoutError):
                self._thread.call(self._close_channels, CLOSE_TIMEOUT_S)
            self._thread.end()
            self._thread = None

    def _close_channels(self) -> None:
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()
        self._stubs.clear()

    def statuses(
        self, nodes: Sequence[NodeId], timeout_s: float = 1.0
    ) -> dict[NodeId, admin_pb2.StatusReply]:
        """Status of every node that answers."""
        return self._ask_all(nodes, lambda stub: stub.Status, admin_pb2.StatusRequest(), timeout_s)

    def engine_reports(
        self, nodes: Sequence[NodeId], timeout_s: float = 2.0
    ) -> dict[NodeId, admin_pb2.EngineInfoReply]:
        """Engine and machine of every node that answers."""
        return self._ask_all(nodes, lambda stub: stub.EngineInfo, admin_pb2.EngineInfoRequest(), timeout_s)

    def events(self, nodes: Sequence[NodeId], timeout_s: float = 5.0) -> dict[NodeId, bytes]:
        """What every node that answers has seen, as lines of JSON."""
        answers = self._ask_all(nodes, lambda stub: stub.Events, admin_pb2.EventsRequest(), timeout_s)
        return {node: reply.lines for node, reply in answers.items()}

    def logs(
        self, log: str, after: Mapping[NodeId, str], timeout_s: float = 5.0
    ) -> dict[NodeId, admin_pb2.LogsReply]:
        """What a log of each of these nodes has gained since a position; of those that answer."""
        requests = {node: admin_pb2.LogsRequest(log=log, after=position) for node, position in after.items()}
        return self._ask_each(requests, lambda stub: stub.Logs, timeout_s)

    def keys(
        self, nodes: Sequence[NodeId], provider: str = "", timeout_s: float = 60.0
    ) -> dict[NodeId, admin_pb2.KeysReply]:
        """How every node that answers keeps its key; with `provider` it is wrapped anew."""
        request = admin_pb2.KeysRequest(provider=provider)
        return self._ask_all(nodes, lambda stub: stub.Keys, request, timeout_s)

    def digests(
        self, nodes: Sequence[NodeId], timeout_s: float = 30.0
    ) -> dict[NodeId, admin_pb2.DigestReply]:
        """Digest of every node that answers and has an engine."""
        return self._ask_all(nodes, lambda stub: stub.Digest, admin_pb2.DigestRequest(), timeout_s)

    def isolate(self, node: NodeId, azs: Sequence[str], timeout_s: float = 2.0) -> None:
        """Cut this node's links to and from the nodes of these AZs, heal all others. Raises Unreachable."""
        self._ask(node, lambda stub: stub.Isolate, admin_pb2.IsolateRequest(azs=sorted(azs)), timeout_s)

    def transfer(
        self, node: NodeId, to: NodeId | None = None, timeout_s: float = 5.0
    ) -> admin_pb2.TransferReply:
        """Ask a leader to hand over, to the most caught-up node if `to` is None. Raises Unreachable."""
        reply: admin_pb2.TransferReply = self._ask(
            node, lambda stub: stub.Transfer, admin_pb2.TransferRequest(to_node=to or ""), timeout_s
        )
        return reply

    def access(
        self, node: NodeId, action: str = "", fields: dict[str, Any] | None = None, timeout_s: float = 15.0
    ) -> admin_pb2.AccessReply:
        """Users and ACLs as a node knows them; with an action, changed so. Raises Unreachable."""
        request = admin_pb2.AccessRequest(action=action, fields=json.dumps(fields or {}).encode())
        reply: admin_pb2.AccessReply = self._ask(node, lambda stub: stub.Access, request, timeout_s)
        return reply

    def change_members(
        self,
        node: NodeId,
        comes: Sequence[NodeSpec],
        goes: Sequence[NodeId],
        *,
        can_serve: bool,
        timeout_s: float = 5.0,
    ) -> admin_pb2.ChangeMembersReply:
        """Let a shard's leader go on to take `comes` in place of `goes`. Raises Unreachable."""
        request = admin_pb2.ChangeMembersRequest(
            comes=members_of(comes).encode() if comes else b"", goes=goes, can_serve=can_serve
        )
        reply: admin_pb2.ChangeMembersReply = self._ask(
            node, lambda stub: stub.ChangeMembers, request, timeout_s
        )
        return reply

    def introduce(self, node: NodeId, record: MembersRecord, timeout_s: float = 5.0) -> None:
        """Tell a node of a shard that is new, or gone. Raises Unreachable."""
        request = admin_pb2.IntroduceRequest(shard=record.shard, version=record.version, members=record.data)
        self._ask(node, lambda stub: stub.Introduce, request, timeout_s)

    def accept_loss(self, node: NodeId, timeout_s: float = 5.0) -> None:
        """Allow a node without a log to form its shard again. Raises Unreachable."""
        self._ask(node, lambda stub: stub.AcceptLoss, admin_pb2.AcceptLossRequest(), timeout_s)

    def move_slots(
        self, node: NodeId, slots: Sequence[str], to: ShardId, hold_ms: int = 0, timeout_s: float = 5.0
    ) -> admin_pb2.MoveSlotsReply:
        """Begin to give slots of this primary's shard to another one. Raises Unreachable."""
        request = admin_pb2.MoveSlotsRequest(slots=slots, to_shard=to, hold_ms=hold_ms)
        reply: admin_pb2.MoveSlotsReply = self._ask(node, lambda stub: stub.MoveSlots, request, timeout_s)
        return reply

    def slots(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, admin_pb2.SlotsReply]:
        """Where the moved slots are, as every node knows it that answers."""
        return self._ask_all(nodes, lambda stub: stub.Slots, admin_pb2.SlotsRequest(), timeout_s)

    def load(self, node: NodeId, step: Mapping[str, Any], timeout_s: float = 15.0) -> bool:
        """One step of giving a data file to this primary. False if it refuses, or does not answer."""
        answers = self._ask_all([node], lambda stub: stub.Load, admin_pb2.LoadRequest(**step), timeout_s)
        return node in answers and answers[node].accepted

    def snapshot(
        self, node: NodeId, on_reply: Callable[[admin_pb2.SnapshotReply], None], silent_s: float = 600.0
    ) -> None:
        """Let a node make a snapshot of its shard. `on_reply` is given each reply, in a thread of ours, and
        ends the call by raising. Raises Unreachable when the node is gone, will not, or says nothing for
        `silent_s` seconds. An exception in the calling thread, such as Ctrl-C, cancels the call.
        """
        request = admin_pb2.SnapshotRequest()
        self._stream(node, lambda stub: stub.Snapshot, request, on_reply, silent_s, "makes no snapshot")

    def check(
        self, node: NodeId, on_reply: Callable[[admin_pb2.CheckReply], None], silent_s: float = 30.0
    ) -> None:
        """Let a primary compare its shard's members. Calls `on_reply` and raises as `snapshot` does."""
        request = admin_pb2.CheckRequest()
        self._stream(node, lambda stub: stub.Check, request, on_reply, silent_s, "did not finish the check")

    def _stream(
        self,
        node: NodeId,
        method: Callable[[Any], Any],
        request: object,
        on_reply: Callable[[Any], None],
        silent_s: float,
        failure: str,
    ) -> None:
        """Pass each reply of a streaming call to `on_reply`. `failure` begins the text of Unreachable."""
        calls: list[Any] = []
        heard = time.monotonic()

        def receive() -> None:
            nonlocal heard
            calls.append(method(self._stub(node))(request, metadata=metadata()))
            try:
                for reply in calls[0]:
                    heard = time.monotonic()
                    on_reply(reply)
            finally:
                calls[0].cancel()

        try:
            self._call_watched(receive, lambda: time.monotonic() - heard < silent_s)
        except grpc.RpcError as error:
            said = error.details() if isinstance(error, grpc.Call) else ""
            raise Unreachable(f"node {node} {failure}: {said or _why(error)}") from None
        except TimeoutError:
            raise Unreachable(f"node {node} {failure}: silent for {silent_s:.0f} s") from None
        finally:
            for call in calls:
                call.cancel()

    def _call_watched(self, function: Callable[[], None], alive: Callable[[], bool]) -> None:
        """Raises TimeoutError once `alive` says no."""
        if self._thread is None:
            self._thread = _CallThread()
        answer = self._thread.begin(function)
        while True:
            try:
                answer.result(WATCH_S)
                return
            except TimeoutError:
                if answer.done() or not alive():
                    raise

    def _stub(self, node: NodeId) -> Any:
        if node not in self._stubs:
            self._channels[node] = self._channel(node)
            self._stubs[node] = _make_stub(self._channels[node])
        return self._stubs[node]

    def _channel(self, node: NodeId) -> grpc.Channel:
        address, identity = self._addresses[node], self._identity
        if identity is None:
            return grpc.insecure_channel(address, options=_CHANNEL_OPTIONS)
        options = [*_CHANNEL_OPTIONS, *identity.wanting(node)]
        return grpc.secure_channel(address, identity.caller(), options=options)

    def _call(self, function: Callable[[], Any]) -> Any:
        if self._thread is None:
            self._thread = _CallThread()
        return self._thread.call(function)

    def _ask(self, node: NodeId, method: Callable[[Any], Any], request: object, timeout_s: float) -> Any:
        try:
            limit_s = timeout_s * slowness()
            options: dict[str, Any] = {"timeout": limit_s, "wait_for_ready": True, "metadata": metadata()}
            return self._call(lambda: method(self._stub(node))(request, **options))
        except grpc.RpcError as error:
            raise Unreachable(
                f"node {node} does not answer on {self._addresses[node]} ({_why(error)})"
            ) from None

    def _ask_all(
        self, nodes: Sequence[NodeId], method: Callable[[Any], Any], request: object, timeout_s: float
    ) -> dict[NodeId, Any]:
        return self._ask_each(dict.fromkeys(nodes, request), method, timeout_s)

    def _ask_each(
        self, requests: Mapping[NodeId, object], method: Callable[[Any], Any], timeout_s: float
    ) -> dict[NodeId, Any]:
        limit_s = timeout_s * slowness()
        answers: dict[NodeId, Any] = self._call(lambda: self._gather(requests, method, limit_s))
        return answers

    def _gather(
        self, requests: Mapping[NodeId, object], method: Callable[[Any], Any], timeout_s: float
    ) -> dict[NodeId, Any]:
        calls = {
            node: method(self._stub(node)).future(request, timeout=timeout_s, metadata=metadata())
            for node, request in requests.items()
        }
        answers: dict[NodeId, Any] = {}
        for node, call in calls.items():
            try:
                answers[node] = call.result()
            except (grpc.RpcError, grpc.FutureCancelledError):
                continue
        return answers


def _why(error: grpc.RpcError) -> str:
    code = error.code() if isinstance(error, grpc.Call) else None
    return code.name.lower().replace("_", " ") if code is not None else "unknown error"
