"""The kinds of effects that slot moves tell apart, and the marker of a move's own writes."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Final

from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import MARK_PREFIX, Slot

DELETING: Final = frozenset({b"DEL", b"UNLINK", b"HDEL"})  # also caused by expiry and eviction
FLUSHING: Final = frozenset({b"FLUSHALL", b"FLUSHDB", b"SWAPDB"})
WITHOUT_KEYS: Final = frozenset(b"EXEC FUNCTION MULTI PING PUBLISH REPLCONF SELECT SPUBLISH".split())
# Begins each transaction of a piece. Clients cannot publish on this channel.
PIECE_MARKER: Final = (b"SPUBLISH", f"{MARK_PREFIX}slot-move".encode(), b"")
_WRITING_FIRST_KEY: Final = frozenset(
    b"BITOP GEOSEARCHSTORE SDIFFSTORE SINTERSTORE SUNIONSTORE ZDIFFSTORE ZINTERSTORE ZRANGESTORE "
    b"ZUNIONSTORE".split()
)
_WRITING_LAST_KEY: Final = frozenset(b"GEORADIUS GEORADIUSBYMEMBER SORT".split())


def split_effects(
    effects: Sequence[list[bytes]],
    slots: frozenset[Slot],
    has_first_key_only: Callable[[list[bytes]], bool],
    followed: Container[bytes] = (),
) -> tuple[list[list[bytes]], list[list[bytes]]]:
    """Return the effects whose only key is their first argument and is in `slots`, and then the effects that
    must be examined one by one: those with other keys, or with a key that is `followed`. All remaining
    effects are left out, so that the writes to other slots cost a move little time."""
    examples = {it[0]: it for it in effects}
    ignored = {name for name in examples if name.upper() in WITHOUT_KEYS}
    names = {name for name in examples.keys() - ignored if has_first_key_only(examples[name])}
    simple = [it for it in effects if it[0] in names and it[1] not in followed]
    others = [it for it in effects if (it[1] in followed if it[0] in names else it[0] not in ignored)]
    found = key_slots([it[1] for it in simple])
    return [it for it, slot in zip(simple, found, strict=True) if slot in slots], others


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
