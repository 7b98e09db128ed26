"""Encrypted files behave like ordinary files, and altered data raises an I/O error."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.wal.encrypted_files import (
    HEAD_BYTES,
    EncryptedDirectory,
    encrypt_files,
    encrypted_size,
    is_encrypted,
    opened_size,
)
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk, PowerCut

BLOCK = 32


def encrypted(disk: MemoryDisk, seed: int = 1) -> EncryptedDirectory:
    return EncryptedDirectory(disk, file_keys(seed), BLOCK)


@given(st.integers(0, 10_000), st.integers(1, 200))
def test_size_conversion_round_trips(size: int, block: int) -> None:
    assert opened_size(encrypted_size(size, block), block) == size


@settings(deadline=None)
@given(st.integers(0, 1 << 30))
def test_random_writes_and_reads_match_an_unencrypted_file(seed: int) -> None:
    rng = random.Random(seed)
    reference = bytearray(rng.choice([0, 0, 1, 31, 32, 33, 100]))
    file = encrypted(MemoryDisk()).create("a", len(reference))
    for _ in range(12):
        position, data = rng.randint(0, len(reference)), rng.randbytes(rng.choice([0, 1, 31, 32, 64, 70]))
        file.write(position, data)
        reference[position : position + len(data)] = data
        assert file.size() == len(reference)
        low, size = rng.randint(0, len(reference) + 3), rng.randint(0, 100)
        assert file.read(low, size) == bytes(reference[low : low + size])
    assert file.read(0, len(reference) + 1) == bytes(reference)


def test_any_changed_byte_is_found() -> None:
    disk = MemoryDisk()
    text = b"a marked value, longer than a block of this file is"
    encrypted(disk).create("a", len(text)).write(0, text)
    raw = disk.names["a"].current
    assert b"marked" not in raw
    for position in range(len(raw)):
        raw[position] ^= 1
        if position < HEAD_BYTES - 4 or position >= HEAD_BYTES:  # the header's last bytes are padding
            with pytest.raises(OSError, match="Errno 5"):
                encrypted(disk).open("a").read(0, 100)
        raw[position] ^= 1
    assert encrypted(disk).open("a").read(0, 100) == text


def test_swapped_blocks_and_wrong_keys_are_rejected() -> None:
    disk = MemoryDisk()
    encrypted(disk).create("a", 64).write(0, bytes(range(64)))
    raw = disk.names["a"].current
    first, second = slice(HEAD_BYTES, HEAD_BYTES + 56), slice(HEAD_BYTES + 56, HEAD_BYTES + 112)
    raw[first], raw[second] = raw[second], raw[first]
    with pytest.raises(OSError, match="not what was written"):
        encrypted(disk).open("a").read(0, 1)
    with pytest.raises(OSError, match="another key"):
        encrypted(disk, seed=2).open("a").read(0, 1)


@pytest.mark.parametrize("steps", range(1, 14))
def test_encrypting_existing_files_survives_a_power_cut_at_any_step(steps: int) -> None:
    disk = MemoryDisk()
    texts = {"a.rdb": b"marked " * 20, "b.json": b"{}"}
    for name, text in texts.items():
        file = disk.create(name, len(text))
        file.write(0, text)
        file.sync()
    disk.sync_dir()
    disk.trip_at = disk.operations + steps
    try:
        encrypt_files(encrypted(disk))
    except PowerCut:
        disk = disk.after_power_cut(random.Random(steps))
    disk.trip_at = None
    encrypt_files(encrypted(disk))
    for name, text in texts.items():
        assert is_encrypted(disk, name)
        assert encrypted(disk).open(name).read(0, 1000) == text
    assert b"marked" not in b"".join(bytes(file.current) for file in disk.names.values())
    assert encrypt_files(encrypted(disk)) == []
