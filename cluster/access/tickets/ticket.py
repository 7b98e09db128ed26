"""A ticket: a node's signed statement that a client has logged in."""

import hmac
from collections.abc import Sequence
from typing import NamedTuple

HOLDS_SHARED_STATE = False


class Ticket(NamedTuple):
    """The fields of a ticket. Only `signed_ms` changes when it is renewed."""

    user: str
    client_id: int
    serial: str  # identifies the login
    login_ms: int  # Unix time
    access_version: int  # of the users against which the password was checked
    kill_version: int  # of the last CLIENT KILL USER before the login
    renewal_digest: str = ""  # empty for a follower's ticket, which cannot be renewed
    signed_ms: int = 0  # Unix time

    def sign(self, key: bytes) -> bytes:
        """Encode the ticket as one word that ends with its signature."""
        text = ":".join(map(str, self)).encode()
        return b"%b:%b" % (text, _signature(key, text))


def verify(word: bytes, keys: Sequence[bytes]) -> Ticket | None:
    """Decode a ticket. Returns None unless it was signed with one of `keys`."""
    text, _, signature = word.rpartition(b":")
    if not any(hmac.compare_digest(signature, _signature(key, text)) for key in keys):
        return None
    user, client_id, serial, login_ms, access_version, kill_version, digest, signed_ms, *_ = (
        text.decode().split(":")
    )
    versions = int(access_version), int(kill_version)
    return Ticket(user, int(client_id), serial, int(login_ms), *versions, digest, int(signed_ms))


def _signature(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256").hex().encode()
