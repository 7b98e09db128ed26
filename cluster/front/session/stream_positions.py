"""Replaces each `$` in a forwarded blocking XREAD with the ID of its stream's last entry.

`$` means "after the entries that exist now". If the command were sent again after a failover, it would miss
the entries that were added meanwhile. With IDs it can be sent again like any other read.
"""

from collections.abc import Callable

from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.blocking_timeout import find_stream_option


class StreamPositions:
    """The lookup of the last entries for one XREAD."""

    def __init__(self, command: Command) -> None:
        args = self._args = list(command.args)
        keys_at = find_stream_option(args, b"streams") if args[0].lower() == b"xread" else 0
        count, is_unbalanced = divmod(len(args) - keys_at, 2)
        ids = range(keys_at + count, len(args)) if keys_at and not is_unbalanced else range(0)
        self._open = [at for at in ids if args[at] == b"$"]
        self.queries = [
            encode_command([b"XREVRANGE", args[at - count], b"+", b"-", b"COUNT", b"1"]) for at in self._open
        ]

    def receiver(self, on_done: Callable[[Command], None]) -> Callable[[bytes], None]:
        """Return the callback for the replies to `queries`, which passes the new command to `on_done`. A `$`
        stays if its query has failed, for example because the user may not run XREVRANGE."""

        def on_reply(reply: bytes) -> None:
            at = self._open.pop(0)
            if reply[:1] == b"*":
                self._args[at] = b"0-0" if reply == b"*0\r\n" else reply.split(b"\r\n", 4)[3]
            if not self._open:
                on_done(Command(self._args, encode_command(self._args)))

        return on_reply
