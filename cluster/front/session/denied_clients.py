"""ACL LOG: replaces the engine's `client-info`, which describes a connection that many clients share.

The native path passes a denial on without Python seeing it, so the client is found afterwards, among the
clients of the entry's user. An entry names a client only if no other one can have sent the command.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.access.engine_users import engine_name
from azimuth.cluster.front.lanes.reply_rewriting import change_elements, change_pairs, change_text
from azimuth.cluster.front.protocol.resp import parse_all
from azimuth.cluster.front.session.client_list import ClientsView, Listed, describe, fields_in
from azimuth.cluster.front.session.recorded_client import recorded_clients
from azimuth.cluster.front.session.slow_log import UNKNOWN_ADDRESS

HOLDS_SHARED_STATE = False

QUEUED_US_MAX: Final = 1_000_000  # from a command's arrival to its execution
CLOCK_ERROR_US: Final = 2_000  # the engine's timestamps are whole milliseconds
_ALSO_OF_CLIENT: Final = (b"cmd", b"db", b"resp", b"user")  # a shared connection has the client's values


def with_real_clients(reply: bytes, view: ClientsView, wall_ms: int, last_close_us: int) -> bytes:
    """Rewrite the engine's reply to ACL LOG. `last_close_us` is when any client last disconnected."""
    by_user: dict[bytes, list[Listed]] = {}
    connections: list[Listed] = [*recorded_clients(view.native_path, view.sessions), *view.sessions.values()]
    for one in connections:
        if not one.connection_record.is_control:
            by_user.setdefault(engine_name(one.user).encode(), []).append(one)

    def change_entry(place: int, entry: bytes) -> bytes:
        (parsed,) = parse_all(entry)
        fields = parsed if isinstance(parsed, dict) else dict(zip(parsed[::2], parsed[1::2], strict=True))
        of_engine = fields_in(fields[b"client-info"])
        at_us = view.now_us() - 1000 * (wall_ms - fields[b"timestamp-last-updated"])
        sender = _sender(
            by_user.get(fields[b"username"], ()), of_engine[b"cmd"].decode(), at_us, last_close_us
        )
        if sender is None:
            line = {name: b"0" if it.lstrip(b"-").isdigit() else b"" for name, it in of_engine.items()}
            line |= {b"addr": UNKNOWN_ADDRESS, b"laddr": view.address.encode(), b"flags": b"N"}
        else:
            line = fields_in(describe(sender, view))
        line |= {name: of_engine[name] for name in _ALSO_OF_CLIENT}
        text = b" ".join(b"%b=%b" % field for field in line.items())
        return change_pairs(
            entry,
            lambda name, head, it: head + (change_text(it, lambda _: text) if name == b"client-info" else it),
        )

    return change_elements(reply, change_entry)


def _sender(clients: Sequence[Listed], command: str, at_us: int, last_close_us: int) -> Listed | None:
    """Return the only one of a user's `clients` that can have sent the `command` denied at `at_us`."""
    until_us = at_us + CLOCK_ERROR_US
    possible = [
        one
        for one in clients
        if one.since_us <= until_us and one.connection_record.received_us >= at_us - QUEUED_US_MAX
    ]
    continued = [one for one in possible if one.connection_record.received_us > until_us]
    ended = [
        one for one in possible if one.connection_record.last_command == command and one not in continued
    ]
    suspects = [*ended, *continued] or possible
    return suspects[0] if len(suspects) == 1 and (ended or last_close_us < at_us) else None
