"""The console's command line: runs one command at a time as the logged-in user, like `redis-cli -c`.

1. It keeps one connection, so SELECT, MULTI and WATCH work. It follows redirects to the cluster's own nodes.
2. A command is sent again only after a redirect, which proves that it was not executed.
3. No command of a transaction runs outside it. If the connection is lost, commands are refused until EXEC or
   DISCARD.
4. A blocking command waits for at most WAIT_S. Its timeout argument is lowered, because closing the
   connection instead could lose an element that it pops at that moment.
5. A subscription or MONITOR lasts for WAIT_S. A reply is cut off at REPLY_LIMITS.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.console.connection import (
    Bulk,
    Connection,
    ConnectionLost,
    ErrorReply,
    Limits,
    Omitted,
    Reply,
    ReplyTimeout,
)
from azimuth.cluster.service.console.database import Database, LoginRequired, Node, checked
from azimuth.cluster.service.console.text import as_lines, escaped, quoted, whole_characters

WAIT_S = 5
REDIRECTS_MAX: Final = 5
MESSAGES_MAX: Final = 100
REPLY_LIMITS: Final = Limits(seconds=20.0, string_bytes=64 << 10, total_bytes=256 << 10, items=2_000)
_MESSAGE_LIMITS: Final = Limits(string_bytes=4 << 10, total_bytes=16 << 10, items=10)
_STREAMING: Final = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE", b"MONITOR"})
_FLUSHING: Final = frozenset({b"FLUSHALL", b"FLUSHDB", b"SWAPDB"})
_OTHER_LOGIN: Final = "use the console's Log in and Log out buttons"
_NO_SUBSCRIPTION: Final = "a subscription ends by itself here"
_REFUSED: Final = {
    b"AUTH": _OTHER_LOGIN,
    b"RESET": _OTHER_LOGIN,
    b"HELLO": "the console always uses RESP2, and has its own Log in button",
    b"CLIENT REPLY": "the console needs a reply to every command",
    **dict.fromkeys((b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"SUNSUBSCRIBE"), _NO_SUBSCRIPTION),
}
# The position of a blocking command's timeout, and the timeout's units per second
_TIMEOUTS: Final = {
    **dict.fromkeys((b"BLPOP", b"BRPOP", b"BLMOVE", b"BRPOPLPUSH", b"BZPOPMIN", b"BZPOPMAX"), (-1, 1)),
    **dict.fromkeys((b"BLMPOP", b"BZMPOP"), (1, 1)),
    **dict.fromkeys((b"WAIT", b"WAITAOF"), (-1, 1000)),
}
# Commands whose reply is a report of several lines, which is shown without quotes
_REPORTS: Final = frozenset(
    {b"INFO", b"LOLWUT", b"CLIENT LIST", b"CLIENT INFO", b"CLUSTER INFO", b"CLUSTER NODES", b"MEMORY DOCTOR"}
    | {b"MEMORY MALLOC-STATS", b"LATENCY DOCTOR", b"LATENCY GRAPH"}
)


@dataclass(slots=True)
class Result:
    """The outcome of a command, as the page shows it."""

    output: str = ""
    is_error: bool = False
    notes: list[str] = field(default_factory=list)  # what the console did, such as following a redirect
    shard: str = ""
    node: str = ""
    prompt: str = ""


class CommandLine:
    """The connection and the state of one page's command line. Not thread-safe."""

    def __init__(self) -> None:
        self._connection: Connection | None = None
        self._node: Node | None = None
        self._database = 0
        self._queued: list[list[bytes]] | None = None  # the commands after MULTI; None outside a transaction
        self._is_watching = False
        self._follows_multi = False  # the previous command was MULTI, so the transaction can still be moved

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    @property
    def prompt(self) -> str:
        """The selected database and an open transaction, as in the prompt of redis-cli."""
        database = f"[{self._database}]" if self._database else ""
        return f"{database}{'' if self._queued is None else '(TX)'}>"

    def flushes(self, words: list[bytes]) -> bool:
        """Return whether running `words` now would remove all keys from a database."""
        if self._queued is None:
            return words[0].upper() in _FLUSHING
        return words[0].upper() == b"EXEC" and any(each[0].upper() in _FLUSHING for each in self._queued)

    def run(self, database: Database, words: list[bytes], shard: str) -> Result:
        """Run a command and return its result. Outside a transaction it is first sent to `shard`, if given.

        Raises AzimuthError if the command was certainly not executed.
        """
        name = words[0].upper()
        for known in _names(words) & _REFUSED.keys():
            raise ConfigError(f"{known.decode()} is not available: {_REFUSED[known]}")
        if name in _STREAMING and self._is_bound:
            raise ConfigError(f"{name.decode()} is not available in a transaction or after WATCH")
        result = Result()
        self._prepare(database, name, shard)
        try:
            reply = self._send(database, _with_bounded_wait(words, result.notes), result.notes)
        except ConnectionLost as error:
            reply = ErrorReply(f"{error}. The command may or may not have been executed")
        if isinstance(reply, ErrorReply) and reply.code == "NOAUTH":
            raise LoginRequired("this cluster requires a login")
        self._track(words, reply)
        result.is_error = isinstance(reply, ErrorReply)
        result.output = _as_report(reply) if _names(words) & _REPORTS else "\n".join(formatted(reply))
        if name in _STREAMING and not result.is_error:
            result.output = "\n".join([result.output, *self._listen(result.notes)])
        assert self._node is not None
        result.shard, result.node, result.prompt = self._node.shard, self._node.id, self.prompt
        return result

    @property
    def _is_bound(self) -> bool:
        """Whether the connection holds a transaction or a WATCH, so that no other can replace it."""
        return self._queued is not None or self._is_watching

    def _prepare(self, database: Database, name: bytes, shard: str) -> None:
        """Make sure that there is a connection for the next command. Raises AzimuthError otherwise."""
        is_usable = self._connection is not None and self._connection.is_usable()
        if not self._is_bound:
            node = database.primary(shard) if shard else database.any_node()
            if not is_usable or node != self._node:
                self._connect(database, node)
        elif not is_usable:
            if name in (b"EXEC", b"DISCARD") or (name == b"UNWATCH" and self._queued is None):
                self._queued, self._is_watching = None, False
                raise AzimuthError("the connection was lost, so the transaction was discarded")
            raise AzimuthError("the connection was lost during a transaction or WATCH: send DISCARD to go on")

    def _connect(self, database: Database, node: Node) -> None:
        """Replace the connection. Raises AzimuthError, but never ConnectionLost, because no command is in
        doubt."""
        self.close()
        try:
            self._connection, self._node = database.connect(node, self._database), node
        except ConnectionLost as error:
            raise AzimuthError(f"node {node.id}: {error}") from None

    def _send(self, database: Database, words: list[bytes], notes: list[str]) -> Reply:
        """Send a command, follow redirects, and return the last reply."""
        preamble: list[list[bytes]] = []
        for _ in range(REDIRECTS_MAX):
            assert self._connection is not None
            for command in preamble:
                checked(self._connection.call(command))
            reply = self._connection.call(words, REPLY_LIMITS)
            if not isinstance(reply, ErrorReply) or reply.code not in ("MOVED", "ASK"):
                break
            if self._is_watching or (self._queued is not None and not self._follows_multi):
                notes.append("All keys of a transaction or a WATCH must be in one slot.")
                break
            address = reply.text.rpartition(" ")[2]
            node = next((each for each in database.nodes if each.announced == address), None)
            if node is None:
                break
            self._connect(database, node)
            preamble = [[b"ASKING"]] if reply.code == "ASK" else []
            preamble += [[b"MULTI"]] if self._queued is not None else []
            notes.append(f"Redirected to node {node.id} of shard {node.shard}.")
        return reply

    def _track(self, words: list[bytes], reply: Reply) -> None:
        """Update the selected database and the transaction state after a command."""
        name, queued = words[0].upper(), self._queued
        self._follows_multi = name == b"MULTI" and reply == "OK"
        if queued is not None and name in (b"EXEC", b"DISCARD"):
            self._queued, self._is_watching = None, False
            for command, its_reply in zip(queued, reply if isinstance(reply, list) else [], strict=False):
                self._track(command, its_reply)
            if isinstance(reply, ErrorReply):
                self.close()  # whatever the error, no transaction remains open
        elif queued is not None and reply == "QUEUED":
            queued.append(words)
        elif reply == "OK" and name == b"MULTI":
            self._queued = []
        elif reply == "OK" and name == b"SELECT":
            self._database = int(words[1])
        elif reply == "OK" and name in (b"WATCH", b"UNWATCH"):
            self._is_watching = name == b"WATCH"
        elif reply == "OK" and name == b"QUIT":
            self._queued, self._is_watching = None, False
            self.close()

    def _listen(self, notes: list[str]) -> Iterator[str]:
        """Yield the lines of the messages that arrive within WAIT_S, and then close the connection."""
        assert self._connection is not None
        deadline = time.monotonic() + WAIT_S
        try:
            for _ in range(MESSAGES_MAX):
                limits = _MESSAGE_LIMITS._replace(seconds=deadline - time.monotonic())
                yield from formatted(self._connection.receive(limits))
            notes.append(f"Stopped listening after {MESSAGES_MAX} messages.")
        except ReplyTimeout:
            notes.append(f"Stopped listening after {WAIT_S} seconds.")
        except ConnectionLost as error:
            notes.append(f"Stopped listening: {error}.")
        self.close()


def _names(words: list[bytes]) -> set[bytes]:
    """Return a command's name in upper case, with and without its subcommand."""
    return {words[0].upper(), b" ".join(words[:2]).upper()}


def _with_bounded_wait(words: list[bytes], notes: list[str]) -> list[bytes]:
    """Return the command with a timeout of at most WAIT_S if it is a blocking one, and otherwise as it is."""
    bounded = list(words)
    for position, per_second in _timeout_positions(words):
        with suppress(ValueError, IndexError):  # the node reports invalid arguments
            timeout = float(words[position])
            if timeout == 0 or timeout > WAIT_S * per_second:
                bounded[position] = b"%d" % (WAIT_S * per_second)
    if bounded != words:
        notes.append(f"The timeout was lowered to {WAIT_S} seconds.")
    return bounded


def _timeout_positions(words: list[bytes]) -> Iterator[tuple[int, int]]:
    name = words[0].upper()
    if name in _TIMEOUTS:
        yield _TIMEOUTS[name]
    at = 1
    while name in (b"XREAD", b"XREADGROUP") and at < len(words) and words[at].upper() != b"STREAMS":
        if words[at].upper() == b"BLOCK":
            yield at + 1, 1000
        at += {b"GROUP": 3, b"NOACK": 1}.get(words[at].upper(), 2)


def formatted(reply: Reply) -> list[str]:
    """Return the lines with which redis-cli shows `reply`."""
    match reply:
        case None:
            return ["(nil)"]
        case int():
            return [f"(integer) {reply}"]
        case str():
            return [_printable(reply)]
        case ErrorReply():
            return [f"(error) {_printable(reply.text)}"]
        case Omitted():
            return [f"… {reply.count:,} more not shown"]
        case Bulk() if len(reply.data) < reply.size:
            return [f"{quoted(whole_characters(reply.data))} … {reply.size:,} bytes in all"]
        case Bulk():
            return [quoted(reply.data)]
    lines = []
    width = len(str(len(reply)))
    for number, item in enumerate(reply, 1):
        first, *rest = formatted(item)
        lines.append(first if isinstance(item, Omitted) else f"{number:>{width}}) {first}")
        lines += [" " * (width + 2) + line for line in rest]
    return lines or ["(empty array)"]


def _printable(text: str) -> str:
    return text if text.isprintable() else escaped(text.encode())


def _as_report(reply: Reply) -> str:
    text = as_lines(reply.data) if isinstance(reply, Bulk) and len(reply.data) == reply.size else None
    return "\n".join(formatted(reply) if text is None else text.splitlines())
