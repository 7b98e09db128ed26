"""Finds the clients of ACL LOG's entries, and of COMMANDLOG's large commands that were not slow.

The engine names a connection that many clients share, and the native path keeps no record of these commands.
So the client is searched afterwards, among those that are still connected. An entry names a client only if
no other one can have sent the command, and then keeps it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from azimuth.cluster.access.engine_users import engine_name
from azimuth.cluster.front.lanes.reply_rewriting import change_elements, change_pairs
from azimuth.cluster.front.protocol.resp import encode_bulk, parse_all
from azimuth.cluster.front.session.client_list import ClientsView, Listed, describe, fields_in
from azimuth.cluster.front.session.recorded_client import recorded_clients
from azimuth.cluster.front.session.slow_log import UNKNOWN_ADDRESS, LoggedCommand

HOLDS_SHARED_STATE = False

QUEUED_US_MAX: Final = 2_000_000  # from a command's arrival to the end of the time that its entry shows
CLOCK_ERROR_US: Final = 2_000  # the times of ACL LOG are whole milliseconds
DENIALS_KEPT: Final = 128  # as in the engine
_ALSO_OF_CLIENT: Final = (b"cmd", b"db", b"resp", b"user")  # a shared connection has the client's values


class SenderSearch:
    """The search among the clients of one node."""

    def __init__(
        self, view: ClientsView, wall_ms: Callable[[], int], count_closed: Callable[[], int]
    ) -> None:
        """Prepare the search. `count_closed` returns the number of connections that have ever closed."""
        self._view, self._wall_ms, self._count_closed = view, wall_ms, count_closed
        self._closed = self._last_close_us = 0
        self._denied: dict[tuple[int, int], bytes] = {}  # clients' lines, by an entry's time and ID

    def note_closes(self) -> None:
        """Record whether a connection has closed. C closes a client without a session, and only counts it."""
        if (closed := self._count_closed()) != self._closed:
            self._closed, self._last_close_us = closed, self._view.now_us()

    def _clients(self) -> list[Listed]:
        self.note_closes()
        view = self._view
        found: list[Listed] = [*recorded_clients(view.native_path, view.sessions), *view.sessions.values()]
        return [one for one in found if not one.connection_record.is_control]

    def _find(self, clients: Sequence[Listed], command: bytes, at_ms: int, span_ms: int = 0) -> Listed | None:
        """Return the sender of a `command` that has run within `span_ms` after the Unix time `at_ms`."""
        at_us = self._view.now_us() - 1000 * (self._wall_ms() - at_ms - span_ms)
        return _sender(
            clients, command.decode(errors="replace").lower(), at_us, self._last_close_us + 1000 * span_ms
        )

    def of_large_commands(self, log: bytes, commands: Sequence[LoggedCommand]) -> list[Listed | None]:
        """Return the sender of each of the `commands` in the `log` "large-request" or "large-reply"."""
        counter, smallest = (
            "bytes_in" if log == b"large-request" else "bytes_out",
            min(it.amount for it in commands),
        )
        sizes = [
            (size, it)
            for it in self._clients()
            if (size := getattr(it.connection_record, counter)) >= smallest
        ]
        return [
            self._find([one for size, one in sizes if size >= it.amount], it.args[0], 1000 * it.at_s, 1000)
            for it in commands
        ]

    def in_acl_log(self, reply: bytes) -> bytes:
        """Replace `client-info` in the engine's reply to ACL LOG."""
        by_user: dict[bytes, list[Listed]] = {}
        for one in self._clients():
            by_user.setdefault(engine_name(one.user).encode(), []).append(one)

        def change_entry(place: int, entry: bytes) -> bytes:
            (parsed,) = parse_all(entry)
            fields = parsed if isinstance(parsed, dict) else dict(zip(parsed[::2], parsed[1::2], strict=True))
            shared, key = (
                fields_in(fields[b"client-info"]),
                (fields[b"timestamp-last-updated"], fields[b"entry-id"]),
            )
            known, clients = (
                {name: shared[name] for name in _ALSO_OF_CLIENT},
                by_user.get(fields[b"username"], ()),
            )
            if key not in self._denied and (sender := self._find(clients, shared[b"cmd"], key[0])):
                self._denied[key] = _line(fields_in(describe(sender, self._view)) | known)
            line = encode_bulk(self._denied.get(key) or unknown_client(shared, UNKNOWN_ADDRESS, known))
            return change_pairs(entry, lambda name, head, it: head + (line if name == b"client-info" else it))

        changed = change_elements(reply, change_entry)
        self._denied = dict(sorted(self._denied.items())[-DENIALS_KEPT:])
        return changed


def unknown_client(like: Mapping[bytes, bytes], address: bytes, known: Mapping[bytes, bytes]) -> bytes:
    """Return a line of CLIENT LIST with the fields of `like`, but only `address` and the `known` values."""
    empty = {name: b"0" if value.lstrip(b"-").isdigit() else b"" for name, value in like.items()}
    return _line({**empty, b"addr": address, b"laddr": UNKNOWN_ADDRESS, b"flags": b"N", **known})


def _line(fields: Mapping[bytes, bytes]) -> bytes:
    return b" ".join(b"%b=%b" % field for field in fields.items())


def _sender(clients: Sequence[Listed], command: str, at_us: int, last_close_us: int) -> Listed | None:
    """Return the only one of `clients` that can have sent a `command` which has run by `at_us`, or None."""
    since_us, until_us = at_us - QUEUED_US_MAX, at_us + CLOCK_ERROR_US
    records = {one: one.connection_record for one in clients if one.since_us <= until_us}
    possible = {one: record for one, record in records.items() if record.received_us >= since_us}
    continued = [one for one, it in possible.items() if it.received_us > until_us]
    ended = [one for one, it in possible.items() if it.received_us <= until_us and it.last_command == command]
    suspects = [*ended, *continued] or list(possible)
    # A client that has disconnected since may be the sender, unless the command was this one's last.
    return suspects[0] if len(suspects) == 1 and (ended or last_close_us < at_us) else None
