"""The native log path at the byte level, with whole, split and corrupted input. The core handles what
continues the log, and returns everything else to Python unchanged."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.front.native.core import Flag, NativeCommand, Policy
from azimuth.cluster.front.native.log import (
    EffectStream,
    PeerState,
)
from azimuth.cluster.node.stored_formats import validate_entry
from azimuth.cluster.raft.messages import AppendEntries, AppendResponse, Entry, EntryKind, TimeoutNow
from azimuth.cluster.runtime.net.codec import decode_frame
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.ledger import TAG, CommandId, Marker, encode_record
from azimuth.cluster.shard.stream import decode_header
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.format import decode_records
from tests.native.follower_core import (
    FOLLOWER,
    LINK,
    POSITION,
    SEED,
    TERM,
    WAL,
    append,
    entries,
    follower,
    framed,
)
from tests.native.stepped_core import SteppedCore

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def test_leader_silence_is_counted_in_steps_and_a_clock_jump_as_one_step() -> None:
    def quiet_us(core, now_us):
        return core.fetch_log(False, now_us).quiet_us

    waits, jumps = follower(), follower()
    now_us = 1
    while not waits.log_needs_fetch():
        now_us = waits.turn_log(False, now_us).due_us + 1
    assert quiet_us(waits, now_us) >= 120_000 - 3
    jumps.turn_log(False, 3_600_000_000)
    assert quiet_us(jumps, 3_600_000_000) == 50_000


def test_entries_are_recorded_then_acknowledged() -> None:
    core = follower()
    new = entries(11, 3)
    stream = framed(1, append(11, new[:2]), append(13, new[2:], commit=12, round_=2))
    for byte in stream:
        core.receive_for_log(0, bytes([byte]), 1)
    position, batch, sent, _ = core.turn_log(False, 2)
    assert position == POSITION
    assert [record.payload for record in decode_records(SEED, batch, position)] == [
        one.payload for one in new
    ]
    assert sent == [b""], "acknowledged before it is durable"
    core.receive_for_log(0, framed(2, append(14, (), round_=3)), 2)
    _, _, sent, _ = core.turn_log(False, 2)
    assert decode_frame(sent[0][14:]).messages == [AppendResponse(TERM, True, Index(10), TERM, 3)]
    _, _, sent, _ = core.turn_log(True, 3)
    assert decode_frame(sent[0][14:]).messages == [AppendResponse(TERM, True, Index(13), TERM, 3)]
    report = core.fetch_log(False, 5)
    assert (report.stop_reason, report.commit_index) == (None, 12)


@pytest.mark.parametrize(
    "stream",
    [
        framed(1, TimeoutNow(TERM)),
        framed(1, append(12, entries(12, 1))),
        framed(1, append(13, ())),
        framed(1, append(11, entries(11, 1, kind=EntryKind.SLOTS))),
        framed(1, append(11, entries(11, 1, term=4))),
        framed(1, AppendEntries(Term(6), Index(10), TERM, (), Index(10), 1)),
        framed(2, append(11, entries(11, 1))),
        framed(1, append(11, entries(11, 1)), session=8),
        b"\0\0\x08\x06\0\0\0\0\0" + bytes(8),  # a ping
        framed(1, b"\x82\x02\x00"),  # an empty field 32, just past the 32-bit mask of Raft's messages
    ],
    ids=(
        "timeout now",
        "gap",
        "lack",
        "kind",
        "old term",
        "new term",
        "sequence",
        "session",
        "ping",
        "kind 32",
    ),
)
def test_unsupported_input_is_returned_to_python_unchanged(stream: bytes) -> None:
    core = follower()
    core.receive_for_log(0, stream, 1)
    assert core.turn_log(False, 2).batch == b""
    report = core.fetch_log(True, 5)
    assert report.stop_reason, "it does not say why it stops"
    assert report.peers[0].unread == stream


def is_stored(entry: Entry) -> bool:
    core = follower()
    core.receive_for_log(0, framed(1, append(11, (entry,))), 1)
    return core.turn_log(False, 2).batch != b""


def is_valid(entry: Entry) -> bool:
    """Return whether Python would store `entry` at the start of the stream."""
    try:
        validate_entry(entry)
    except ValueError, NewerFormat:
        return False
    return entry.kind is EntryKind.RECORD or decode_header(entry.payload)[:2] == (0, 0)


@pytest.mark.parametrize("reply_bytes", [None, 0, 300, 70_000])
def test_follower_stores_exactly_the_entries_that_python_would_store(reply_bytes) -> None:
    (entry,) = entries(11, 1)
    if reply_bytes is not None:
        outcomes = (Marker.WAITING, Marker.IN_DOUBT, bytes(reply_bytes))
        body = b"".join(encode_record(CommandId(bytes(16), 1), outcome) for outcome in outcomes)
        entry = Entry(entry.index, entry.term, EntryKind.RECORD, Envelope(TAG, body).encode())
    whole = entry.payload
    assert is_stored(entry)
    changed = [whole + b"\0", whole[:-1]]
    for at in range(min(len(whole), 104)):
        changed += [whole[:at], whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :]]
    for payload in changed:
        other = Entry(entry.index, entry.term, entry.kind, payload)
        assert is_stored(other) == is_valid(other), payload[:104]


@pytest.mark.nightly
def test_corrupted_input_never_leaves_a_gap_in_the_log() -> None:
    rng = random.Random(5)
    whole = framed(1, append(11, entries(11, 4))) + framed(2, append(15, (), commit=14))
    for _ in range(3_000):
        core, stream = follower(), bytearray(whole)
        for _ in range(rng.randint(1, 3)):
            stream[rng.randrange(len(stream))] ^= 1 << rng.randrange(8)
        core.receive_for_log(0, bytes(stream), 1)
        position, batch, _, _ = core.turn_log(False, 2)
        indexes = [record.entry_index for record in decode_records(SEED, batch, position)]
        assert indexes == list(range(11, 11 + len(indexes)))
        core.fetch_log(True, 5)


EFFECT = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"
END = 100 + len(EFFECT)


def leader(lease_us: int = 100_000):
    """Return a leader core with two followers and one effect that is not yet an entry."""
    core = SteppedCore()
    core.learn(NativeCommand("set", -3, Flag.MAY_WRITE))
    core.reset(100)
    raft = FOLLOWER._replace(leads=True, leader_contact_us=0, lease_us=lease_us)
    followers = [PeerState(LINK, match_index=10, sent_at_us=1_000)] * 2
    core.hand_off_log(raft, WAL, followers, EffectStream(proposed=100))
    core.receive_for_log(-1, EFFECT, 2_000)
    core.note_boundary(END)
    return core


@pytest.mark.parametrize(("written", "stops"), [(True, None), (False, "a slow disk")])
def test_stalled_disk_ends_the_handoff(written: bool, stops: str | None) -> None:
    core = leader(lease_us=10_000_000)
    assert core.turn_log(False, 5_000).batch
    core.turn_log(written, 300_000)
    assert core.fetch_log(False, 300_000).stop_reason == stops


def test_large_effect_ends_the_handoff_before_it_has_fully_arrived() -> None:
    core = leader()
    core.receive_for_log(-1, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$30000000\r\n" + bytes(3 << 20), 3_000)
    assert EFFECT in core.turn_log(False, 5_000).batch
    assert core.fetch_log(False, 5_000).stop_reason == "a large entry"


def test_leader_sends_a_final_heartbeat_when_the_handoff_ends() -> None:
    peers = leader().fetch_log(True, 5_000).peers
    assert [decode_frame(peer.unsent[14:]).messages[0].prev_index for peer in peers] == [10, 10]


def test_infrequent_commits_are_announced_immediately_and_frequent_ones_are_not() -> None:
    core, announced = leader(lease_us=10_000_000), []
    for number, now_us in enumerate([*range(5_000, 85_000, 4_000), 100_000], start=1):
        if number > 1:
            core.receive_for_log(-1, EFFECT, now_us)
            core.note_boundary(100 + number * len(EFFECT))
        assert core.turn_log(False, now_us).batch
        answer = AppendResponse(TERM, True, Index(10 + number), TERM, 0)
        core.receive_for_log(0, framed(number, answer), now_us + 3_000)
        sent = core.turn_log(True, now_us + 3_000).outgoing[1]
        announced.append(bool(sent) and decode_frame(sent[14:]).messages[0].commit_index == 10 + number)
    assert announced == [True] * 12 + [False] * 8 + [True]  # one per 4 ms soon exceeds the rate limit


def test_commit_that_a_client_waits_for_is_announced_despite_the_rate_limit() -> None:
    core = leader()
    core._log.busy_until_us = 1_000_000
    core.turn_log(False, 5_000)
    core.receive_for_log(0, framed(1, AppendResponse(TERM, True, Index(11), TERM, 0)), 6_000)
    assert core.turn_log(True, 6_000).outgoing == [b"", b""]
    core.announce_commit()
    sent = core.turn_log(False, 6_000).outgoing
    assert [decode_frame(data[14:]).messages[0].commit_index for data in sent] == [11, 11]
    assert core.turn_log(False, 6_000).outgoing == [b"", b""]


def test_follower_reports_every_commit_when_python_asks() -> None:
    """A client's read wakes Python. Commits alone wake it only periodically."""
    core = follower()
    core.receive_for_log(0, framed(1, append(11, entries(11, 1))), 1)
    core.turn_log(False, 1)
    core.turn_log(True, 2)
    core.fetch_log(False, 2)
    assert not core.log_needs_fetch()
    core.receive_for_log(0, framed(2, append(12, (), commit=11)), 3)
    assert core.log_needs_fetch()


@pytest.mark.parametrize(("has_clients", "due_us"), [(True, 20_000), (False, 35_000)])
def test_follower_without_clients_reports_commits_when_the_writes_pause(has_clients, due_us) -> None:
    core = follower()
    core.set_policy(Policy(has_clients=has_clients))
    core.fetch_log(False, 0)
    core.receive_for_log(0, framed(1, append(11, entries(11, 1))), 15_000)
    core.turn_log(False, 15_000)
    core.receive_for_log(0, framed(2, append(12, (), commit=11)), 16_000)  # a heartbeat is no write
    assert core.turn_log(True, 16_000).due_us == due_us


def test_commit_is_reported_only_after_its_entry_is_durable() -> None:
    core = follower()
    core.receive_for_log(0, framed(1, append(11, entries(11, 1), commit=11)), 1)
    core.turn_log(False, 1)
    core.fetch_log(False, 2)
    assert not core.log_needs_fetch()
    core.turn_log(True, 3)
    assert core.log_needs_fetch()


@pytest.mark.parametrize("engine_answers", [True, False])
def test_entry_waits_briefly_for_writes_in_the_engine(engine_answers: bool) -> None:
    core = leader()
    core.own(b"\xff" * 2048)
    core.serve()
    lane = core.take_wanted_lanes()[0].id
    core.attach(lane)
    core.receive(core.adopt(), EFFECT)
    core.turn(4_000)
    _, batch, _, due_us = core.turn_log(False, 5_000)
    assert not batch
    if engine_answers:
        core.receive_from_engine(
            lane, b"+OK\r\n*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % (END + len(EFFECT)), 5_100
        )
        core.receive_for_log(-1, EFFECT, 5_100)
    batch = core.turn_log(False, 5_100 if engine_answers else due_us).batch
    assert batch.count(EFFECT) == 1 + engine_answers


def test_commit_needs_a_majority_of_disks() -> None:
    core = leader()
    _, batch, sent, _ = core.turn_log(False, 5_000)
    assert batch
    messages = [decode_frame(one[14:]).messages[0] for one in sent]
    assert [message.entries[0].payload[16:] for message in messages] == [EFFECT] * 2
    core.turn_log(True, 6_000)
    assert core.fetch_log(False, 6_000).commit_index == 10, "its own disk alone"
    assert not core.is_clean(b"k", END)
    assert core.log_lease() == 1_000 + 100_000
    answer = AppendResponse(TERM, True, Index(11), TERM, messages[0].round)
    core.receive_for_log(0, framed(1, answer), 7_000)
    core.turn_log(False, 7_000)
    assert core.fetch_log(False, 7_000).commit_index == 11
    assert core.is_clean(b"k", END)
    assert core.log_lease() == 5_000 + 100_000, "from when the message was sent"


def test_followers_commit_without_the_leaders_disk_and_python_gets_each_entry_once() -> None:
    core = leader()

    def acknowledge(peer, index):
        core.receive_for_log(
            peer, framed(index - 10, AppendResponse(TERM, True, Index(index), TERM, 0)), 6_000
        )
        return core.turn_log(False, 6_000)

    def fetch(is_over=False):
        report = core.fetch_log(is_over, 6_000)
        records = decode_records(SEED, report.unwritten_records, report.unwritten_position)
        return report.commit_index, [record.entry_index for record in records], report.durable_records

    first_batch = core.turn_log(False, 5_000).batch
    acknowledge(0, 11)
    assert fetch() == (10, [], b""), "one follower's disk is no majority"
    acknowledge(1, 11)
    assert core.is_clean(b"k", END)
    assert fetch() == (11, [11], b"")
    assert fetch() == (11, [], b"")

    core.receive_for_log(-1, EFFECT, 6_000)
    core.note_boundary(END + len(EFFECT))
    assert not core.turn_log(False, 6_000).batch, "the first write has not finished"
    acknowledge(0, 12)
    acknowledge(1, 12)
    assert fetch() == (12, [12], b"")
    assert core.turn_log(True, 6_000).position == POSITION + len(first_batch)
    assert fetch(is_over=True) == (12, [12], first_batch)
