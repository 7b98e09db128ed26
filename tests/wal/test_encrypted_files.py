"""Encrypted files read as if they were not, and what is not as it was written is an error of the disk."""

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


def sealed(disk: MemoryDisk, seed: int = 1) -> EncryptedDirectory:
    return EncryptedDirectory(disk, file_keys(seed), BLOCK)


@given(st.integers(0, 10_000), st.integers(1, 200))
def test_sizes_go_both_ways(size: int, block: int) -> None:
    assert opened_size(encrypted_size(size, block), block) == size


@settings(deadline=None)
@given(st.integers(0, 1 << 30))
def test_any_writes_and_reads_are_those_of_a_plain_file(seed: int) -> None:
    rng = random.Random(seed)
    twin = bytearray(rng.choice([0, 0, 1, 31, 32, 33, 100]))
    file = sealed(MemoryDisk()).create("a", len(twin))
    for _ in range(12):
        position, data = rng.randint(0, len(twin)), rng.randbytes(rng.choice([0, 1, 31, 32, 64, 70]))
        file.write(position, data)
        twin[position : position + len(data)] = data
        assert file.size() == len(twin)
        low, size = rng.randint(0, len(twin) + 3), rng.randint(0, 100)
        assert file.read(low, size) == bytes(twin[low : low + size])
    assert file.read(0, len(twin) + 1) == bytes(twin)


def test_any_changed_byte_is_found() -> None:
    disk = MemoryDisk()
    text = b"a marked value, longer than a block of this file is"
    sealed(disk).create("a", len(text)).write(0, text)
    raw = disk.names["a"].current
    assert b"marked" not in raw
    for position in range(len(raw)):
        raw[position] ^= 1
        if position < HEAD_BYTES - 4 or position >= HEAD_BYTES:  # the last bytes of the head mean nothing
            with pytest.raises(OSError, match="Errno 5"):
                sealed(disk).open("a").read(0, 100)
        raw[position] ^= 1
    assert sealed(disk).open("a").read(0, 100) == text


def test_blocks_in_each_others_place_and_files_of_others_do_not_open() -> None:
    disk = MemoryDisk()
    sealed(disk).create("a", 64).write(0, bytes(range(64)))
    raw = disk.names["a"].current
    first, second = slice(HEAD_BYTES, HEAD_BYTES + 56), slice(HEAD_BYTES + 56, HEAD_BYTES + 112)
    raw[first], raw[second] = raw[second], raw[first]
    with pytest.raises(OSError, match="not what was written"):
        sealed(disk).open("a").read(0, 1)
    with pytest.raises(OSError, match="another key"):
        sealed(disk, seed=2).open("a").read(0, 1)


@pytest.mark.parametrize("steps", range(1, 14))
def test_plain_files_become_encrypted_ones_whenever_the_power_goes(steps: int) -> None:
    disk = MemoryDisk()
    texts = {"a.rdb": b"marked " * 20, "b.json": b"{}"}
    for name, text in texts.items():
        file = disk.create(name, len(text))
        file.write(0, text)
        file.sync()
    disk.sync_dir()
    disk.trip_at = disk.operations + steps
    try:
        encrypt_files(sealed(disk))
    except PowerCut:
        disk = disk.after_power_cut(random.Random(steps))
    disk.trip_at = None
    encrypt_files(sealed(disk))
    for name, text in texts.items():
        assert is_encrypted(disk, name)
        assert sealed(disk).open(name).read(0, 1000) == text
    assert b"marked" not in b"".join(bytes(file.current) for file in disk.names.values())
    assert encrypt_files(sealed(disk)) == []
