"""Python can read the encrypted WAL records that C writes."""

import random
import secrets
import socket
import time
from pathlib import Path

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.log import (
    EffectStream,
    PeerState,
    WalState,
)
from azimuth.cluster.raft.messages import AppendEntries, HardState
from azimuth.cluster.runtime.process_setup import BOOTTIME
from azimuth.cluster.system.directory import RealDirectory, RealFile
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.format import RECORD_HEADER_BYTES, Record, segment_name
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import Place, WalWriter
from tests.native.follower_core import FOLLOWER, LINK, chained, framed
from tests.native.stepped_core import SteppedCore
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")
IDENTITY, TERM = "c/0001-001", Term(5)
EMPTY_FOLLOWER = FOLLOWER._replace(last_index=0, commit_index=0)


def opened(disk: MemoryDisk) -> WalWriter:
    return WalWriter.open(disk, IDENTITY, 1 << 20, keys=file_keys())


def encrypt(place: Place, batch: bytes) -> bytes:
    """Return `batch` encrypted as the disk thread would encrypt it."""
    ffi, lib, copy = native.core.ffi, native.core.lib, bytearray(batch)
    cipher = ffi.new("Encryptor *")
    assert native.core.begin_encryption(cipher, place.key, secrets.randbits)
    assert lib.encrypt_batch(cipher, ffi.from_buffer(copy), len(copy), place.seed)
    native.core.begin_encryption(cipher, b"", secrets.randbits)
    return bytes(copy)


def test_natively_encrypted_records_hide_their_payload_and_are_readable_by_python() -> None:
    disk, rng = MemoryDisk(), random.Random(3)
    writer = opened(disk)
    writer.write([(HardState(TERM, NodeId("0001-002")), [])])
    place = writer.hand_off()
    assert isinstance(place, Place) and len(place.key) == 32
    core = SteppedCore()
    assert core.use_key(place.key, place.seed)
    wal = WalState(place.seed, place.position, place.zeroed, place.end)
    core.hand_off_log(EMPTY_FOLLOWER, wal, [PeerState(LINK)], EffectStream())
    new = chained(1, [b"marked" + rng.randbytes(n * 7 % 60) for n in range(1, 40)])
    core.receive_for_log(0, framed(1, AppendEntries(TERM, Index(0), TERM, new, Index(0), 1)), 1)
    position, batch, _, _ = core.turn_log(False, 2)
    assert [record.payload for record in place.decode(batch, position)] == [one.payload for one in new]

    encrypted = encrypt(place, batch)
    assert b"marked" not in encrypted and len(encrypted) == len(batch)
    disk.names[segment_name(1)].write_durable(position, encrypted)
    written = writer.adopt(batch)
    assert written.entries == list(new)
    found = opened(disk).recovered
    assert found.positions.last_index == 39
    assert found.hard_state.term == TERM
    again = encrypt(place, batch)
    assert again != encrypted, "another nonce each time"


def test_key_of_the_wrong_length_is_refused() -> None:
    core = native.make_core()
    assert core.use_key(b"", 0)
    assert not core.use_key(b"short", 0)


def test_disk_thread_writes_no_plaintext_to_an_encrypted_log(tmp_path: Path) -> None:
    directory = RealDirectory(tmp_path)
    writer = WalWriter.open(directory, IDENTITY, 1 << 20, keys=file_keys())
    writer.write([(HardState(TERM, NodeId("0001-002")), [])])
    place, file = writer.hand_off(), writer.file
    assert place is not None and isinstance(file, RealFile)
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    core = native.make_core()
    core.start()
    try:
        assert core.use_key(place.key, place.seed)
        link = LINK._replace(socket=ours.fileno())
        now_us = time.clock_gettime_ns(BOOTTIME) // 1000
        raft = EMPTY_FOLLOWER._replace(leader_contact_us=now_us, heartbeat_us=10**9)
        wal = WalState(place.seed, place.position, place.zeroed, place.end, file.fileno())
        core.hand_off_log(raft, wal, [PeerState(link)], EffectStream())
        new = chained(1, [b"marked %d" % n for n in range(1, 9)])
        durable: list[Record] = []

        def all_are_durable() -> bool:
            report = core.fetch_log(False, now_us)
            assert report.stop_reason is None
            durable.extend(place.decode(report.durable_records, report.position))
            return len(durable) == number

        for number, entry in enumerate(new, start=1):  # one batch per entry
            append = AppendEntries(TERM, Index(number - 1), TERM, (entry,), Index(0), number)
            theirs.sendall(framed(number, append))
            wait_until(all_are_durable, "the entry is durable")
        core.fetch_log(True, now_us)
        core.release_disk()
    finally:
        ours.close()
        theirs.close()
    assert [record.payload for record in durable] == [one.payload for one in new]
    file.close()
    directory.close()
    written = (tmp_path / segment_name(1)).read_bytes()
    assert b"marked" not in written
    salts = {written[start : start + 8] for start in (one.position + RECORD_HEADER_BYTES for one in durable)}
    assert len(salts) == len(new)
    again = DurableLog(RealDirectory(tmp_path), IDENTITY, 1 << 20, 1 << 20, file_keys())
    assert list(again.entries(Index(1), Index(8), 1 << 20)) == list(new)
