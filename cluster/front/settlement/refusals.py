"""The errors with which a node of a sharded cluster tells a router that it has not executed a command.

A router sends the command again after one of them. But a script can return any error, also after it has
written. So on a forwarder's connection, the node gives such an error of a script the code ERR.
cluster/native/c/delivery.c is the C counterpart.
"""

from typing import Final

from azimuth.cluster.errors import ClusterDown, ReadOnly
from azimuth.cluster.front.native.path import lost_replies

HOLDS_SHARED_STATE = False

# Not LOADING, after which redis-py repeats a whole pipeline, including the commands that have run.
OUTAGE: Final = ClusterDown("The shard has no serving primary")
# Whole texts, so that a script's other errors with these codes reach its client unchanged.
NOT_SERVING: Final = (OUTAGE.resp(), lost_replies()[1])
AT_REPLICA: Final = ReadOnly("You can't write against a read only replica.").resp()
MOVED: Final = b"-MOVED "


def as_script_reply(reply: bytes) -> bytes:
    """Return a script's reply, with the code ERR in front if a router would take it for a node's refusal."""
    is_like_refusal = reply.startswith(MOVED) or reply in NOT_SERVING or reply == AT_REPLICA
    return b"-ERR " + reply[1:] if is_like_refusal else reply
