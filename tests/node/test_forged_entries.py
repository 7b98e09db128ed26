"""A follower stores no entry that it could not apply, and replaces a log that differs from its leader's."""

import hashlib
from dataclasses import replace

import msgpack
import pytest

from azimuth.cluster.migration import record as migration
from azimuth.cluster.node.contradictions import DIVERGED, REPORTED_US
from azimuth.cluster.node.host import Handshake
from azimuth.cluster.raft import AppendEntries, Entry, EntryKind
from azimuth.cluster.shard import continuity
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.messages import SnapshotOffer
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST, Snapshot
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.version import VERSION
from tests.fuzz.peer_port import disable_checks
from tests.shard.snapshot.follower import LEADER, Follower
from tests.shard.snapshot.harness import CLUSTER
from tests.sim.regressions.stage import SECOND, Stage

SET = pack([b"SET", b"forged", b"1"])
NEWER = {
    "effects": (EntryKind.EFFECTS, b"text that is no effect stream"),
    "tag": (EntryKind.RECORD, Envelope("later", b"").encode()),
    "settings": (EntryKind.NOOP, msgpack.packb([2, []])),
    "users": (EntryKind.CONTROL, msgpack.packb([9])),
    "migration": (EntryKind.NOOP, migration.PREFIX + msgpack.packb([2])),
}
MALFORMED = {
    "no effects": (EntryKind.EFFECTS, b""),
    "effects of format 0": (EntryKind.EFFECTS, bytes(40)),
    "effects at another offset": (EntryKind.EFFECTS, encode_effects(1, 0, SET)),
    "envelope": (EntryKind.RECORD, b"\x92\x01"),
    "completions": (EntryKind.RECORD, Envelope("completions", b"short").encode()),
    "settings": (EntryKind.NOOP, b"\x92\x01\x01"),
    "migration": (EntryKind.NOOP, migration.PREFIX + b"\x91\x01"),
    "token of a migration": (EntryKind.NOOP, migration.Record(migration.State.FOLLOWING, token=5).encode()),
    "membership": (EntryKind.MEMBERSHIP, b"\x91\x01"),
    "users": (EntryKind.CONTROL, b"\x93\x01"),
    "slots": (EntryKind.SLOTS, b"\x91\x01"),
    "too many slots": (EntryKind.SLOTS, msgpack.packb([1, 1, b"\x90", None, [[0, 1 << 20]]])),
    "load": (EntryKind.LOAD, bytes(8) + b"{}"),
}


def following() -> Follower:
    follower = Follower()
    follower.node.settings = replace(follower.node.settings, contains_client_errors=True)
    follower.tell(10)
    follower.until(follower.in_step)
    return follower


def send(follower: Follower, *contents) -> None:
    """Send committed entries with the (kind, payload) pairs `contents` as the next entries of the leader."""
    entries = tuple(Entry(index, 1, *content) for index, content in enumerate(contents, follower.told + 1))
    follower.node.on_peer_messages(
        LEADER, [AppendEntries(1, follower.told, 1, entries, entries[-1].index, 1)]
    )
    follower.run_for(10_000)


def assert_refused(follower: Follower) -> None:
    assert follower.storage.last_index == follower.told and not follower.snapshots.receiver.busy
    assert [LEADER in problem for problem in follower.node.contradictions.problems()] == [True]
    follower.tell(follower.told + 5)
    follower.until(follower.in_step)


def manifest(data: bytes, **fields) -> Snapshot:
    sha256 = hashlib.sha256(data).hexdigest()
    plain = Snapshot(CLUSTER, "0001", (), 12, 1, 5, 5, NO_DIGEST, "", len(data), sha256, extend_crc(0, data))
    return replace(plain, **fields)


@pytest.mark.parametrize("content", [*MALFORMED.values(), *NEWER.values()], ids=[*MALFORMED, *NEWER])
def test_entry_that_cannot_be_applied_is_refused(content) -> None:
    follower = following()
    send(follower, content)
    assert_refused(follower)


def test_effects_must_continue_the_checksum_also_inside_a_message() -> None:
    follower = following()
    offset, crc = follower.node.replica.stream.offset, follower.node.replica.stream.crc
    effects = [(EntryKind.EFFECTS, encode_effects(at, crc, SET)) for at in (offset, offset + len(SET))]
    send(follower, effects[0], (EntryKind.NOOP, b""), effects[1])
    assert_refused(follower)


@pytest.mark.parametrize("content", NEWER.values(), ids=NEWER)
def test_entry_of_a_newer_release_is_refused_with_the_advice_to_upgrade(content) -> None:
    follower = following()
    follower.node.on_handshake(LEADER, Handshake(VERSION + 1))
    send(follower, content)
    assert "upgrade this node" in follower.node.contradictions.problems()[0]
    assert_refused(follower)


def test_snapshot_of_a_newer_release_is_refused_with_the_advice_to_upgrade() -> None:
    follower = following()
    follower.node.on_handshake(LEADER, Handshake(VERSION + 1))
    newer = manifest(b"file", access=msgpack.packb([9]).hex())
    follower.node.on_peer_messages(LEADER, [SnapshotOffer(1, newer.encode())])
    assert "upgrade this node" in follower.node.contradictions.problems()[0]
    assert_refused(follower)


@pytest.mark.parametrize(
    ("first", "fields"),
    [
        (11, {"sha256": "0" * 64}),
        (11, {"size": 1 << 50}),
        (11, {"index": 13}),
        (11, {"access": "00"}),
        (10, {}),
    ],
)
def test_load_must_follow_the_pieces_of_its_file(first, fields) -> None:
    follower = following()
    load = first.to_bytes(8, "little") + manifest(b"file", **fields).encode()
    send(follower, (EntryKind.PIECE, b"file"), (EntryKind.LOAD, load))
    assert_refused(follower)


def append(follower: Follower, index: int, content, *, term: int = 1) -> bool:
    """Send one uncommitted entry with the (kind, payload) pair `content`. Returns whether it was stored."""
    raft = follower.node.raft
    message = AppendEntries(term, index - 1, raft.term_at(index - 1), (Entry(index, term, *content),), 10, 1)
    follower.node.on_peer_messages(LEADER, [message])
    follower.run_for(1_000)
    return raft.last_index == index


def load_of(data: bytes, first: int, index: int, **fields):
    return EntryKind.LOAD, first.to_bytes(8, "little") + manifest(data, index=index, **fields).encode()


def test_load_of_a_large_file_with_a_wrong_hash_is_refused() -> None:
    follower, piece = following(), bytes(continuity.HASHED_BYTES_MAX // 2 + 1)
    assert all(append(follower, index, (EntryKind.PIECE, piece)) for index in (11, 12, 13))
    follower.told = 13
    send(follower, load_of(piece * 3, 11, 14, sha256="0" * 64))
    follower.run_for(SECOND)
    assert follower.node.raft.last_index == 13 and follower.node.contradictions.problems()
    assert append(follower, 14, load_of(piece * 3, 11, 14))


@pytest.mark.parametrize("is_intact", [True, False])
def test_load_after_an_abandoned_upload_is_decided_once_its_pieces_are_hashed(monkeypatch, is_intact) -> None:
    monkeypatch.setattr(continuity, "HASHED_BYTES_MAX", 8)
    follower = following()
    assert all(append(follower, index, (EntryKind.PIECE, b"four")) for index in range(11, 18))
    load = load_of(b"four" * 5 + (b"four" if is_intact else b"five"), 12, 18)
    for _ in range(2):
        assert not append(follower, 18, load) and not follower.node.contradictions.problems()
    assert append(follower, 18, load) == is_intact
    assert bool(follower.node.contradictions.problems()) != is_intact


def test_pieces_that_a_new_leader_has_replaced_are_hashed_again() -> None:
    follower = following()
    assert all(append(follower, index, (EntryKind.PIECE, b"old")) for index in (11, 12, 13))
    assert all(append(follower, index, (EntryKind.PIECE, b"new"), term=2) for index in (12, 13))
    assert not append(follower, 14, load_of(b"oldoldnew", 11, 14, term=2), term=2)
    assert append(follower, 14, load_of(b"oldnewnew", 11, 14, term=2), term=2)


@pytest.mark.parametrize("fields", [{"members": "00"}, {"moves": "00"}, {"term": 2}, {"index": 1 << 64}])
def test_offer_of_an_impossible_snapshot_is_refused(fields) -> None:
    follower = following()
    follower.node.on_peer_messages(LEADER, [SnapshotOffer(1, manifest(b"file", **fields).encode())])
    assert_refused(follower)


def test_engine_that_repeated_forgeries_have_stopped_serves_again_when_they_end() -> None:
    follower = following()
    replica = follower.node.replica
    for _ in range(20):
        send(follower, MALFORMED["effects at another offset"])
        follower.run_for(100_000)
        follower.tell(follower.told)
    assert (replica.serving, replica.outdated) == (Serving.BOOTING, DIVERGED)
    for _ in range(REPORTED_US // 100_000):
        follower.run_for(100_000)
        follower.tell(follower.told)
    follower.until(follower.in_step)


@pytest.mark.parametrize("native", [False, True])
def test_follower_with_a_forged_entry_stops_serving_and_installs_a_new_snapshot_of_the_leader(native) -> None:
    stage = Stage("register", snapshot_bytes=1 << 30, native=native)
    disable_checks(stage.sim)
    # These two checks need the observations of the disabled ones.
    stage.allow(lambda violation: violation.kind in ("uncommitted_reply", "unproven_reply"))

    def script() -> None:
        stage.acked(stage.set())
        stage.settle()
        primary = stage.primary()
        victim = stage.others(primary)[0]
        process, node = victim.process, stage.node(victim).inner
        node.settings = replace(node.settings, contains_client_errors=True)
        node.refresh()
        term, last, stream = node.raft.term, node.raft.last_index, node.replica.stream
        entry = Entry(last + 1, term, EntryKind.EFFECTS, encode_effects(stream.offset, stream.crc, SET))
        node.on_peer_messages(primary.id, [AppendEntries(term, last, term, (entry,), last + 1, 1)])
        for _ in range(2):
            stage.acked(stage.set())
        stage.until(lambda: node.replica.outdated == DIVERGED, "the engine is stopped")
        assert node.replica.serving is Serving.BOOTING and node.contradictions.problems()
        stage.until(lambda: node.replica.serving is Serving.REPLICA, "it serves again")
        stage.go(SECOND)
        assert victim.process is process and node.raft.first_index > last + 2
        assert node.replica.stream.crc == stage.replica(primary).stream.crc

    assert stage.play(script) == []
