"""ACL LOG: lists the logins that the front has rejected, followed by the engine's own entries."""

from collections import deque
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_integer,
    encode_map,
    reply_end,
    strict_integer,
)

HOLDS_SHARED_STATE = False

KEPT: Final = 128  # as in the engine
# Of a user's name and a client's line. Entries outlive their clients, so no memory budget covers them.
TEXT_LENGTH_MAX: Final = 16 << 10
_DEFAULT_COUNT: Final = 10  # the default count of ACL LOG
_SAME_US: Final = 60_000_000  # failures of one user within a minute share an entry


@dataclass(slots=True)
class _Refused:
    number: int
    user: str
    client: bytes
    created_ms: int
    updated_ms: int
    updated_us: int
    count: int = 1


class RefusedLogins:
    def __init__(self) -> None:
        self._entries: deque[_Refused] = deque(maxlen=KEPT)  # the newest first
        self._number = 0

    def add(self, user: str, client: bytes, now_us: int, wall_ms: int) -> None:
        """Record a failed login. `client` is the client's line of CLIENT LIST, and `wall_ms` is Unix time."""
        user, client = user[:TEXT_LENGTH_MAX], client[:TEXT_LENGTH_MAX]
        for entry in self._entries:
            if entry.user == user and now_us - entry.updated_us < _SAME_US:
                entry.count += 1
                entry.client, entry.updated_us, entry.updated_ms = client, now_us, wall_ms
                return
        self._entries.appendleft(_Refused(self._number, user, client, wall_ms, wall_ms, now_us))
        self._number += 1

    def rewrite(self, reply: bytes, args: list[bytes], now_us: int, protocol: int) -> bytes:
        """Add this node's failed logins to the engine's reply to ACL LOG. They are listed before the engine's
        entries. For ACL LOG RESET, clear the recorded logins instead."""
        if reply[:1] != b"*":
            if reply == b"+OK\r\n":
                self._entries.clear()
            return reply
        wanted = strict_integer(args[2]) if len(args) > 2 else _DEFAULT_COUNT
        entries = [_encode(entry, now_us, protocol) for entry in self._entries]
        position = reply.index(b"\r\n") + 2
        while position < len(reply):
            end = reply_end(reply, position)
            entries.append(reply[position:end])
            position = end
        return encode_array(entries[: max(wanted or 0, 0)])


def _encode(entry: _Refused, now_us: int, protocol: int) -> bytes:
    age = b"%g" % ((now_us - entry.updated_us) // 1000 / 1000)
    fields = {
        b"count": encode_integer(entry.count),
        b"reason": encode_bulk(b"auth"),
        b"context": encode_bulk(b"toplevel"),
        b"object": encode_bulk(b"AUTH"),
        b"username": encode_bulk(entry.user.encode("utf-8", "surrogateescape")),
        b"age-seconds": b",%b\r\n" % age if protocol == 3 else encode_bulk(age),
        b"client-info": encode_bulk(entry.client),
        b"entry-id": encode_integer(entry.number),
        b"timestamp-created": encode_integer(entry.created_ms),
        b"timestamp-last-updated": encode_integer(entry.updated_ms),
    }
    return encode_map([(encode_bulk(name), value) for name, value in fields.items()], protocol)
