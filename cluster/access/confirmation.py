"""The side message with which a primary confirms that it is current (authority.py), and its encoding."""

from typing import NamedTuple

import msgpack


class Confirmation(NamedTuple):
    """A request for a confirmation, or its answer."""

    is_answer: bool
    number: int
    access_version: int = 0  # in an answer: the version of the primary's users

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed


def decode_confirmation(data: bytes) -> Confirmation:
    """Decode the result of `Confirmation.encode`. Raises ValueError if `data` is malformed."""
    match msgpack.unpackb(data):
        case [bool(is_answer), int(number), int(access_version), *_]:
            return Confirmation(is_answer, number, access_version)
    raise ValueError("not a confirmation")
