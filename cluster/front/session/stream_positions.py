"""Replaces each `$` in a forwarded blocking XREAD with the last ID that its stream has generated.

`$` means "after the entries that exist now". If the command were sent again after a failover, it would miss
the entries that were added meanwhile. With IDs it can be sent again like any other read.

Only XINFO STREAM has that ID. A user who may not run it gets the ID of the last entry, which is lower after
XSETID or after the newest entries were deleted.

A forwarder's native path leaves these commands to Python.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.blocking_timeout import find_stream_option

# The field precedes the stream's entries, so no value can imitate it.
_LAST_ID: Final = re.compile(rb"\r\nlast-generated-id\r\n\$\d+\r\n(\d+-\d+)\r\n")
Ask = Callable[[bytes, Callable[[bytes], None]], None]  # sends a read, and passes on its reply


class StreamPositions:
    """The lookup of the last IDs for one XREAD. It is false if the command has no `$`."""

    def __init__(self, command: Command) -> None:
        args = self._args = list(command.args)
        keys_at = find_stream_option(args, b"streams") if args[0].lower() == b"xread" else 0
        count, is_unbalanced = divmod(len(args) - keys_at, 2)
        ids = range(keys_at + count, len(args)) if keys_at and not is_unbalanced else range(0)
        self._keys = {at: args[at - count] for at in ids if args[at] == b"$"}  # by the position of their `$`

    def __bool__(self) -> bool:
        return bool(self._keys)

    def look_up(self, ask: Ask, on_done: Callable[[Command], None]) -> None:
        """Query the streams, and pass the new command to `on_done`. A `$` stays if its query has failed."""

        def on_info(at: int, reply: bytes) -> None:
            if reply.startswith(b"-NOPERM"):
                query = [b"XREVRANGE", self._keys[at], b"+", b"-", b"COUNT", b"1"]
                ask(encode_command(query), partial(on_last_entry, at))
            elif reply.startswith(b"-ERR no such key"):
                replace(at, b"0-0")
            else:
                replace(at, found[1] if (found := _LAST_ID.search(reply)) else b"$")

        def on_last_entry(at: int, reply: bytes) -> None:
            if reply[:1] == b"*":
                replace(at, b"0-0" if reply == b"*0\r\n" else reply.split(b"\r\n", 4)[3])
            else:
                replace(at, b"$")

        def replace(at: int, last_id: bytes) -> None:
            self._args[at] = last_id
            del self._keys[at]
            if not self._keys:
                on_done(Command(self._args, encode_command(self._args)))

        for at, key in list(self._keys.items()):
            ask(encode_command([b"XINFO", b"STREAM", key]), partial(on_info, at))
