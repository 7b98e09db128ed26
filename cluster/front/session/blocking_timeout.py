"""The timeout of a client's blocking command, which keeps running while the command moves to a new primary.

A client sets its socket timeout a little above the command's. So a command that is sent again must get only
the time that is left.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.front.protocol.options import STREAM_OPTIONS, last_options
from azimuth.cluster.front.protocol.resp import Command, encode_command

# A command whose time is over is still sent, to find data. Some engines round a shorter timeout down to 0,
# which means "forever". A delay below this is ignored too.
TIMEOUT_MS_MIN: Final = 10
_SECONDS_AT: Final = {
    **dict.fromkeys((b"blmove", b"blpop", b"brpop", b"brpoplpush", b"bzpopmax", b"bzpopmin"), -1),
    **dict.fromkeys((b"blmpop", b"bzmpop"), 1),
}
_MILLISECONDS_AT: Final = {b"wait": -1, b"waitaof": -1}
_SECONDS: Final = re.compile(rb"\+?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?")
_MILLISECONDS: Final = re.compile(rb"[1-9]\d*")
_TIMEOUT_MS_MAX: Final = 1 << 53  # a greater timeout is left alone, so that the engine can refuse it


class BlockingTimeout:
    """The time at which the client's latest blocking command began to wait."""

    def __init__(self, now_us: Callable[[], int], take_waited_us: Callable[[], int]) -> None:
        """Start without a command. `take_waited_us` returns how long a new command has already waited on the
        native path."""
        self._now_us = now_us
        self._take_waited_us = take_waited_us
        self._command: Command | None = None
        self._since_us = 0

    def begin(self, command: Command) -> None:
        """Start the timeout of `command`, unless that command is being dispatched again."""
        if command is not self._command:
            self._command, self._since_us = command, self._now_us() - self._take_waited_us()

    def continue_with(self, command: Command | None) -> None:
        """Replace the command with a rewritten one, or release it, and keep the time."""
        self._command = command

    def with_time_left(self, raw: bytes) -> bytes:
        """Shorten the timeout of the encoded blocking command at the end of `raw`."""
        command, waited_ms = self._command, (self._now_us() - self._since_us) // 1000
        if command is None or waited_ms < TIMEOUT_MS_MIN or not raw.endswith(command.raw):
            return raw
        return raw.removesuffix(command.raw) + encode_command(shorten_timeout(command.args, waited_ms))


def shorten_timeout(args: Sequence[bytes], waited_ms: int) -> list[bytes]:
    """Return a blocking command with `waited_ms` less of its timeout. A command without a valid and finite
    timeout stays unchanged."""
    name, shortened = args[0].lower(), list(args)
    is_in_seconds = name in _SECONDS_AT
    at = _SECONDS_AT.get(name) or _MILLISECONDS_AT.get(name) or find_stream_option(args, b"block")
    if not at or not (_SECONDS if is_in_seconds else _MILLISECONDS).fullmatch(args[at]):
        return shortened
    timeout_ms = float(args[at]) * (1000 if is_in_seconds else 1)
    if TIMEOUT_MS_MIN < timeout_ms < _TIMEOUT_MS_MAX:
        left_ms = max(round(timeout_ms) - waited_ms, TIMEOUT_MS_MIN)
        shortened[at] = b"%d.%03d" % divmod(left_ms, 1000) if is_in_seconds else b"%d" % left_ms
    return shortened


def find_stream_option(args: Sequence[bytes], option: bytes) -> int:
    """Return the position of the value of an option of XREAD or XREADGROUP, which may be STREAMS. Returns 0
    if the command lacks it. As in the engine, the last occurrence counts."""
    found = (
        last_options(args, 1, STREAM_OPTIONS).get(option) if args[0].lower().startswith(b"xread") else None
    )
    return found.at + 1 if found and found.values else 0
