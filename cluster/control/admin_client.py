"""Synchronous client of the Admin service (proto/admin.proto). It calls many nodes in parallel, with
timeouts.

The timeouts suit an unloaded machine and are scaled up on a slow one (slowness.py). The client is synchronous
because commands and the demo have no event loop.

gRPC runs in a dedicated thread. Ctrl-C and SIGTERM raise in the main thread, and an exception inside gRPC
leaves a channel that can never be closed (seen with 1.85: `Channel.close` blocks forever).
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

# By default, gRPC's C core logs to the user's terminal.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

from typing import Final

import grpc

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.audit import metadata
from azimuth.cluster.control.slowness import SystemClock, slowness
from azimuth.cluster.errors import UnsupportedRelease
from azimuth.cluster.operations.admin import CALL_ROUND_TRIPS, Admin, Unreachable
from azimuth.cluster.runtime.delayed_start import delay_reason
from azimuth.cluster.runtime.logs.audit import RECIPIENT
from azimuth.cluster.runtime.net.resolver import is_ip_address, look_up
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.system.security.tls import Identity
from azimuth.cluster.types import NodeId

CLOSE_TIMEOUT_S = 2.0
WATCH_S = 1.0

# Reconnect to a restarted node at once, instead of after gRPC's default backoff of up to two minutes.
_CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    (
        "grpc.min_reconnect_backoff_ms",
        5_000,
    ),  # timeout of one attempt, including TLS; a refused connection fails at once
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),  # a reply of `ReadLog` holds at least one whole log entry
    ("grpc.use_local_subchannel_pool", 1),
)
_make_stub: Any = admin_pb2_grpc.AdminStub  # generated code, not annotated


class _CallThread:
    """A daemon thread that runs submitted functions one at a time."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        threading.Thread(target=self._run, name="admin-client", daemon=True).start()

    def begin(self, function: Callable[[], Any]) -> Future[Any]:
        answer: Future[Any] = Future()
        # The context names the acting user (audit.py)
        self._jobs.put((partial(copy_context().run, function), answer))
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


class AdminClient(Admin):
    """Connections to the Admin services of a set of nodes, opened on first use. Not thread-safe."""

    def __init__(
        self,
        nodes: Iterable[NodeSpec],
        identity: Identity | None = None,
        round_trip_ms: int = 0,
        cluster_id: str = "",
        upgrade_steps: Callable[[], list[str]] = list,
    ) -> None:
        """Create a client for `nodes`. In a cluster with TLS, `identity` is the caller's certificate. All
        timeouts are extended for nodes that are up to `round_trip_ms` away. With `cluster_id`, a node
        refuses the requests that are meant for another node or cluster."""
        super().__init__(nodes, cluster_id, SystemClock(), upgrade_steps)
        self._network_s = CALL_ROUND_TRIPS * round_trip_ms / 1000
        self._identity = identity
        self._channels: dict[tuple[NodeId, str], grpc.Channel] = {}  # by node and address
        self._stubs: dict[tuple[NodeId, str], Any] = {}
        self._thread: _CallThread | None = None
        # Why each node failed the last call to several nodes, if it waits for an outside service to start.
        self.start_delays: dict[NodeId, str] = {}

    def close(self) -> None:
        """Close all channels, waiting at most CLOSE_TIMEOUT_S for a call in progress. Idempotent."""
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

    def events(self, nodes: Sequence[NodeId], timeout_s: float = 5.0) -> dict[NodeId, bytes]:
        """Return the event log, as JSON lines, of each of `nodes` that answers."""
        answers = self._call_all(nodes, "Events", admin_pb2.EventsRequest(), timeout_s)
        return {node: reply.lines for node, reply in answers.items()}

    def logs(
        self, log: str, after: Mapping[NodeId, str], timeout_s: float = 5.0
    ) -> dict[NodeId, admin_pb2.LogsReply]:
        """Fetch new lines of the log named `log` from several nodes. `after` maps each node to the position
        up to which its log was already read. Unreachable nodes are left out of the result."""
        requests = {node: admin_pb2.LogsRequest(log=log, after=position) for node, position in after.items()}
        return self.call_each(requests, "Logs", timeout_s)

    def keys(
        self, nodes: Sequence[NodeId], provider: str = "", timeout_s: float = 60.0
    ) -> dict[NodeId, admin_pb2.KeysReply]:
        """Return the encryption key state of each of `nodes` that answers.

        Passing `provider`, such as `kms:KEY`, also rotates the master key: each node first re-encrypts its
        data keys with the master key from that provider.
        """
        request = admin_pb2.KeysRequest(provider=provider)
        return self._call_all(nodes, "Keys", request, timeout_s)

    def digests(
        self, nodes: Sequence[NodeId], timeout_s: float = 30.0
    ) -> dict[NodeId, admin_pb2.DigestReply]:
        """Return the data digest of each of `nodes` that answers and has an engine."""
        return self._call_all(nodes, "Digest", admin_pb2.DigestRequest(), timeout_s)

    def scripts_and_indexes(self, node: NodeId, timeout_s: float = 30.0) -> admin_pb2.ScriptsAndIndexesReply:
        """Return the cached scripts and the index definitions of the primary `node`. Raises Unreachable."""
        request = admin_pb2.ScriptsAndIndexesRequest()
        reply: admin_pb2.ScriptsAndIndexesReply = self.call(node, "ScriptsAndIndexes", request, timeout_s)
        return reply

    def read_log(self, node: NodeId, request: bytes, timeout_s: float) -> bytes:
        """Send `node` a request of the change feed, and return the answer. Raises Unreachable, at once if the
        node is down, or UnsupportedRelease if it has no change feed."""
        message, limit_s = admin_pb2.ReadLogRequest(request=request), self._limit_s([node], timeout_s)
        try:
            options = {"timeout": limit_s, "metadata": self._metadata(node)}
            return bytes(self._call(lambda: self._stub(node).ReadLog(message, **options)).answer)
        except grpc.RpcError as error:
            kind = UnsupportedRelease if _why(error) == "unimplemented" else Unreachable
            raise kind(f"it does not answer on {self.addresses[node]} ({_why(error)})") from None

    def isolate(self, node: NodeId, azs: Sequence[str], timeout_s: float = 2.0) -> None:
        """Cut the links between `node` and the nodes in `azs`, and heal its other links. Raises
        Unreachable."""
        self.call(node, "Isolate", admin_pb2.IsolateRequest(azs=sorted(azs)), timeout_s)

    def load(self, node: NodeId, step: Mapping[str, Any], timeout_s: float = 15.0) -> bool:
        """Send one request of a bulk load, which uploads a data file to the primary `node`.

        `step` holds the fields of the `LoadRequest` message. Returns whether the node answered and accepted
        the request.
        """
        answers = self._call_all([node], "Load", admin_pb2.LoadRequest(**step), timeout_s)
        return node in answers and answers[node].accepted

    def replication(
        self, node: NodeId, request: admin_pb2.ReplicationRequest, timeout_s: float = 40.0
    ) -> admin_pb2.ReplicationReply:
        """Ask the primary `node` to start, promote or cancel a live migration. Raises Unreachable, at once if
        the node is down."""
        replies = self._call_all([node], "Replication", request, timeout_s)
        if node not in replies:
            raise Unreachable(f"node {node} does not answer on {self.addresses[node]}")
        reply: admin_pb2.ReplicationReply = replies[node]
        return reply

    def source(
        self, nodes: Sequence[NodeId], request: admin_pb2.SourceRequest, timeout_s: float = 25.0
    ) -> dict[NodeId, admin_pb2.SourceReply]:
        """Return the state of a migration's source, as read by each of `nodes` that answers."""
        return self._call_all(nodes, "Source", request, timeout_s)

    def snapshot(
        self,
        node: NodeId,
        on_reply: Callable[[admin_pb2.SnapshotReply], None],
        silent_s: float = 60.0,
        cut: int = 0,
    ) -> None:
        """Ask `node` for a new snapshot of its shard, or for the one that it has saved for the consistent
        `cut`, and pass each streamed reply to `on_reply`.

        `on_reply` runs in the client's thread and can end the call by raising. An exception in the calling
        thread, such as Ctrl-C, cancels the call. Raises Unreachable if the node is down, refuses, or sends
        nothing for `silent_s` seconds.
        """
        request = admin_pb2.SnapshotRequest(cut=cut)
        self._stream(node, "Snapshot", request, on_reply, silent_s, "makes no snapshot")

    def check(
        self, node: NodeId, on_reply: Callable[[admin_pb2.CheckReply], None], silent_s: float = 30.0
    ) -> None:
        """Run a consistency check, in which the primary `node` compares its keys with those of its replicas.

        `on_reply` is called with each streamed reply, in the client's thread. Raises Unreachable if the node
        is down, refuses, or sends nothing for `silent_s` seconds.
        """
        request = admin_pb2.CheckRequest()
        self._stream(node, "Check", request, on_reply, silent_s, "did not finish the check")

    def _stream(
        self,
        node: NodeId,
        method: str,
        request: object,
        on_reply: Callable[[Any], None],
        silent_s: float,
        failure: str,
    ) -> None:
        """Make a streaming gRPC call to `node`, and pass each reply to `on_reply`. `method` is the name of
        the RPC. Raises Unreachable, with `failure` in the message, if the call fails or no reply
        comes for `silent_s` seconds."""
        calls: list[Any] = []
        last_reply_at = time.monotonic()

        def receive() -> None:
            nonlocal last_reply_at
            calls.append(getattr(self._stub(node), method)(request, metadata=self._metadata(node)))
            try:
                for reply in calls[0]:
                    last_reply_at = time.monotonic()
                    on_reply(reply)
            finally:
                calls[0].cancel()

        try:
            self._call_watched(receive, lambda: time.monotonic() - last_reply_at < silent_s)
        except grpc.RpcError as error:
            reason = error.details() if isinstance(error, grpc.Call) else ""
            raise Unreachable(f"node {node} {failure}: {reason or _why(error)}") from None
        except TimeoutError:
            raise Unreachable(f"node {node} {failure}: silent for {silent_s:.0f} s") from None
        finally:
            for call in calls:
                call.cancel()

    def _call_watched(self, function: Callable[[], None], alive: Callable[[], bool]) -> None:
        """Run `function` in the client's gRPC thread and wait for it to finish.

        While waiting, periodically calls the liveness check `alive`, and raises TimeoutError if that returns
        False.
        """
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

    def _metadata(self, node: NodeId) -> tuple[tuple[str, str | bytes], ...]:
        recipient = [(RECIPIENT, f"{self.cluster_id}/{node}".encode())] if self.cluster_id else []
        return *metadata(), *recipient

    def _stub(self, node: NodeId) -> Any:
        target = node, self.addresses[node]
        if target not in self._stubs:
            self._channels[target] = self._channel(node)
            self._stubs[target] = _make_stub(self._channels[target])
        return self._stubs[target]

    def _channel(self, node: NodeId) -> grpc.Channel:
        address, identity = self.addresses[node], self._identity
        if identity is None:
            return grpc.insecure_channel(address, options=_CHANNEL_OPTIONS)
        options = [*_CHANNEL_OPTIONS, *identity.wanting(node)]
        return grpc.secure_channel(address, identity.caller(), options=options)

    def _call(self, function: Callable[[], Any]) -> Any:
        if self._thread is None:
            self._thread = _CallThread()
        return self._thread.call(function)

    def _limit_s(self, nodes: Iterable[NodeId], timeout_s: float) -> float:
        """Return the deadline for calls to `nodes`: `timeout_s`, extended for a slow machine, a long distance
        and slow name lookups."""
        hosts = (self.addresses[node].rpartition(":")[0] for node in nodes)
        return timeout_s * slowness() + self._network_s + lookup_time_s(hosts)

    def call(self, node: NodeId, method: str, request: object, timeout_s: float) -> Any:
        try:
            limit_s = self._limit_s([node], timeout_s)
            options: dict[str, Any] = {
                "timeout": limit_s,
                "wait_for_ready": True,
                "metadata": self._metadata(node),
            }
            return self._call(lambda: getattr(self._stub(node), method)(request, **options))
        except grpc.RpcError as error:
            raise Unreachable(
                f"node {node} does not answer on {self.addresses[node]} ({_why(error)})"
            ) from None

    def call_each(
        self, requests: Mapping[NodeId, object], method: str, timeout_s: float
    ) -> dict[NodeId, Any]:
        limit_s = self._limit_s(requests, timeout_s)
        answers: dict[NodeId, Any] = self._call(lambda: self._gather(requests, method, limit_s))
        return answers

    def _gather(self, requests: Mapping[NodeId, object], method: str, timeout_s: float) -> dict[NodeId, Any]:
        calls = {
            node: getattr(self._stub(node), method).future(
                request, timeout=timeout_s, metadata=self._metadata(node)
            )
            for node, request in requests.items()
        }
        answers: dict[NodeId, Any] = {}
        for node, call in calls.items():
            self.start_delays.pop(node, None)
            try:
                answers[node] = call.result()
            except (grpc.RpcError, grpc.FutureCancelledError) as error:
                if reason := delay_reason(error):
                    self.start_delays[node] = reason
        return answers


def _why(error: grpc.RpcError) -> str:
    code = error.code() if isinstance(error, grpc.Call) else None
    return code.name.lower().replace("_", " ") if code is not None else "unknown error"


# -- the time that name lookups take -------------------------------------------------------------------------
# With the first name server down, each lookup takes seconds. gRPC counts that against a call's deadline, so a
# command would report healthy nodes as silent.

WAIT_MAX_S: Final = 12.0  # the C library gives each of two silent name servers five seconds
VALID_S: Final = 30.0

_measured: dict[str, tuple[float, float]] = {}  # by host: when the lookup began, and how long it took


def lookup_time_s(hosts: Iterable[str]) -> float:
    """Return how long the slowest lookup of `hosts` takes. A lookup that fails counts as 0.

    Names that were not measured recently are looked up in parallel, which blocks for up to WAIT_MAX_S.
    """
    names, now_s = {host for host in hosts if not is_ip_address(host)}, time.monotonic()
    due = [name for name in names if name not in _measured or now_s - _measured[name][0] > VALID_S]
    _measured.update(dict.fromkeys(due, (now_s, 0.0)))
    threads = [threading.Thread(target=_measure, args=(name, now_s), daemon=True) for name in due]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, now_s + WAIT_MAX_S - time.monotonic()))
    return max((_measured[name][1] for name in names), default=0.0)


def _measure(host: str, started_s: float) -> None:
    with suppress(OSError):
        look_up(host)
        _measured[host] = started_s, time.monotonic() - started_s
