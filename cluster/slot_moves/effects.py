"""The kinds of effects that slot moves tell apart, and the marker of a move's own writes."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import MARK_PREFIX, Slot

DELETING: Final = frozenset({b"DEL", b"UNLINK", b"HDEL"})  # also caused by expiry and eviction
FLUSHING: Final = frozenset({b"FLUSHALL", b"FLUSHDB", b"SWAPDB"})
WITHOUT_KEYS: Final = frozenset(b"EXEC FUNCTION MULTI PING PUBLISH REPLCONF SELECT SPUBLISH".split())
# Begins the transaction of each piece. Clients cannot publish on this channel.
PIECE_MARKER: Final = (b"SPUBLISH", f"{MARK_PREFIX}slot-move".encode(), b"")
_SPELLINGS_MAX: Final = 4_096
_WRITING_FIRST_KEY: Final = frozenset(
    b"BITOP GEOSEARCHSTORE SDIFFSTORE SINTERSTORE SUNIONSTORE ZDIFFSTORE ZINTERSTORE ZRANGESTORE "
    b"ZUNIONSTORE".split()
)
_WRITING_LAST_KEY: Final = frozenset(b"GEORADIUS GEORADIUSBYMEMBER SORT".split())


class SlotFilter:
    """A quick test that rules out most effects on other slots, so that they cost a move little time."""

    def __init__(self, slots: frozenset[Slot], has_first_key_only: Callable[[list[bytes]], bool]) -> None:
        self._slots, self._has_first_key_only = slots, has_first_key_only
        self._is_simple: dict[bytes, bool] = {}  # by the spelling of a command

    def may_concern(self, effect: list[bytes]) -> bool:
        """Return False if `effect` certainly has no key in the slots."""
        if (is_simple := self._is_simple.get(effect[0])) is None:
            is_simple = self._has_first_key_only(effect)
            if len(self._is_simple) < _SPELLINGS_MAX:
                self._is_simple[effect[0]] = is_simple
        return not is_simple or key_slot(effect[1]) in self._slots


def written_keys(name: bytes, keys: Sequence[bytes]) -> Sequence[bytes]:
    """Return those of the `keys` of the command `name` that it may change."""
    return keys[:1] if name in _WRITING_FIRST_KEY else keys[-1:] if name in _WRITING_LAST_KEY else keys


def logged_at_source(*deletion: bytes) -> tuple[bytes, ...]:
    """Return an UNLINK or HDEL for a piece, marked as one that the source's log has too. The mark is the last
    argument, repeated, which an expiry never has. The change feed shows the target's other deletions."""
    return (*deletion, deletion[-1])


def is_logged_at_source(effect: Sequence[bytes]) -> bool:
    """Return whether an UNLINK or HDEL of arriving keys has the mark of `logged_at_source`."""
    return len(effect) > 2 + (effect[0] == b"HDEL") and effect[-1] == effect[-2]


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
