"""The side message with which a primary confirms that it is current (authority.py), and its encoding."""

from typing import NamedTuple

import msgpack


class Confirmation(NamedTuple):
    """A request for a confirmation, or its answer."""

    is_answer: bool
    number: int  # the time of the request, on the clock of its sender
    # A request has only `users_age_us` of these, for the users of its sender:
    access_version: int = 0  # of the primary's users
    commit_index: int = 0
    users_age_us: int = 0  # since those users were last confirmed (staleness.py)
    is_always_open: int = 0  # 1 if the shard would admit every client for as long as it is cut off

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed


def decode_confirmation(data: bytes) -> Confirmation:
    """Decode the result of `Confirmation.encode`. Raises ValueError if `data` is malformed."""
    match msgpack.unpackb(data):
        case [bool(is_answer), int(number), *rest] if all(type(one) is int for one in rest[:4]):
            return Confirmation(is_answer, number, *rest[:4])
    raise ValueError("not a confirmation")
