"""A read waits for uncommitted changes of its own key, and for no others."""

from collections.abc import Sequence

from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.shard import uncommitted
from azimuth.cluster.shard.uncommitted import UncommittedKeys
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Offset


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


COMMANDS = st.one_of(
    st.sampled_from("abcd").map(set_),
    st.just(pack([b"FLUSHALL"])),
    st.lists(st.sampled_from("abcd"), min_size=1, max_size=3).map(
        lambda keys: pack([b"MULTI"]) + b"".join(map(set_, keys)) + pack([b"EXEC"])
    ),
)
STEPS = st.lists(st.one_of(COMMANDS, st.sampled_from(["commit", "ask"])), max_size=60)


@given(STEPS, st.randoms(use_true_random=False), st.sampled_from([1, 4096]))
def test_key_with_an_uncommitted_change_is_never_clean(
    steps: list[bytes | str], rng: object, keys_max: int
) -> None:
    """The stream is split at random. Once everything is committed, all keys must be clean."""
    uncommitted.KEYS_MAX, before = keys_max, uncommitted.KEYS_MAX  # type: ignore[misc]
    try:
        keys = UncommittedKeys(keys_of)
        stream, ends, tapped, committed = b"", [0], 0, 0
        for step in steps:
            if isinstance(step, bytes):
                stream += step
                ends.append(len(stream))
            elif step == "commit":
                committed = rng.choice([end for end in ends if committed <= end <= tapped])  # type: ignore[attr-defined]
                keys.on_committed(Offset(committed))
            else:
                cut = rng.randint(tapped, len(stream))  # type: ignore[attr-defined]
                if cut > tapped:
                    keys.on_effects(stream[tapped:cut])
                    tapped = cut
                asked = rng.choice(ends)  # type: ignore[attr-defined]
                uncommitted_part = stream[committed:asked]
                for key in (b"a", b"b", b"c", b"d"):
                    changed = b"\r\n%b\r\n$5" % key in uncommitted_part or b"FLUSHALL" in uncommitted_part
                    if changed or asked > tapped:
                        assert not keys.is_clean(key, Offset(asked))
        keys.on_effects(stream[tapped:])
        keys.on_committed(Offset(len(stream)))
        assert all(keys.is_clean(key, Offset(len(stream))) for key in (b"a", b"b", b"c", b"d"))
    finally:
        uncommitted.KEYS_MAX = before  # type: ignore[misc]
