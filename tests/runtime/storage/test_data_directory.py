"""A node's start on data of a newer release, and on a log that was set aside."""

import hashlib
import json
import os
import queue
import shutil
from contextlib import contextmanager
from dataclasses import replace

import google_crc32c
import msgpack
import pytest

from azimuth.cluster.errors import NewerFormat, WalCorrupt
from azimuth.cluster.migration.record import PREFIX as MIGRATION
from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState, Membership
from azimuth.cluster.runtime.process_setup import exit_code_of
from azimuth.cluster.runtime.storage.data_directory import open_data
from azimuth.cluster.shard.snapshot.manifest import CHECKSUM, NO_DIGEST, Snapshot, checksum
from azimuth.cluster.system.directory import RealDirectory
from azimuth.cluster.system.security.master_keys import FileProvider
from azimuth.cluster.wal import format as wal_format
from azimuth.cluster.wal.salvage import SalvagedLog
from azimuth.cluster.wal.writer import WalWriter
from tests.support.logs import EventLog

VOTE = HardState(3, "0001-002")
VALUE = b"\x01 an acknowledged write"
DUMP = b"the data of a snapshot"
SNAPSHOT = Snapshot(
    "c", "0001", (), 2, 3, 0, 0, NO_DIGEST, "Valkey 9.1.2", len(DUMP), hashlib.sha256(DUMP).hexdigest(),
    google_crc32c.value(DUMP),
)  # fmt: skip
FORMAT_2 = msgpack.packb([2, "anything"])
FORMAT_3 = msgpack.packb([3, "anything"])


@contextmanager
def started(data, provider="", voters=3):
    log = EventLog()
    found = open_data(
        data,
        cluster_id="c",
        node="0001-001",
        shard="0001",
        voters=voters,
        segment_bytes=1 << 16,
        log=log,
        key_provider=provider,
    )
    try:
        yield found
    finally:
        found.wal.close()
        found.directory.close()


def state(data, provider=""):
    """Start a node, and return its last index and whether it is recovering."""
    with started(data, provider) as found:
        return found.wal.last_index, found.recovering


def entries(last):
    return [Entry(index, 3, EntryKind.EFFECTS, VALUE) for index in range(1, last + 1)]


def fill(data, provider="", hard_state=VOTE):
    with started(data, provider) as found:
        found.wal.writer.write([(hard_state, entries(3))])
        found.wal.writer.write_sync_marker()
    (data / "recovering").unlink()


def contents(data):
    return {path: path.is_file() and path.read_bytes() for path in data.rglob("*")}


@pytest.fixture
def data(tmp_path):
    fill(tmp_path / "data")
    return tmp_path / "data"


@pytest.fixture
def provider(tmp_path):
    FileProvider(tmp_path / "master.keys").create()
    return f"file:{tmp_path / 'master.keys'}"


def add_record(data, kind, payload=b"", provider=""):
    with started(data, provider) as found:
        writer, pieces = found.wal.writer, []
        batch, at = writer._begin_batch(pieces, 1000)
        writer._end_batch(pieces, batch, writer._put(pieces, at, batch, kind, 4, 3, payload))


def add_entry(data, kind, payload):
    add_record(data, wal_format.KIND_ENTRY + kind, payload)


def add_snapshot(data, snapshot=SNAPSHOT, **changes):
    record = {**json.loads(snapshot.encode()), **changes}
    record[CHECKSUM] = checksum(record, CHECKSUM)
    (data / "snapshots" / f"{snapshot.name}.rdb").write_bytes(DUMP)
    (data / "snapshots" / f"{snapshot.name}.json").write_text(json.dumps(record))


def add_segment(data, number, kind=wal_format.KIND_SEGMENT, version=3):
    header = wal_format.SEGMENT_PAYLOAD.pack(version, number, 512) + b"c/0001-001"
    record = wal_format.encode_record(wal_format.HEADER_SEED, 0, 0, kind, 0, 0, header)
    (data / "wal" / wal_format.segment_name(number)).write_bytes(b"".join(record).ljust(512, b"\0"))


def with_checksum(body):
    return google_crc32c.value(body).to_bytes(4, "little") + body


def damage(directory):
    segment = directory / "00000001.wal"
    segment.write_bytes(segment.read_bytes().replace(VALUE, VALUE.upper(), 1))


# -- data of a newer release ---------------------------------------------------------------------------

NEWER = {
    "kind of record": lambda data: add_record(data, 9),
    "kind of entry": lambda data: add_record(data, 31),
    "kind of snapshot record": lambda data: add_record(data, wal_format.KIND_SNAPSHOT, b"\x02"),
    "kind of vote": lambda data: add_record(data, wal_format.KIND_HARD_STATE, b"\x02node"),
    "record behind damage": lambda data: (add_record(data, 31), damage(data / "wal")),
    "segment": lambda data: add_segment(data, 2),
    "segment behind a gap": lambda data: add_segment(data, 5),
    "kind of segment header": lambda data: add_segment(data, 2, kind=6, version=1),
    "effects": lambda data: add_entry(data, EntryKind.EFFECTS, b"\x02" + bytes(30)),
    "tag": lambda data: add_entry(data, EntryKind.RECORD, msgpack.packb(["later", bytes(1000)])),
    "users": lambda data: add_entry(data, EntryKind.CONTROL, FORMAT_2),
    "slots": lambda data: add_entry(data, EntryKind.SLOTS, FORMAT_3),
    "membership": lambda data: add_entry(data, EntryKind.MEMBERSHIP, FORMAT_2),
    "members": lambda data: add_entry(
        data, EntryKind.MEMBERSHIP, encode_membership(Membership(frozenset("a"), details=FORMAT_2))
    ),
    "settings": lambda data: add_entry(data, EntryKind.NOOP, FORMAT_2),
    "migration": lambda data: add_entry(data, EntryKind.NOOP, MIGRATION + FORMAT_2),
    "loaded file": lambda data: add_entry(data, EntryKind.LOAD, bytes(8) + b'{"format": 2}'),
    "manifest": lambda data: add_snapshot(data, format=2),
    "key of a manifest": lambda data: add_snapshot(data, compression="zstd"),
    "record in a manifest": lambda data: add_snapshot(data, moves=FORMAT_3.hex()),
    "settings file": lambda data: (data / "snapshots/settings").write_bytes(
        with_checksum(msgpack.packb(["c", FORMAT_2, []]))
    ),
    "encrypted file": lambda data: (data / "snapshots/snapshot-000000000002.rdb").write_bytes(
        (head := b"AZSEALED\x02".ljust(56, b"\0")) + google_crc32c.value(head).to_bytes(8, "little")
    ),
    "layout": lambda data: (data / "layout.json").write_text('{"format": 2}'),
    "members in the layout": lambda data: (data / "layout.json").write_text(
        json.dumps({"cluster_id": "c", "shards": {"0002": {"version": 1, "members": FORMAT_2.hex()}}})
    ),
    "keys": lambda data: (data / "keys.json").write_text('{"format": 2}'),
    "log that was set aside": lambda data: (add_record(data, 31), set_aside(data)),
}


@pytest.mark.parametrize("name", NEWER)
def test_newer_data_stop_the_node_and_stay_unchanged(data, name):
    NEWER[name](data)
    (data / "wal/00000009.tmp").touch()
    (data / "snapshots/snapshot-000000000009.tmp").touch()
    before = contents(data)
    for voters in (3, 1):
        with pytest.raises(NewerFormat, match=r"left unchanged.*newer release") as raised:
            started(data, voters=voters).__enter__()
        assert exit_code_of(raised.value) == 64
        assert contents(data) == before


@pytest.mark.parametrize("name", ["kind of entry", "tag", "manifest"])
def test_newer_data_are_not_encrypted(data, provider, name):
    NEWER[name](data)
    before = contents(data)
    with pytest.raises(NewerFormat):
        state(data, provider)
    assert contents(data) == before


def test_newer_data_are_recognised_in_encrypted_files(tmp_path, provider):
    data = tmp_path / "data"
    fill(data, provider)
    add_record(data, 31, provider=provider)
    before = contents(data)
    with pytest.raises(NewerFormat, match="record kind 31"):
        state(data, provider)
    assert contents(data) == before


def test_damaged_format_number_of_a_manifest_is_damage(data):
    add_snapshot(data)
    manifest = data / "snapshots" / f"{SNAPSHOT.name}.json"
    manifest.write_text(manifest.read_text().replace('"format": 1', '"format": 3'))
    assert state(data) == (3, False)
    assert not manifest.exists()


def test_salvage_refuses_a_newer_log(data):
    add_record(data, 31)
    log = SalvagedLog("c/0001-001", None, lambda _: (data / "wal/00000001.wal").read_bytes())
    with pytest.raises(NewerFormat):
        log.scan(1)


# -- a log that was set aside --------------------------------------------------------------------------


@contextmanager
def writer_of(directory):
    real = RealDirectory(directory)
    writer = WalWriter.open(real, "c/0001-001", 1 << 16)
    yield writer
    writer.close()
    real.close()


def set_aside(data):
    """Do what release 0.3.0 does with a log that has a kind of record unknown to it."""
    (data / "recovering").touch()
    (data / "wal").rename(data / "wal.bad")
    with writer_of(data / "wal"):
        pass


def append(wal, hard_state, appended):
    calls = queue.SimpleQueue()
    wal.start(lambda call, *arguments: calls.put((call, arguments)), pytest.fail)
    wal.append(hard_state, appended, lambda: None)
    call, arguments = calls.get(timeout=60)
    call(*arguments)


def test_intact_log_is_taken_back_with_its_vote(data):
    set_aside(data)
    with started(data) as found:
        assert (found.wal.hard_state, found.recovering) == (VOTE, False)
        assert list(found.wal.entries(1, 3, 1 << 20)) == entries(3)
    assert not (data / "wal.bad").exists()


def test_log_is_taken_back_after_a_crash_before_its_replacement_existed(data):
    set_aside(data)
    shutil.rmtree(data / "wal")
    assert state(data) == (3, False)


def test_log_is_taken_back_although_its_replacement_began_with_the_snapshot(data):
    add_snapshot(data)
    set_aside(data)
    with writer_of(data / "wal") as writer:
        writer.mark_snapshot(2, 3)
        writer.write([(HardState(3, None), [])])
    assert state(data) == (3, False)


@pytest.mark.parametrize("was_encrypted", [False, True])
def test_log_is_taken_back_with_encryption(tmp_path, provider, was_encrypted):
    data = tmp_path / "data"
    fill(data, provider if was_encrypted else "")
    set_aside(data)
    shutil.rmtree(data / "wal")
    assert state(data, provider) == (3, False)
    assert not any(content and VALUE in content for content in contents(data).values())


USES = {
    "vote": (HardState(0, "0001-003"), []),
    "term": (HardState(4, None), []),
    "entry": (None, entries(1)),
}


@pytest.mark.parametrize("use", USES)
def test_log_is_not_taken_back_once_an_older_release_has_used_its_replacement(data, use):
    set_aside(data)
    with writer_of(data / "wal") as writer:
        writer.write([USES[use]])
    assert state(data) == (len(USES[use][1]), True)
    shutil.rmtree(data / "wal")
    assert state(data) == (0, True)


@pytest.fixture
def without_snapshot(data, tmp_path):
    """Make the log depend on a snapshot that is missing, and return a function that brings it back."""
    with writer_of(data / "wal") as writer:
        writer.mark_snapshot(5, 3)
        writer.write([(None, [Entry(6, 3, EntryKind.EFFECTS, VALUE)])])
    return lambda: add_snapshot(data, replace(SNAPSHOT, index=5))


def test_log_is_taken_back_once_its_snapshot_is_back(data, without_snapshot):
    assert state(data) == state(data) == (0, True)
    without_snapshot()
    assert state(data) == (6, False)


@pytest.mark.parametrize("use", USES)
def test_loss_of_a_used_replacement_does_not_bring_the_log_back(data, without_snapshot, use):
    with started(data) as found:
        append(found.wal, *USES[use])
    shutil.rmtree(data / "wal")
    without_snapshot()
    assert state(data) == (0, True)


def test_term_of_the_own_snapshot_is_no_use_of_the_replacement(data, without_snapshot):
    add_snapshot(data)  # too old for the log
    with started(data) as found:
        found.wal.on_written(found.wal.writer.mark_snapshot(2, 3))
        append(found.wal, HardState(3, None), [])
    without_snapshot()
    assert state(data) == (6, False)


@pytest.mark.parametrize("lost_under", ["this release", "an older release"])
def test_log_is_not_taken_back_after_a_later_log_was_lost(data, lost_under):
    set_aside(data)
    (data / "recovering").unlink()
    shutil.rmtree(data / "wal")
    if lost_under == "an older release":
        (data / "recovering").touch()
        an_hour_later = (data / "wal.bad").stat().st_ctime + 3600
        os.utime(data / "recovering", (an_hour_later, an_hour_later))
    assert state(data) == state(data) == (0, True)


def test_log_is_not_taken_back_behind_a_snapshot_from_a_leader(data):
    set_aside(data)
    add_snapshot(data, replace(SNAPSHOT, index=9))
    with started(data) as found:
        assert found.recovering and found.found.start.index == 9


def test_node_that_had_not_finished_an_earlier_recovery_still_recovers(tmp_path):
    data = tmp_path / "data"
    fill(data, hard_state=HardState(3, None))
    set_aside(data)
    assert state(data) == (3, True)


def test_damaged_log_is_not_taken_back(data):
    damage(data / "wal")
    with pytest.raises(WalCorrupt):
        started(data, voters=2).__enter__()
    assert state(data) == state(data) == (0, True)


def test_damaged_replacement_does_not_overwrite_the_only_copy(data):
    set_aside(data)
    (data / "wal/00000001.wal").write_bytes(b"damaged")
    assert state(data) == state(data) == (0, True)
    assert VALUE in (data / "wal.bad/00000001.wal").read_bytes()
