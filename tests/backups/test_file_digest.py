"""A file that is loaded in small parts has the digest of the whole file."""

import asyncio
import random
from contextlib import closing
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.file_digest import digest_in_parts
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.errors import AzimuthError, SnapshotInvalid
from azimuth.cluster.rdb import file_parts
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.runtime.storage import snapshot_digest
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file
from azimuth.cluster.system.valkey.binary import check_engine
from azimuth.cluster.system.valkey.modules import find_modules
from tests.support.modules import ALL, needs_modules
from tests.support.stock_engine import redis8_binary, stock_engine, valkey_binary

pytestmark = [pytest.mark.process, pytest.mark.ci]

VALKEY = Path(valkey_binary())
MEMBERS = " ".join(f"member{number}" for number in range(600))
DATA = (
    f"SET a 1; SET expiring v EX 9999; SADD set {MEMBERS}; XADD stream 1-1 f v; ZADD zset 1 m; "
    "HSET hash a 1 b 2; HEXPIRE hash 9999 FIELDS 1 a; DEBUG SET-ACTIVE-EXPIRE 0; SET expired v PX 1; "
    f"SELECT 3; SET a 2; RPUSH list {MEMBERS}; SELECT 9; SET a 3"
)
OF_MODULES = "FT.CREATE i ON JSON SCHEMA $.t AS t TAG; JSON.SET doc $ [0.1]; SELECT 2; BF.ADD f x; SET a 1"


def saved(directory, binary, script, modules=()):
    options = ("--enable-debug-command", "yes", "--dir", str(directory), *(it.option() for it in modules))
    with stock_engine(str(binary), *options) as engine, engine.connect() as connection:
        for line in filter(str.strip, f"{script}; SAVE".split(";")):
            assert not isinstance(connection.call(*line.encode().split()), Exception), line
    return directory / "dump.rdb"


def whole_digest(binary, path, modules=()):
    with loaded(binary, DataFile(path), "it", modules=modules) as scratch:
        return scratch.digest()


def in_chunks(data, seed):
    rng = random.Random(seed)
    while data:
        size = rng.choice([1, 7, 1000])
        yield data[:size]
        data = data[size:]


@pytest.mark.parametrize(("script", "part_bytes"), [(DATA, 1), (DATA, 400), (DATA, 1 << 20), ("", 1)])
@pytest.mark.parametrize(
    "binary", [VALKEY, *map(Path, filter(None, [redis8_binary()]))], ids=lambda it: it.name
)
def test_parts_have_the_digest_of_the_whole_file(tmp_path, monkeypatch, binary, script, part_bytes):
    monkeypatch.setattr(file_parts, "PART_BYTES", part_bytes)
    path = saved(tmp_path, binary, script)
    assert digest_in_parts(binary, (), in_chunks(path.read_bytes(), part_bytes)) == whole_digest(binary, path)


@needs_modules
def test_values_of_modules_count_in_every_database(tmp_path, monkeypatch):
    monkeypatch.setattr(file_parts, "PART_BYTES", 1)
    modules = find_modules(ALL, tmp_path)
    path = saved(tmp_path, VALKEY, OF_MODULES, modules)
    assert digest_in_parts(VALKEY, modules, [path.read_bytes()]) == whole_digest(VALKEY, path, modules)


def test_no_part_grows_with_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(file_parts, "PART_BYTES", 100_000)
    data = saved(tmp_path, VALKEY, "DEBUG POPULATE 20000").read_bytes()
    sizes = [sum(map(len, part)) for part in file_parts.split_file(in_chunks(data, 0))]
    assert max(sizes) < len(data) / 10 and sum(sizes) >= len(data)


@pytest.mark.parametrize("damage", [lambda data: data[:-20], lambda data: data.replace(b"stream", b"strean")])
def test_damaged_file_gets_no_digest(tmp_path, monkeypatch, damage):
    monkeypatch.setattr(file_parts, "PART_BYTES", 400)
    with pytest.raises(AzimuthError):
        digest_in_parts(VALKEY, (), in_chunks(damage(saved(tmp_path, VALKEY, DATA).read_bytes()), 0))


def digest_by_child(path, writer="Valkey 8.0.0"):
    with closing(open_data_file(path, None)) as file:
        return asyncio.run(snapshot_digest.compute_digest(file, writer, VALKEY, (), lambda done: None))


def test_child_process_returns_the_digest_or_the_reason_of_its_failure(tmp_path):
    path = saved(tmp_path, VALKEY, DATA)
    assert digest_by_child(path) == whole_digest(VALKEY, path)
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(SnapshotInvalid, match="does not load it"):
        digest_by_child(path, check_engine(VALKEY))


def test_child_process_is_stopped_before_memory_runs_out(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_digest, "MEMORY_POLL_S", 0)
    monkeypatch.setattr(snapshot_digest, "memory_pools", lambda: [MemoryPool("", 1 << 30, 40 << 20)])
    with pytest.raises(CheckIncomplete, match="no memory"):
        digest_by_child(saved(tmp_path, VALKEY, DATA))
