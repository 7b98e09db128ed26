"""A connection that finds the primary of one key's slot, through failovers and moves of that slot."""

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import hiredis

from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.changes.to_stream.dialogue import Dialogue, TryLater, Words, ask
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system.security.pem import client_context

SILENT_S: Final = 3.0  # a node that hangs has been replaced by then
REFRESH_S: Final = 5.0  # between two requests for the cluster's current nodes, while attempts fail
RECEIVE_BYTES: Final = 64 << 10
_INCOMPLETE: Final = object()  # hiredis returns False by default, which equals the reply 0
_pack: Any = hiredis.pack_command  # its type stub accepts only one-element tuples


class SlotConnection:
    """A runner of dialogues about one slot. It never sends a command twice, and must be closed."""

    def __init__(self, launcher: Launcher, login: Login | None, meanwhile: Callable[[], None]) -> None:
        """Create a runner that calls `meanwhile` between sending a transaction and reading its reply."""
        self._launcher, self._login, self._meanwhile = launcher, login, meanwhile
        self._socket: socket.socket | None = None
        self._parser = hiredis.Reader()
        self._turn = 0  # counts the nodes that were tried without a redirect
        self._redirect: tuple[str, int] | None = None
        self._refresh_at_s = time.monotonic() + REFRESH_S

    def run(self, dialogue: Dialogue[None]) -> None:
        """Run `dialogue` to its end. Raises TryLater if it fails in a way that another attempt may not."""
        try:
            if self._socket is None:
                self._connect()
            self._converse(dialogue)
        except (TryLater, OSError) as error:
            self.close()
            if str(error).startswith("MOVED "):
                host, _, port = str(error).split()[2].rpartition(":")
                self._redirect = host.strip("[]"), int(port)
            raise TryLater(str(error) or repr(error)) from None
        self._refresh_at_s = time.monotonic() + REFRESH_S

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _next_address(self) -> tuple[str, int]:
        if time.monotonic() >= self._refresh_at_s:
            with suppress(AzimuthError):
                self._launcher = refresh_layout(self._launcher.directory)
            self._refresh_at_s = time.monotonic() + REFRESH_S
        # Redirects name the addresses that are announced to clients, which a command may not reach.
        nodes = [node for node in self._launcher.topology.nodes if not node.journal_only]
        addresses = {node.client_address: (node.host, node.port) for node in nodes}
        redirect, self._redirect = self._redirect, None
        if redirect is not None:
            return addresses.get(redirect, redirect)
        self._turn += 1
        node = nodes[self._turn % len(nodes)]
        return node.host, node.port

    def _connect(self) -> None:
        address, config = self._next_address(), self._launcher.config
        self._parser = hiredis.Reader(notEnoughData=_INCOMPLETE)
        self._socket = socket.create_connection(address, SILENT_S * slowness())
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if config.tls:
            context = client_context(config.tls_in(self._launcher.directory) / "ca.crt")
            self._socket = context.wrap_socket(self._socket, server_hostname=address[0])
        if self._login is not None:
            self._converse(ask((b"AUTH", self._login.user.encode(), self._login.password.encode())))

    def _converse(self, dialogue: Dialogue[object]) -> None:
        with suppress(StopIteration):
            commands = next(dialogue)
            while True:
                commands = dialogue.send(self._call(commands))

    def _call(self, commands: Sequence[Words]) -> list[Any]:
        assert self._socket is not None
        self._socket.sendall(b"".join(map(_pack, map(tuple, commands))))
        if commands[-1][0] == b"EXEC":
            self._meanwhile()
        replies: list[Any] = []
        while len(replies) < len(commands):
            if not (data := self._socket.recv(RECEIVE_BYTES)):
                raise ConnectionError("the node has closed the connection")
            self._parser.feed(data)
            replies += iter(self._parser.gets, _INCOMPLETE)
        return replies
