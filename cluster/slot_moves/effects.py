"""The kinds of effects that slot moves tell apart, and the marker of a move's own writes."""

from collections.abc import Iterable, Iterator
from typing import Final

from azimuth.cluster.types import MARK_PREFIX

DELETING: Final = frozenset({b"DEL", b"UNLINK", b"HDEL"})  # also caused by expiry and eviction
FLUSHING: Final = frozenset({b"FLUSHALL", b"FLUSHDB", b"SWAPDB"})
WITHOUT_KEYS: Final = frozenset(b"EXEC FUNCTION MULTI PING PUBLISH REPLCONF SELECT SPUBLISH".split())
# Begins the transaction of each piece. Clients cannot publish on this channel.
PIECE_MARKER: Final = (b"SPUBLISH", f"{MARK_PREFIX}slot-move".encode(), b"")


def outside_pieces(effects: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """Yield those of `effects` that no piece of a slot move has caused. Clients' scripts are logged as
    their effects, so an EVAL always comes from a piece (pieces.py)."""
    marker, previous, effects = list(PIECE_MARKER), b"", iter(effects)
    for effect in effects:
        if effect == marker and previous == b"MULTI":
            yield next((later for later in effects if later == [b"EXEC"]), marker)
        elif effect[0] != b"EVAL":
            yield effect
        if effect[0] != b"SELECT":
            previous = effect[0]
