"""MONITOR: streams the commands that clients send to this node, and the calls that their scripts make.

The node reports client commands itself, because the engine does not know the clients. While any client
monitors, all commands are handled in Python. From the engine's own MONITOR, only the lines of scripts are
passed on.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command

_SECRET: Final = b'"(redacted)"'
# Turn Python's escapes into Valkey's. Meanwhile a zero byte stands for an escaped backslash.
_ESCAPES: Final = (
    (rb"\\", b"\0"),
    (b'"', rb"\""),
    (rb"\x07", rb"\a"),
    (rb"\x08", rb"\b"),
    (b"\0", rb"\\"),
)
_NOT_GATHERED: Final = frozenset({"exec", "discard", "quit", "reset"})
_FROM_SCRIPT: Final = b" lua] "


def quoted(word: bytes) -> bytes:
    """Quote and escape an argument as Valkey's MONITOR does."""
    shown = word.decode("latin1").encode("unicode_escape")
    for old, new in _ESCAPES:
        shown = shown.replace(old, new)
    return b'"%b"' % shown


class Monitors:
    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._listeners: dict[int, Client] = {}
        self._lane: Lane | None = None
        self._rest = bytearray()  # the engine's incomplete line

    def __bool__(self) -> bool:
        return bool(self._listeners)

    @property
    def first(self) -> int:
        """The ID of the first client that is running MONITOR, or 0 if there is none."""
        return next(iter(self._listeners), 0)

    def has(self, client: Client) -> bool:
        return client.id in self._listeners

    def add(self, listener: Client) -> None:
        self._listeners[listener.id] = listener

    def remove(self, listener: Client) -> None:
        self._listeners.pop(listener.id, None)

    def report(
        self, client: Client, command: Command, gathered: list[Command] | None, table: CommandTable
    ) -> None:
        """Report a received command to all clients that run MONITOR. Commands inside a transaction are
        reported only at EXEC. `gathered` holds the commands queued since MULTI, or is None outside a
        transaction."""
        try:
            spec = table.lookup(command.args)
        except ReplyError:
            return
        if gathered is not None and spec.name not in _NOT_GATHERED:
            return
        if spec.name == "exec":
            for each in gathered or ():
                self._report(client, each, table.lookup(each.args))
        if spec.name == "reset":  # RESET ends monitoring
            self.remove(client)
        self._report(client, command, spec)

    def _report(self, client: Client, command: Command, spec: CommandSpec) -> None:
        if "admin" in spec.flags or not (client.user or "no_auth" in spec.flags):
            return
        words = [quoted(word) for word in command.args]
        if spec.name == "auth":
            words[1:] = [_SECRET] * len(words[1:])
        elif spec.name == "hello":
            words[3:] = [_SECRET] * len(words[3:])
        now_ms = self._wall_ms()
        self._broadcast(
            b"+%d.%06d [%d %b] %b\r\n"
            % (
                now_ms // 1000,
                now_ms % 1000 * 1000,
                client.database,
                client.address.encode(),
                b" ".join(words),
            )
        )

    def _broadcast(self, line: bytes) -> None:
        for listener in list(self._listeners.values()):
            listener.push(line)

    # -- scripts -------------------------------------------------------------------------------------------

    def follow(self, engine: OpensLanes | None) -> None:
        """Open or close the node's own MONITOR connection to the engine, depending on whether any client runs
        MONITOR.

        That connection reports the commands that Lua scripts call. The caller must call this periodically,
        and pass None while the engine is unavailable.
        """
        if self._lane is None and self._listeners and engine is not None:
            self._rest.clear()
            self._lane = engine.open_lane(self._on_engine, self._on_lost)
            self._lane.write(b"*1\r\n$7\r\nMONITOR\r\n")
        elif self._lane is not None and not self._listeners:
            self._lane.close()
            self._lane = None

    def _on_lost(self) -> None:
        self._lane = None

    def _on_engine(self, data: bytes) -> None:
        self._rest += data
        if b"\n" not in data:
            return
        *lines, rest = bytes(self._rest).split(b"\r\n")
        self._rest = bytearray(rest)
        for line in lines:
            if _FROM_SCRIPT in line[:64]:
                self._broadcast(line + b"\r\n")
