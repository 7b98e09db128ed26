"""Test protobuf round trips of peer messages, and the rejection of invalid input."""

import itertools
from dataclasses import fields
from io import BytesIO

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    Membership,
    Message,
    RecoveryRequest,
    RecoveryResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.runtime.net import codec
from azimuth.cluster.runtime.net.codec import (
    _FLAT,
    NUMBER_MAX,
    Hello,
    ProtocolError,
    decode_frame,
    decode_message,
    encode_frame,
    encode_hello,
    encode_message,
    frame_pieces,
    message_pieces,
)
from azimuth.cluster.runtime.pb import raft_pb2 as pb
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.messages import SnapshotChunk, SnapshotFetch, SnapshotOffer
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.types import Index, NodeId, ShardId, Term
from azimuth.cluster.version import VERSION

MEMBERSHIP = encode_membership(Membership(frozenset({NodeId("0001-001")})))
numbers = st.integers(0, NUMBER_MAX)
sizes = st.integers(0, (1 << 32) - 1)
terms = numbers.map(Term)
indexes = numbers.map(Index)
names = st.from_regex(r"[0-9]{4}-[0-9]{3}", fullmatch=True)


@st.composite
def append_entries(draw: st.DrawFn) -> AppendEntries:
    prev_index = draw(st.integers(0, NUMBER_MAX - 10))
    entry_terms = sorted(draw(st.lists(numbers, min_size=2, max_size=6)))
    kinds = st.sampled_from(list(EntryKind))
    drawn = [(term, draw(kinds), draw(st.binary(max_size=300))) for term in entry_terms[1:-1]]
    entries = tuple(
        Entry(
            Index(prev_index + n), Term(term), kind, MEMBERSHIP if kind is EntryKind.MEMBERSHIP else payload
        )
        for n, (term, kind, payload) in enumerate(drawn, start=1)
    )
    return AppendEntries(
        Term(entry_terms[-1]),
        Index(prev_index),
        Term(entry_terms[0]),
        entries,
        draw(indexes),
        draw(numbers),
    )


messages: st.SearchStrategy[Message | Gossip] = st.one_of(
    append_entries(),
    st.builds(AppendResponse, terms, st.booleans(), indexes, terms, numbers, indexes, terms),
    st.builds(RequestVote, terms, indexes, terms, st.booleans(), st.booleans()),
    st.builds(VoteResponse, terms, st.booleans(), st.booleans()),
    st.builds(TimeoutNow, terms),
    st.builds(RecoveryRequest, terms, numbers),
    st.builds(
        RecoveryResponse,
        terms,
        numbers,
        st.none() | indexes,
        st.booleans(),
        st.frozensets(names.map(NodeId), max_size=3),
        st.frozensets(names.map(NodeId), max_size=3),
        indexes,
        st.booleans(),
    ),
    st.builds(SnapshotOffer, terms, st.binary(max_size=300)),
    st.builds(SnapshotFetch, indexes, st.text(max_size=64), numbers, sizes),
    st.builds(SnapshotChunk, indexes, st.text(max_size=64), numbers, st.binary(max_size=300), sizes),
    st.builds(
        Gossip,
        st.lists(st.tuples(names.map(ShardId), terms, names.map(NodeId)), max_size=4).map(tuple),
        numbers,
        st.integers(0, 2**32 - 1),
        st.lists(st.tuples(names.map(ShardId), numbers), max_size=4).map(tuple),
    ),
)


@pytest.mark.nightly
@given(st.lists(messages, max_size=5), st.integers(0, 2**62), numbers)
def test_frames_round_trip(sent: list[Message | Gossip], session: int, sequence: int) -> None:
    frame = decode_frame(encode_frame(session, sequence, [encode_message(message) for message in sent]))
    assert (frame.hello, frame.session, frame.sequence) == (None, session, sequence)
    assert frame.messages == sent


@pytest.mark.nightly
@given(messages)
def test_messages_round_trip_with_their_exact_types(message: Message | Gossip) -> None:
    back = decode_message(encode_message(message))
    assert back == message and type(back) is type(message)
    if isinstance(back, AppendEntries):
        assert all(isinstance(entry.kind, EntryKind) for entry in back.entries)


def test_messages_with_only_default_values_round_trip() -> None:
    for message in (
        TimeoutNow(Term(0)),
        VoteResponse(Term(0), False),
        AppendEntries(Term(0), Index(0), Term(0), (), Index(0), 0),
        AppendResponse(Term(0), False, Index(0), Term(0), 0),
        RequestVote(Term(0), Index(0), Term(0)),
        RecoveryRequest(Term(0), 0),
        RecoveryResponse(Term(0), 0, Index(0), False),
        RecoveryResponse(Term(0), 0, None, True),
        SnapshotOffer(Term(0), b""),
        SnapshotFetch(Index(0), "", 0, 0),
        SnapshotChunk(Index(0), "", 0, b"", 0),
        Gossip(()),
        Gossip((), envelopes=(Envelope("settings", b""), Envelope("of a later release", b"\xff"))),
        Gossip((), loading=True, silent=(NodeId("0001-002"),), crash_term=4),
    ):
        assert decode_message(encode_message(message)) == message


def test_encode_frame_matches_protobuf_serialization() -> None:
    parts = [encode_message(TimeoutNow(Term(3))), encode_message(VoteResponse(Term(4), True)), b"\n" * 0]
    frame = pb.Frame(session=5, sequence=6, messages=[pb.Message.FromString(part) for part in parts])
    assert encode_frame(5, 6, parts) == frame.SerializeToString()


def test_frames_round_trip_across_varint_length_boundaries() -> None:
    for size in (0, 127, 128, 16383, 16384, 3_000_000):
        entry = Entry(Index(1), Term(1), EntryKind.EFFECTS, bytes(size))
        sent = AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 1)
        assert decode_frame(encode_frame(1, 1, [encode_message(sent)])).messages == [sent]


@pytest.mark.parametrize("name", _FLAT)
def test_a_flat_message_has_the_fields_of_its_protobuf(name: str) -> None:
    theirs = getattr(pb.Message(), name).DESCRIPTOR.fields_by_name
    assert {field.name for field in fields(_FLAT[name])} == set(theirs)


def test_hello_round_trips() -> None:
    hello = Hello(1, "c", NodeId("0001-001"), NodeId("0001-002"), 77, version=9)
    frame = decode_frame(encode_hello(hello))
    assert (frame.hello, frame.session, frame.sequence, frame.messages) == (hello, 77, 0, [])


@given(st.binary(max_size=200))
def test_any_bytes_are_a_frame_or_a_protocol_error(data: bytes) -> None:
    try:
        decode_frame(data)
    except ProtocolError as error:
        assert str(error) and "\n" not in str(error)


@pytest.mark.nightly
@given(messages, st.data())
def test_damaged_messages_are_messages_or_a_protocol_error(
    message: Message | Gossip, data: st.DataObject
) -> None:
    encoded = bytearray(encode_frame(1, 1, [encode_message(message)]))
    at = data.draw(st.integers(0, len(encoded) - 1))
    encoded[at] ^= data.draw(st.integers(1, 255))
    try:
        decode_frame(bytes(encoded))
    except ProtocolError:
        pass


def entry(index: int, term: int, kind: int = 1) -> pb.Entry:
    return pb.Entry(index=index, term=term, kind=kind, payload=b"x")


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (pb.Message(), "without a known body"),
        (pb.Message(timeout_now=pb.TimeoutNow(term=2**64 - 1)), "out of range"),
        (pb.Message(request_vote=pb.RequestVote(last_index=2**63)), "out of range"),
        (pb.Message(append_entries=pb.AppendEntries(term=1, entries=[entry(1, 1, kind=9)])), "kind 9"),
        (pb.Message(append_entries=pb.AppendEntries(term=1, entries=[entry(1, 1, kind=2)])), "membership"),
        (pb.Message(members_record=pb.MembersRecord(shard="0001", data=b"x")), "record of members"),
        (pb.Message(append_entries=pb.AppendEntries(term=1, entries=[entry(2, 1)])), "stands where 1"),
        (
            pb.Message(
                append_entries=pb.AppendEntries(term=3, prev_index=4, entries=[entry(5, 1), entry(7, 1)])
            ),
            "7",
        ),
        (pb.Message(append_entries=pb.AppendEntries(term=1, entries=[entry(1, 2)])), "term 2"),
        (pb.Message(append_entries=pb.AppendEntries(term=3, prev_term=3, entries=[entry(1, 2)])), "term 2"),
        (
            pb.Message(gossip=pb.Gossip(leaderships=[pb.Leadership(shard="", term=1, leader="a")])),
            "shard name",
        ),
        (pb.Message(gossip=pb.Gossip(leaderships=[pb.Leadership(shard="1", leader="a\n")])), "leader name"),
        (
            pb.Message(gossip=pb.Gossip(leaderships=[pb.Leadership(shard="1", leader="a" * 256)])),
            "leader name",
        ),
    ],
)
def test_invalid_message_raises_protocol_error(message: pb.Message, reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        decode_message(message.SerializeToString())
    with pytest.raises(ProtocolError, match=reason):
        decode_frame(encode_frame(1, 1, [message.SerializeToString()]))


def large_frame(kind: EntryKind = EntryKind.EFFECTS, copies: int = 1) -> tuple[AppendEntries, bytes]:
    """Return a message with one large entry, and a frame that holds `copies` of it."""
    entry = Entry(Index(300), Term(3), kind, bytes(range(256)) * 5_000)
    message = AppendEntries(Term(3), Index(299), Term(2), (entry,), Index(298), NUMBER_MAX)
    return message, b"".join(frame_pieces(NUMBER_MAX, 7, [message_pieces(message)] * copies))


@pytest.mark.parametrize(
    ("kind", "copies"), [(EntryKind.EFFECTS, 1), (EntryKind.EFFECTS, 2), (EntryKind.PIECE, 1)]
)
def test_large_effects_that_are_alone_in_their_frame_bypass_the_protobuf_library(kind, copies) -> None:
    message, data = large_frame(kind, copies)
    assert decode_frame(BytesIO(data)) == codec.Frame(None, NUMBER_MAX, 7, [message] * copies)
    assert (codec._decode_large_entry(BytesIO(data)) is not None) == (
        (kind, copies) == (EntryKind.EFFECTS, 1)
    )


def test_damaged_large_frame_is_decoded_as_the_protobuf_library_decodes_it() -> None:
    _, data = large_frame()
    decoded = []
    for position, flip in itertools.product(range(60), (0x01, 0x08, 0x80)):
        damaged = data[:position] + bytes([data[position] ^ flip]) + data[position + 1 :]
        if (frame := codec._decode_large_entry(BytesIO(damaged))) is not None:
            decoded.append(frame == decode_frame(damaged))
    assert decoded and all(decoded)


def test_hello_names_the_25_features_that_the_previous_release_needs() -> None:
    sent = pb.Frame.FromString(encode_hello(Hello(1, "c", NodeId("a"), NodeId("b"), 77))).hello
    assert (sent.version, len(set(sent.features))) == (VERSION, 25)


@pytest.mark.parametrize(("missing", "version"), [(None, 7), ("operations", 0)])
def test_hello_without_a_version_is_from_the_previous_release_only_if_it_names_all_features(missing, version):
    frame = pb.Frame.FromString(encode_hello(Hello(1, "c", NodeId("a"), NodeId("b"), 77)))
    frame.hello.ClearField("version")
    if missing:
        frame.hello.features.remove(missing)
    assert decode_frame(frame.SerializeToString()).hello.version == version
