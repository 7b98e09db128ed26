"""Commands that change how a connection's later commands are interpreted, and which errors are transient.

A client that pipelines has sent the later commands before it sees an error. A permanent error (wrong
arguments, no permission) is the client's mistake and is handled as in Valkey. After a transient error the
session must not run the later commands in the old state:

| command | after a transient error |
|---|---|
| MULTI, DISCARD, UNWATCH | takes effect anyway, and returns OK |
| WATCH | the next EXEC returns null, unless the keys were watched again |
| a queued command | EXEC is aborted |
| SELECT | is answered without the engine if the user's permission is known; otherwise as below |
| `STATE_COMMANDS`, or an EXEC with one | the commands behind it are refused, and the connection is closed |
| SUBSCRIBE and its variants | the same, except after MOVED or REFUSED |
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.front.protocol.resp import Command

STATE_COMMANDS: Final = frozenset({
    "auth", "client|caching", "client|capa", "client|no-touch", "client|reply", "client|tracking", "hello",
    "quit", "readonly", "readwrite", "reset", "select",
})  # fmt: skip
_TRANSIENT: Final = (
    b"BUSY ",
    b"CLUSTERDOWN ",
    b"EXECUTED ",
    b"INDOUBT ",
    b"LOADING ",
    b"MOVED ",
    b"OOM ",
    b"REFUSED ",
    b"TRYAGAIN ",
    b"ERR max number of clients",
)
_ABORTED: Final = b"EXECABORT Transaction discarded because of: "


def is_transient(reply: bytes) -> bool:
    """Return whether a reply is a temporary error, such as BUSY, LOADING or TRYAGAIN."""
    return reply[:1] == b"-" and reply[1:].removeprefix(_ABORTED).startswith(_TRANSIENT)


def command_name(args: Sequence[bytes]) -> str:
    """Return a command's name in lower case, with the subcommand for CLIENT (`client|reply`). This works
    before the engine's command table is known."""
    words = args[:2] if args[0].lower() == b"client" else args[:1]
    return b"|".join(words).lower().decode("utf-8", "replace")


class StateChange:
    """A client's attempt to change its connection's state, with a command such as SELECT or AUTH."""

    def __init__(self) -> None:
        self.command: Command | None = None  # the last dispatched command, if it changes the state
        self.failed = ""  # the name of one that failed with a transient error
        self.was_refused = False  # that error was REFUSED, so no library may repeat the later commands either

    def fail(self, command: Command, error: bytes = b"") -> None:
        """Record that `command` has failed with a transient `error`. The commands pipelined after it are then
        rejected, and the connection is closed."""
        self.was_refused = error.startswith(b"-REFUSED ")
        self.failed = command_name(command.args).replace("|", " ").upper()
