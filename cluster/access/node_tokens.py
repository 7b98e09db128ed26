"""The tokens with which a node of a plain cluster proves to another node's client port that it is a node.

Each node draws a random token when it starts. It sends the token to its peers in the hello of the peer
connection, which TLS authenticates and encrypts, and presents it in AZIMUTH.CLIENT and AZIMUTH.MULTIPLEX.

A router presents a random token of its own choice in AZIMUTH.CLIENT. That proves nothing, so a node does not
take the client's host from it, and takes the client's id only from a range that is reserved for routers.
"""

import hashlib
import hmac
from typing import Final

from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

ROUTER_TOKEN_PREFIX: Final = b"router-"
ROUTER_CLIENT_IDS: Final = range(1 << 42, 1 << 43)  # no node uses these (node/clients/client_ids.py)


def farewell_for(token: bytes) -> bytes:
    """Return the special reply that means "disconnect this client", for a connection that has presented
    `token`. No client can forge it, and it does not reveal the token."""
    return b"-%b\r\n" % hashlib.sha256(token).hexdigest().encode()


class NodeTokens:
    """One node's own token, and those of its peers."""

    def __init__(self, own: bytes) -> None:
        self.own = own
        self._of_peers: dict[NodeId, bytes] = {}

    def on_hello(self, peer: NodeId, token: bytes) -> None:
        """Record the token of the process that now runs `peer`."""
        self._of_peers[peer] = token

    def accepts(self, token: bytes) -> bool:
        """Return whether a connection that presents `token` may act as a node."""
        return any(known and hmac.compare_digest(token, known) for known in self._of_peers.values())
