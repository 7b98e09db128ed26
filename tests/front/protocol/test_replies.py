"""Engine replies are split at their boundaries."""

import cProfile
import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.front.protocol.resp import (
    ReplySplitter,
    reply_end,
)


def bytewise(data: bytes) -> list[bytes]:
    return [data[i : i + 1] for i in range(len(data))]


line = st.binary(max_size=10).map(lambda data: data.replace(b"\r", b"").replace(b"\n", b""))


leaf = st.one_of(
    st.builds(
        lambda kind, text: kind + text + b"\r\n",
        st.sampled_from([b"+", b"-", b":", b"_", b"#", b",", b"("]),
        line,
    ),
    st.builds(
        lambda kind, data: kind + b"%d\r\n%b\r\n" % (len(data), data),
        st.sampled_from([b"$", b"!", b"="]),
        st.binary(max_size=20),
    ),
    st.sampled_from([b"$-1\r\n", b"*-1\r\n", b"$5000\r\n" + b"x" * 5000 + b"\r\n", b"*0\r\n", b"%0\r\n"]),
)


def aggregate(kind: bytes, items: list[bytes]) -> bytes:
    if kind in (b"%", b"|"):
        items = items[: len(items) // 2 * 2]
        head = kind + b"%d\r\n" % (len(items) // 2)
        return head + b"".join(items) + (b"+of\r\n" if kind == b"|" else b"")
    return kind + b"%d\r\n" % len(items) + b"".join(items)


replies = st.recursive(
    leaf,
    lambda inner: st.builds(
        aggregate, st.sampled_from([b"*", b"~", b">", b"%", b"|"]), st.lists(inner, max_size=4)
    ),
    max_leaves=12,
)


@given(st.lists(replies, min_size=1, max_size=5), st.data())
@settings(deadline=None)
def test_replies_are_split_at_their_boundaries(expected: list[bytes], data: st.DataObject) -> None:
    stream = b"".join(expected)
    position, found = 0, []
    while position < len(stream):
        end = reply_end(stream, position)
        found.append(stream[position:end])
        position = end
    assert found == expected
    first = expected[0]
    cut = data.draw(st.integers(0, len(first) - 1))
    assert reply_end(first[:cut], 0) == -1
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=6)))
    splitter, split = ReplySplitter(), []
    for a, b in itertools.pairwise([0, *cuts, len(stream)]):
        split += splitter.feed(stream[a:b])
    assert split == expected
    assert splitter.buffered == 0


@pytest.mark.parametrize("shape", [b"*2\r\n:1\r\n$2097152\r\n%b\r\n", b"-%b\r\n"], ids=["bulk", "line"])
def test_huge_reply_is_returned_as_bytes(shape: bytes) -> None:
    expected = [shape % (b"x" * (2 << 20)), b"+OK\r\n"]
    stream, splitter = b"".join(expected), ReplySplitter()
    split = [
        reply for at in range(0, len(stream), 60_000) for reply in splitter.feed(stream[at : at + 60_000])
    ]
    assert split == expected
    assert {type(reply) for reply in split} == {bytes}, "callers use parts of a reply as keys of a dict"


def test_a_splitter_fed_bytewise_gives_the_same() -> None:
    expected = [
        b"*2\r\n$3\r\nabc\r\n*1\r\n:1\r\n",
        b"+OK\r\n",
        b"|1\r\n+a\r\n+b\r\n%1\r\n+k\r\n_\r\n",
        b"$0\r\n\r\n",
    ]
    splitter = ReplySplitter()
    assert [reply for byte in bytewise(b"".join(expected)) for reply in splitter.feed(byte)] == expected


@pytest.mark.parametrize(
    "data",
    [
        b"x",
        b"\r\n",
        b"hello\r\n",
        b"$x\r\n",
        b"$-2\r\n",
        b"*01\r\n",
        b"%-1\r\n",
        b"~-1\r\n",
        b"$?\r\n",
        b"*1\r\nx",
    ],
)
def test_invalid_reply_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match="RESP reply"):
        reply_end(data, 0)
    with pytest.raises(ValueError, match="RESP reply"):
        ReplySplitter().feed(data)


@given(st.binary(max_size=60), st.integers(0, 60))
@settings(deadline=None)
def test_random_replies_give_an_end_or_a_value_error(data: bytes, position: int) -> None:
    try:
        end = reply_end(data, min(position, len(data)))
    except ValueError:
        return
    assert end == -1 or position < end <= len(data)


short_leaf = st.one_of(
    st.integers(0, 300).map(lambda size: b"$%d\r\n%b\r\n" % (size, (b"\r\n:1\r\n$0\r\n" * 30)[:size])),
    st.integers(-1, 10**18).map(lambda number: b":%d\r\n" % number),
)


@given(st.lists(st.lists(short_leaf, min_size=7, max_size=40), min_size=1, max_size=3), leaf, st.data())
@settings(deadline=None)
def test_runs_of_short_elements_end_with_their_reply(
    arrays: list[list[bytes]], other: bytes, data: st.DataObject
) -> None:
    encoded = [aggregate(b"*", items) for items in arrays]
    nested = aggregate(b"*", [*arrays[0], other, *encoded, *arrays[-1]])
    expected = [*encoded, *arrays[0], nested, *arrays[-1]]
    stream = b"".join(expected)
    ends = list(itertools.accumulate(map(len, expected)))
    assert [reply_end(stream, start) for start in [0, *ends[:-1]]] == ends
    step, splitter = data.draw(st.integers(1, len(stream))), ReplySplitter()
    pieces = [stream[at : at + step] for at in range(0, len(stream), step)]
    assert [reply for piece in pieces for reply in splitter.feed(piece)] == expected


def test_long_array_of_short_strings_is_not_scanned_element_by_element() -> None:
    reply = b"*2\r\n$1\r\n0\r\n" + aggregate(b"*", [b"$%d\r\n%b\r\n" % (n, b"k" * n) for n in range(256)])
    with cProfile.Profile() as profile:
        assert ReplySplitter().feed(reply) == [reply]
    assert sum(entry.callcount for entry in profile.getstats()) < 256
