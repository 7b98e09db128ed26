"""A read waits for uncommitted changes of its own key, and for no others."""

import random
from collections.abc import Sequence

import pytest

from azimuth.cluster.shard import uncommitted
from azimuth.cluster.shard.uncommitted import UncommittedKeys
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Offset

KEYS = "abcdefgh"


def keys_of(effect: list[bytes]) -> Sequence[bytes] | None:
    match effect[0]:
        case b"MULTI" | b"EXEC":
            return ()
        case b"FLUSHALL":
            return None
        case _:
            return effect[1:2]


def set_(key: str) -> bytes:
    return pack([b"SET", key.encode(), b"value"])


def test_only_the_changed_key_waits_and_only_until_its_commit() -> None:
    keys = UncommittedKeys(keys_of)
    keys.reset(Offset(100))
    effect = set_("a")
    end = Offset(100 + len(effect))
    assert not keys.is_clean(b"b", end), "the tap has not brought it: its key is unknown"
    keys.on_effects(effect)
    assert not keys.is_clean(b"a", end)
    assert keys.is_clean(b"b", end)
    keys.on_committed(end)
    assert keys.is_clean(b"a", end)


def test_all_keys_wait_for_an_uncommitted_flushall() -> None:
    keys = UncommittedKeys(keys_of)
    effect = pack([b"FLUSHALL"])
    keys.on_effects(effect)
    assert not keys.is_clean(b"a", Offset(len(effect)))
    keys.on_committed(Offset(len(effect)))
    assert keys.is_clean(b"a", Offset(len(effect)))


def test_large_backlog_is_not_parsed() -> None:
    """Parsing it for a single read would take longer than the lease lasts."""
    keys = UncommittedKeys(keys_of)
    effect = set_("a") * 20_000
    assert len(effect) > uncommitted.PARSE_BYTES_MAX
    keys.on_effects(effect)
    assert not keys.is_clean(b"b", Offset(len(effect)))
    keys.on_committed(Offset(len(effect)))
    keys.on_effects(set_("a"))
    assert keys.is_clean(b"b", Offset(len(effect)))


def draw_effect(rng: random.Random) -> bytes:
    if rng.random() < 0.03:
        return pack([b"FLUSHALL"])
    effects = b"".join(set_(rng.choice(KEYS)) for _ in range(rng.choice((1, 1, 3))))
    return effects if effects.count(b"SET") == 1 else pack([b"MULTI"]) + effects + pack([b"EXEC"])


def changes(effects: bytes, key: str) -> bool:
    return set_(key) in effects or b"FLUSHALL" in effects


@pytest.mark.parametrize("keys_max", [1, 4096])
def test_key_with_an_uncommitted_change_is_never_clean_and_an_unchanged_key_always(
    keys_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stream is split at random. A committed change may still count until all effects are committed."""
    monkeypatch.setattr(uncommitted, "KEYS_MAX", keys_max)
    rng, keys = random.Random(keys_max), UncommittedKeys(keys_of)
    stream, ends, tapped, committed, all_committed = b"", [0], 0, 0, 0
    for _ in range(2_000):
        step = rng.choice(("write", "tap", "commit", "ask"))
        if step == "write":
            stream += draw_effect(rng)
            ends.append(len(stream))
        elif step == "tap" and tapped < len(stream):
            cut = rng.choice((rng.randint(tapped + 1, len(stream)), len(stream)))
            keys.on_effects(stream[tapped:cut])
            tapped = cut
        elif step == "commit":
            committed = rng.choice([end for end in ends if end <= tapped])
            keys.on_committed(Offset(committed))
            ends = [end for end in ends if end >= committed]
            all_committed = committed if committed == tapped else all_committed
        elif step == "ask":
            asked = rng.choice(ends)
            for key in KEYS:
                is_clean = keys.is_clean(key.encode(), Offset(asked))
                if asked > tapped or changes(stream[committed:asked], key):
                    assert not is_clean
                elif not changes(stream[all_committed:tapped], key):
                    assert is_clean


@pytest.mark.parametrize("committed_effects", [5_000, 15_000, 19_999])
def test_only_the_end_of_a_large_backlog_is_kept_and_it_is_parsed_after_a_commit(committed_effects) -> None:
    keys, size = UncommittedKeys(keys_of), len(set_("a"))
    for key in "a" * 19_999 + "b":
        keys.on_effects(set_(key))
    assert sum(map(len, keys._unread)) <= uncommitted.PARSE_BYTES_MAX + size
    keys.on_committed(Offset(committed_effects * size))
    clean = [key for key in "abc" if keys.is_clean(key.encode(), keys.tapped)]
    assert clean == {5_000: [], 15_000: ["c"], 19_999: ["a", "c"]}[committed_effects]
