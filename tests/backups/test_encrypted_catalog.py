"""User snapshots of encrypted clusters, without a cluster."""

import hashlib
import resource
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import google_crc32c
import pytest

from azimuth.cluster.backups.commands.catalog import (
    Piece,
    SnapshotSet,
    check_present,
    copy_set,
    export_set,
    fetched,
    load_set,
    new_attempt,
    no_report,
    publish,
    put_piece,
)
from azimuth.cluster.backups.commands.data_files import make_key, open_key
from azimuth.cluster.backups.commands.store import DirectoryRepository, open_new
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.directory import RealFile
from azimuth.cluster.system.security.master_keys import FileProvider
from azimuth.cluster.wal.encrypted_files import EncryptedFile

TEXT = b"REDIS0011 a marked value " * 10_000  # several blocks


@pytest.fixture
def provider(tmp_path: Path) -> str:
    FileProvider(tmp_path / "a.keys").create()
    return f"file:{tmp_path / 'a.keys'}"


def made(store: DirectoryRepository, directory: Path, provider: str) -> SnapshotSet:
    keys, key = make_key(provider)
    path = directory / "data"
    with open_new(path) as descriptor:
        file = EncryptedFile(RealFile(descriptor), keys)
        file.begin()
        file.write(0, TEXT)
    snapshot = Snapshot(
        cluster_id="c", shard="0001", slots=("0-16383",), index=7, term=1, offset=100, stream_crc32c=5,
        digest="0" * 40, engine_version="Valkey 9.1.2", size=len(TEXT),
        sha256=hashlib.sha256(TEXT).hexdigest(), crc32c=google_crc32c.value(TEXT),
    )  # fmt: skip
    piece = Piece(f"{new_attempt()}/0001.rdb", snapshot)
    put_piece(store, "one", piece, path, no_report)
    path.unlink()
    found = SnapshotSet("one", "demo", "c", 1_700_000_000_000, (piece,), key)
    publish(store, found)
    return found


def test_store_holds_only_encrypted_data_and_export_decrypts_it(
    store: DirectoryRepository, tmp_path: Path, provider: str
) -> None:
    made(store, tmp_path, provider)
    copy_set(store, "one", store, "two", no_report)
    files = [path for path in Path(store.location).rglob("*") if path.is_file()]
    assert len(files) == 4
    assert not any(b"marked" in path.read_bytes() for path in files)
    check_present(store, load_set(store, "two"))
    (exported,) = export_set(store, "two", tmp_path / "plain", no_report)
    assert exported.read_bytes() == TEXT


def test_a_copy_may_have_another_key(store: DirectoryRepository, tmp_path: Path, provider: str) -> None:
    made(store, tmp_path, provider)
    other = f"file:{_key_file(tmp_path)}"
    copied = copy_set(store, "one", store, "two", no_report, encryption=other)
    assert copied.key is not None and copied.key.provider == other
    Path(provider.removeprefix("file:")).unlink()
    check_present(store, load_set(store, "two"))
    (exported,) = export_set(store, "two", tmp_path / "plain", no_report)
    assert exported.read_bytes() == TEXT


def test_encrypted_manifest_has_a_format_that_older_versions_refuse(
    store: DirectoryRepository, tmp_path: Path, provider: str
) -> None:
    found = made(store, tmp_path, provider)
    assert b'"format": 2' in found.encode()
    assert b'"format": 1' in replace(found, key=None).encode().partition(b'"shards"')[0]


def test_altered_data_or_a_missing_key_is_refused_with_a_one_line_error(
    store: DirectoryRepository, tmp_path: Path, provider: str
) -> None:
    found = made(store, tmp_path, provider)
    path = Path(store.location, "one", found.pieces[0].file)
    raw = bytearray(path.read_bytes())
    raw[len(raw) // 2] ^= 1
    path.write_bytes(raw)
    keys = open_key("one", found.key)
    with (
        pytest.raises(SnapshotInvalid, match="shard 0001 was altered: block 1"),
        fetched(store, "one", found.pieces[0], no_report, keys),
    ):
        pass
    Path(provider.removeprefix("file:")).unlink()
    with pytest.raises(SnapshotInvalid, match="snapshot one is encrypted: key file") as caught:
        export_set(store, "one", tmp_path / "plain", no_report)
    assert "\n" not in str(caught.value)


def test_a_process_that_has_the_data_in_memory_leaves_no_core_dump(tmp_path: Path) -> None:
    """The engines that a restore starts inherit the limit."""
    limits = resource.getrlimit(resource.RLIMIT_CORE)
    _, key = make_key(f"file:{_key_file(tmp_path)}")
    try:
        for use in (partial(make_key, key.provider), partial(open_key, "one", key)):
            resource.setrlimit(resource.RLIMIT_CORE, (limits[1], limits[1]))
            use()
            assert resource.getrlimit(resource.RLIMIT_CORE) == (0, limits[1])
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, limits)


def test_key_command_named_only_by_a_manifest_is_not_run(tmp_path: Path) -> None:
    """Write access to a store must not allow running programs on this machine."""
    trap = tmp_path / "ran"
    program = f"command:{sys.executable} -c \"open('{trap}','w').write('x')\""
    _, key = make_key(f"file:{_key_file(tmp_path)}")
    forged = replace(key, provider=program)
    with pytest.raises(SnapshotInvalid, match="is run only if you name it"):
        open_key("one", forged)
    assert not trap.exists()
    with pytest.raises(SnapshotInvalid, match="wrapped by a provider of kind 'file'"):
        open_key("one", forged, program)


def _key_file(directory: Path) -> Path:
    FileProvider(directory / "b.keys").create()
    return directory / "b.keys"
