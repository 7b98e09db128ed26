"""The commands with which a forwarder obtains, uses and renews the tickets of its clients' logins.

docs/internals/logins.md explains the design, and docs/reference/protocol.md describes the commands. Only
nodes can read a ticket (access/tickets/). To a router it is one word of printable characters.
"""

import hashlib
from typing import Final

from azimuth.cluster.front.protocol.resp import OK

HOLDS_SHARED_STATE = False

LOGIN: Final = b"AZIMUTH.LOGIN"  # arguments: client id, digest of the renewal secret, those of AUTH
RESUME: Final = b"AZIMUTH.RESUME"  # arguments: ticket (and renewal secret after a space), user, password
RENEW: Final = b"AZIMUTH.RENEW"  # arguments: renewal secret, tickets separated by spaces
# The reply is OK once the node has the current users of its shard's primary, and otherwise LOADING. The first
# shard's primary must confirm them if the argument is ALL, or a newer version of the users than the node has.
CONFIRM: Final = b"AZIMUTH.CONFIRM"
# The reply to AZIMUTH.RENEW has one of these words in place of a ticket that is not valid.
VOID: Final = b"void"  # the client depends on its password again
ENDED: Final = b"ended"  # the client must be disconnected
NO_PASSWORD: Final = (b"default", b"")  # the login of a client that was admitted without one
LIFETIME_MS: Final = 120_000
RENEWABLE_MS: Final = 15 * 60_000  # after it was signed, so that the router can outlast an outage or a pause
RENEWED_MAX: Final = 64  # tickets in one command, which must keep the size limits of a client without a login


def renewal_digest(secret: bytes) -> bytes:
    """Return the word by which a ticket names the secret that may renew it."""
    return hashlib.sha256(secret).hexdigest()[:32].encode()


def ticket_in(reply: bytes) -> bytes:
    """Return the ticket in a reply to AZIMUTH.LOGIN or AUTH, or b"" if there is none."""
    return reply[1:-2] if reply[:1] == b"+" and reply != OK else b""
