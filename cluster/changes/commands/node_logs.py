"""The logs of a cluster's real nodes: the connections and threads behind log_client.py.

Each channel has a thread that waits for its node. The answers are handled in the caller's thread.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from enum import Enum
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

import hiredis

from azimuth import __version__
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.changes.log_client import RETRY_US, Channel, LogClient
from azimuth.cluster.changes.log_protocol import COMMAND, Answer, Kind, Request, Status, decode_answer
from azimuth.cluster.changes.logs import LogRun, LogStart
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, UnsupportedRelease
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.system.security.pem import client_context
from azimuth.cluster.types import ShardId

SILENT_S: Final = 3.0
LAYOUT_INTERVAL_S: Final = 10.0  # between two looks for other members, while no known one answers
RECEIVE_BYTES: Final = 1 << 20


class Administrator(Enum):
    """The identity of a caller that uses the nodes' admin service, and needs no login."""

    ADMINISTRATOR = 1


ADMINISTRATOR: Final = Administrator.ADMINISTRATOR
_Job = tuple[NodeSpec, Request, Callable[[Answer], None]]


def _too_old(node: NodeSpec) -> Answer:
    reason = f"node {node.id} runs a release without the change feed: upgrade the cluster to {__version__}"
    return Answer(Status.REFUSED, reason)


class _ClientLink:
    """A connection to a node's client port."""

    def __init__(self, login: Login | None, tls: ssl.SSLContext | None, node: NodeSpec) -> None:
        self._node, self._login, self._needs_login = node, login, login is not None
        self._socket = socket.create_connection((node.host, node.port), SILENT_S * slowness())
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=node.host)
        self._parser = hiredis.Reader()

    def close(self) -> None:
        self._socket.close()

    def ask(self, request: Request) -> Answer:
        if self._needs_login and self._login is not None:
            reply = self._call(b"AUTH", self._login.user.encode(), self._login.password.encode())
            if isinstance(reply, Exception):
                is_wrong = str(reply).startswith("WRONGPASS") or "without any password" in str(reply)
                status = Status.REFUSED if is_wrong else Status.UNAVAILABLE
                return Answer(status, f"user {self._login.user} cannot log in: {reply}")
            self._needs_login = False
        reply = self._call(COMMAND, request.encode())
        if isinstance(reply, bytes):
            return decode_answer(reply)
        if str(reply).startswith("NOAUTH"):
            return Answer(Status.REFUSED, "this cluster has users: give --user and --password-file")
        if str(reply).startswith("ERR unknown command"):
            return _too_old(self._node)
        return Answer(Status.UNAVAILABLE, str(reply))

    def _call(self, *words: bytes) -> Any:
        self._socket.sendall(encode_command(words))
        while (reply := self._parser.gets()) is False:
            if not (data := self._socket.recv(RECEIVE_BYTES)):
                raise ConnectionError("it has closed the connection")
            self._parser.feed(data)
        return reply


class _AdminLink:
    """A connection to a node's admin service."""

    def __init__(self, launcher: Launcher, node: NodeSpec) -> None:
        self._node = node
        self._admin: AdminClient = launcher.admin()
        self._admin.learn([node])

    def close(self) -> None:
        self._admin.close()

    def ask(self, request: Request) -> Answer:
        try:
            return decode_answer(self._admin.read_log(self._node.id, request.encode(), SILENT_S))
        except UnsupportedRelease:
            return _too_old(self._node)


class NodeLogs:
    """The implementation of `LiveLogs` on real nodes. It must be closed, and is not thread-safe."""

    def __init__(self, launcher: Launcher, login: Login | Administrator | None) -> None:
        """Connect to the cluster. Raises AzimuthError if no node answers, or ConfigError if they refuse."""
        config = launcher.config
        self._connect: Callable[[NodeSpec], _ClientLink | _AdminLink]
        if isinstance(login, Administrator):
            launcher.admin().close()  # raises ConfigError if the certificate has expired
            self._connect = partial(_AdminLink, launcher)
        else:
            tls = client_context(config.tls_in(launcher.directory) / "ca.crt") if config.tls else None
            self._connect = partial(_ClientLink, login, tls)
        self._is_plain, self._directory = config.plain, launcher.directory
        self._next_layout_s = time.monotonic() + LAYOUT_INTERVAL_S
        self._jobs: dict[Channel, SimpleQueue[_Job | None]] = {}
        self._busy: set[SimpleQueue[_Job | None]] = set()  # the queues with an unanswered request
        self._answers: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._has_news = False  # an answer was handled since the last wait, perhaps after its shard's turn
        self._client = LogClient(launcher.topology, self, lambda: time.monotonic_ns() // 1000)
        try:
            while not (self.shards() and self._client.has_shards):
                if reason := self.unreachable:
                    raise AzimuthError(
                        f"no node of the cluster answers ({reason}): start it with `azimuth up`, or see "
                        "`azimuth status`"
                    )
                self.wait(SILENT_S)
        except BaseException:
            self.close()
            raise

    @property
    def unreachable(self) -> str:
        """Why no node answers, or "" if one does."""
        return self._client.unreachable

    def close(self) -> None:
        for jobs in self._jobs.values():
            jobs.put(None)
        self._jobs.clear()

    def wait(self, timeout_s: float) -> None:
        """Wait until an answer has arrived or a retry may be due, but no longer than `timeout_s`."""
        if self.unreachable and time.monotonic() >= self._next_layout_s:
            with suppress(AzimuthError, OSError):  # this user may be unable to ask nodes, or to write there
                refresh_layout(self._directory)
            with suppress(AzimuthError):
                self._client.add_members(Launcher(self._directory).topology)
            self._next_layout_s = time.monotonic() + LAYOUT_INTERVAL_S
        if not self._has_news:
            with suppress(Empty):
                self._answers.get(timeout=max(0.0, min(timeout_s, RETRY_US / 1e6)))()
        self._has_news = False

    def forget_calls(self) -> None:
        """Drop the unfinished calls. Call this before another reader uses this object."""
        self._client.forget_calls()

    def command_table(self) -> CommandTable:
        """Ask a node for its current commands, and wait for them."""
        while (reply := self._updated().commands()) is None:
            self.wait(SILENT_S)
        parser = hiredis.Reader()
        parser.feed(reply)
        return CommandTable.from_engine(parser.gets(), together=self._is_plain)

    def archive_settings(self) -> dict[str, str]:
        """Ask a node for the cluster-wide settings of the archive, and wait for them."""
        while (reply := self._updated().archive_settings()) is None:
            self.wait(SILENT_S)
        return reply

    def ask_about_stream(self, kind: Kind, name: str) -> bool:
        """Send HAS_STREAM or ADD_STREAM, and wait for the answer."""
        while (reply := self._updated().ask_about_stream(kind, name)) is None:
            self.wait(SILENT_S)
        return reply

    def shards(self) -> Sequence[ShardId]:
        return self._updated().shards()

    def first(self, shard: ShardId) -> LogStart | None:
        return self._updated().first(shard)

    def last(self, shard: ShardId) -> LogStart | None:
        return self._updated().last(shard)

    def read(self, shard: ShardId, after: StreamPoint, origin_id: int) -> LogRun | None:
        return self._updated().read(shard, after, origin_id)

    def _updated(self) -> LogClient:
        """Pass the answers that have arrived to the client, and return it."""
        while not self._answers.empty():
            self._has_news = True
            self._answers.get()()
        return self._client

    def send(
        self, channel: Channel, node: NodeSpec, request: Request, on_answer: Callable[[Answer], None]
    ) -> None:
        # The earlier request is obsolete, and a read at the end of a log would delay this one by a second.
        if self._jobs.get(channel) in self._busy:
            self._jobs.pop(channel).put(None)
        if channel not in self._jobs:
            jobs = self._jobs[channel] = SimpleQueue()
            threading.Thread(target=self._work, args=(jobs,), name="node-log", daemon=True).start()
        self._busy.add(jobs := self._jobs[channel])
        jobs.put((node, request, partial(self._on_answer, jobs, on_answer)))

    def _on_answer(
        self, jobs: SimpleQueue[_Job | None], on_answer: Callable[[Answer], None], answer: Answer
    ) -> None:
        self._busy.remove(jobs)
        on_answer(answer)

    def _work(self, jobs: SimpleQueue[_Job | None]) -> None:
        """Send one channel's requests until it is closed. A connection lasts until it fails, or until a
        request is for another node."""
        job = jobs.get()
        while job is not None:
            node = job[0]
            try:
                with closing(self._connect(node)) as link:
                    while job is not None and job[0] == node:
                        self._answers.put(partial(job[2], link.ask(job[1])))
                        job = jobs.get()
            except Exception as error:  # any failure of one node must reach the client, or it waits forever
                assert job is not None
                self._answers.put(partial(job[2], Answer(Status.UNREACHABLE, str(error) or repr(error))))
                job = jobs.get()
