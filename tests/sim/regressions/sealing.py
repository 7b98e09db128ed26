"""The encrypted WAL: confidentiality, tampering, and conversion from an unencrypted WAL."""

import random

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.wal.copy import copy_log
from azimuth.cluster.wal.format import decode_record, encode_record, segment_name
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import WalWriter
from tests.sim.regressions.journals import IDENTITY, SEGMENT_BYTES, entry, voted
from tests.sim.regressions.table import Regression, attempt
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk


def open_encrypted(disk: MemoryDisk) -> WalWriter:
    return WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=file_keys())


def _one_place_twice() -> list[str]:
    """Check that two batches written at the same position, as after a torn write, use different nonces.

    With the same nonce, the XOR of the ciphertexts would equal the XOR of the plaintexts.
    """
    disk = MemoryDisk()
    writer = open_encrypted(disk)
    writer.write([(voted(1, "0001-001"), [entry(1, 1)])])
    before, cipher = disk.copy(), writer._codec.cipher
    assert cipher is not None
    first, second = (cipher.encrypt(writer._position, text) for text in (b"a" * 64, b"b" * 64))
    common = bytes(a ^ b for a, b in zip(first[8:72], second[8:72], strict=True))
    lines = ["the same place has the same nonce twice"] if common == bytes([ord("a") ^ ord("b")]) * 64 else []
    writer.write([(None, [entry(2, 1, b"a marked value")])])
    content = bytes(disk.names[segment_name(1)].current)
    if (
        b"marked" in content
        or b"entry 1" in content
        or content == bytes(before.names[segment_name(1)].current)
    ):
        lines.append("a value can be read on the disk")
    return lines


def _altered() -> list[str]:
    """Forge a record with a valid checksum. Recovery must report corruption, not truncate it as a torn
    batch."""
    disk = MemoryDisk()
    writer = open_encrypted(disk)
    written = writer.write([(voted(1, "0001-001"), [entry(1, 1), entry(2, 1)])])
    at, file, seed = written.spans[1][0], disk.names[segment_name(1)], writer._codec.seed
    record = decode_record(seed, bytes(file.current), at, at)
    assert record is not None
    forged = encode_record(seed, at, record.batch, record.kind, record.entry_index, 9, record.payload)
    data = b"".join(forged)
    file.current[at : at + len(data)] = data
    try:
        found = open_encrypted(disk).recovered
    except WalCorrupt:
        return []
    return [f"a forged entry is believed, or cut off: the log ends at {found.positions.last_index}"]


def _log_is_converted() -> list[str]:
    """Check that encrypting a log keeps its hard state, snapshot mark and entries, compacted or not."""
    lines = []
    for cut in (0, 4):
        plain, sealed = MemoryDisk(), MemoryDisk()
        log = DurableLog(plain, IDENTITY, SEGMENT_BYTES, 0)
        log.on_written(log.writer.write([(voted(3, "0001-002"), [entry(1, 2)])]))
        for index in range(2, 9):
            log.on_written(log.writer.write([(None, [entry(index, 3, b"x" * 300)])]))
        if cut:
            log.on_written(log.writer.mark_snapshot(6, 3))
            log.compact(cut)
            log.writer.compact(cut)
            log = DurableLog(plain, IDENTITY, SEGMENT_BYTES, 0)
        copy_log(log, open_encrypted(sealed))
        survivor = sealed.after_power_cut(random.Random(cut))
        copy = DurableLog(survivor, IDENTITY, SEGMENT_BYTES, 0, file_keys())
        for name in ("hard_state", "snapshot", "first_index", "last_index"):
            if getattr(copy, name) != getattr(log, name):
                lines.append(f"{name} was {getattr(log, name)} and is {getattr(copy, name)}")
        if copy.entries(log.first_index, log.last_index, 1 << 20) != log.entries(
            log.first_index, log.last_index, 1 << 20
        ):
            lines.append("the entries are others")
    return lines


def scenario_38_encrypted_log() -> list[str]:
    return attempt(_one_place_twice) + attempt(_altered) + attempt(_log_is_converted)


REGRESSIONS = (
    Regression(
        38,
        "encrypted-log",
        "An encrypted log cannot be read or forged, and converting a log keeps its votes and entries.",
        scenario_38_encrypted_log,
    ),
)
