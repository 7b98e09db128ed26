"""Salvage of a data directory that the real log writer has made, with a real engine but without nodes."""

import hashlib
import json
import os
import random

import pytest
from click.testing import CliRunner

from azimuth.cli.snapshot.salvage import salvage as salvage_command
from azimuth.cluster.backups.commands.catalog import fetched, load_set, no_report
from azimuth.cluster.backups.commands.data_files import open_key, writer
from azimuth.cluster.backups.commands.salvage.node_directory import NothingToSalvage, read_copy
from azimuth.cluster.backups.commands.salvage.run import SalvageOptions, salvage
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import DirectoryRepository, open_new
from azimuth.cluster.backups.commands.verify import verify_set
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard import ledger, modules
from azimuth.cluster.shard.engine_version import UNKNOWN, major_minor_of
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.settings import SettingsRecord
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.system.directory import RealDirectory
from azimuth.cluster.system.security.master_keys import provider_of
from azimuth.cluster.system.security.node_keys import open_keys
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.wal.writer import WalWriter
from tests.rdb.samples import rdb_file, record, strings

CLUSTER_ID = "0123456789abcdef"
SEGMENT_BYTES = 2048


class Node:
    """A writer of one node's files. Each write increments the key "n", so its value counts the writes."""

    def __init__(self, path, provider=""):
        path.mkdir()
        (path / "snapshots").mkdir()
        self.path = path
        self.keys = open_keys(path, provider, needed=False).files if provider else None
        self._directory = RealDirectory(path / "wal")
        self.log = WalWriter.open(self._directory, f"{CLUSTER_ID}/0001-002", SEGMENT_BYTES, keys=self.keys)
        self.term, self.points, self.spans = 1, [(0, 0)], {}  # offset and checksum after each entry

    def append(self, kind, payload, point=None):
        index = len(self.points)
        written = self.log.write([(None, [Entry(index, self.term, kind, payload)])])
        self.spans[index] = written.segment, written.spans[0][0]
        self.points.append(point or self.points[-1])

    def write(self, count, *words, version=UNKNOWN):
        for _ in range(count):
            (offset, crc), data = self.points[-1], encode_command(words or [b"INCR", b"n"])
            point = offset + len(data), extend_crc(crc, data)
            self.append(EntryKind.EFFECTS, encode_effects(offset, crc, data, version), point)

    def manifest(self, data, index, point):
        return Snapshot(
            CLUSTER_ID, "0001", ("0-16383",), index, self.term, *point, "0" * 40, "Valkey 9.1.0", len(data),
            hashlib.sha256(data).hexdigest(), extend_crc(0, data),
        )  # fmt: skip

    def snapshot(self):
        """Save a snapshot of all writes, and return the path of its data file."""
        index = len(self.points) - 1
        data = rdb_file(11, record(0, b"n", strings(b"%d" % index)))
        manifest = self.manifest(data, index, self.points[-1])
        for suffix, content in ((".json", manifest.encode()), (".rdb", data)):
            with open_new(path := self.path / "snapshots" / (manifest.name + suffix)) as descriptor:
                writer(descriptor, self.keys)(content)
        self.log.mark_snapshot(index, self.term)
        return path

    def damage(self, index):
        segment, position = self.spans[index]
        flip(self.path / "wal" / f"{segment:08}.wal", position + 45)

    def stop(self):
        self.log.close()
        self._directory.close()


def flip(path, position):
    data = bytearray(path.read_bytes())
    data[position] ^= 0x55
    path.write_bytes(data)


@pytest.fixture
def provider(tmp_path):
    provider_of(f"file:{tmp_path / 'master.keys'}").create()
    return f"file:{tmp_path / 'master.keys'}"


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path / "node")


def read(node):
    node.stop()
    return read_copy(node.path, [], no_report)


def salvaged(node, **options):
    """Salvage the node's directory, and return the keys and values in the snapshot."""
    store, launcher = DirectoryRepository(node.path.parent / "store"), Launcher(node.path.parent / "none")
    salvage(store, "it", launcher, SalvageOptions([str(node.path)], **options), no_report)
    found = load_set(store, "it")
    with (
        fetched(store, "it", found.pieces[0], no_report, open_key("it", found.key)) as file,
        loaded(find_engine(None), file, "it") as scratch,
    ):
        assert next(file.pieces()).startswith(b"REDIS0011")
        return {key: scratch.client.get(key) for key in scratch.client.keys("*")}


def files_of(path):
    return {it: (it.stat().st_mtime_ns, it.is_file() and it.read_bytes()) for it in path.rglob("*")}


@pytest.mark.process
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_snapshot_and_log_are_salvaged_without_changing_the_directory(tmp_path, provider, is_encrypted):
    node = Node(tmp_path / "node", provider if is_encrypted else "")
    node.write(40)
    node.snapshot()
    node.log.compact(40)
    node.write(30)
    node.write(1, b"SET", b"secret", b"in plain text")
    node.stop()
    before = files_of(node.path)
    assert salvaged(node) == {b"n": b"70", b"secret": b"in plain text"}
    assert files_of(node.path) == before
    assert verify_set(DirectoryRepository(tmp_path / "store"), "it", None, no_report)[0].keys == 2
    (stored,) = (tmp_path / "store").rglob("*.rdb")
    assert (b"in plain text" in stored.read_bytes()) != is_encrypted


@pytest.mark.process
def test_salvage_continues_past_completion_records_but_not_past_an_unknown_record(node):
    for tag in (ledger.TAG, "of a newer version"):
        node.write(2)
        node.append(EntryKind.RECORD, Envelope(tag, b"").encode())
    node.write(2)
    node.stop()
    assert salvaged(node) == {b"n": b"4"}


@pytest.mark.process
def test_output_names_the_writes_that_are_missing(node, tmp_path):
    node.write(60)
    node.damage(50)
    node.stop()
    words = ["it", "--from", node.path, "--dir", tmp_path / "none", "--store", tmp_path / "store"]
    text = CliRunner().invoke(salvage_command, list(map(str, words)), catch_exceptions=False).output
    for part in ("ends at log entry 49", "may be missing", "uncommitted", "entries 50 to 60 are missing"):
        assert part in text
    words[0] = "again"
    (shard,) = json.loads(CliRunner().invoke(salvage_command, [*map(str, words), "--json"]).output)["shards"]
    assert (shard["index"], shard["lost_entries"], shard["node"], shard["keys"]) == (49, 11, "0001-002", 1)


def test_damaged_last_record_is_reported(node):
    node.write(5)
    node.damage(5)
    copy = read(node)
    assert copy.history.index == 4 and "incomplete or damaged" in copy.damage[0]


def test_damage_that_a_snapshot_covers_loses_nothing(node):
    node.write(60)
    node.snapshot()
    node.write(5)
    node.damage(55)
    (node.path / "wal" / "00000002.wal").unlink()
    copy = read(node)
    assert copy.history.index == copy.known_index == 65 and len(copy.damage) == 2


@pytest.mark.process
def test_damaged_snapshot_is_replaced_by_the_older_one(node):
    node.write(30)
    node.snapshot()
    node.log.compact(30)
    node.write(30)
    flip(node.snapshot(), 12)
    node.write(1)
    node.stop()
    assert salvaged(node) == {b"n": b"61"}


def test_log_without_its_beginning_is_not_used(node):
    node.write(60)
    flip(node.snapshot(), 12)
    node.log.compact(60)
    with pytest.raises(NothingToSalvage, match=r"data file is damaged.*does not reach back"):
        read(node)


@pytest.mark.process
@pytest.mark.parametrize("is_damaged", [False, True])
def test_replaced_entries_are_never_mixed_with_their_replacements(node, is_damaged):
    node.write(3)
    node.write(2, b"SET", b"undone", b"1")
    node.term, node.points = 2, node.points[:4]
    node.write(3)
    if is_damaged:  # hides that entry 4 was replaced
        node.damage(4)
    node.stop()
    assert salvaged(node) == ({b"n": b"3", b"undone": b"1"} if is_damaged else {b"n": b"6"})


def test_log_that_a_restart_has_set_aside_is_used(node):
    node.write(9)
    node.stop()
    (node.path / "wal").rename(node.path / "wal.bad")
    directory = RealDirectory(node.path / "wal")
    WalWriter.open(directory, f"{CLUSTER_ID}/0001-002", SEGMENT_BYTES).close()
    directory.close()
    assert read_copy(node.path, [], no_report).history.index == 9


@pytest.mark.process
def test_restore_in_the_log_replaces_earlier_data(node):
    node.write(2, b"SET", b"before", b"1")
    data = rdb_file(11, record(0, b"n", strings(b"100")))
    node.append(EntryKind.PIECE, data[:7])
    node.append(EntryKind.PIECE, data[7:])
    point = node.points[-1][0] + len(data), extend_crc(0, data)
    node.append(EntryKind.LOAD, (3).to_bytes(8, "little") + node.manifest(data, 5, point).encode(), point)
    node.write(1)
    node.stop()
    assert salvaged(node) == {b"n": b"101"}


def test_any_damage_leaves_a_prefix_of_the_writes(node):
    node.write(50)
    node.stop()
    rng, whole = random.Random(1), b"".join(read_copy(node.path, [], no_report).history.effects())
    segments, ends = sorted((node.path / "wal").glob("*.wal")), set()
    for _ in range(80):
        path = rng.choice(segments[1:])
        intact, at = path.read_bytes(), rng.randrange(SEGMENT_BYTES)
        path.write_bytes(rng.choice([intact[:at], intact[:at] + rng.randbytes(9) + intact[at + 9 :]]))
        copy = read_copy(node.path, [], no_report)
        assert whole.startswith(b"".join(copy.history.effects()))
        ends.add(copy.history.index)
        path.write_bytes(intact)
    assert len(ends) > 10


@pytest.mark.process
def test_log_that_the_engine_cannot_replay_is_refused(tmp_path):
    newer, with_module = Node(tmp_path / "newer"), Node(tmp_path / "with module")
    newer.write(1, version=major_minor_of("Valkey 30.0.0"))
    record = SettingsRecord().successors(modules.requirements("0001", {"ReJSON": 1}), 1)
    with_module.append(EntryKind.NOOP, record.encode())
    for node, message in ((newer, r"Valkey 30\.0.*--engine"), (with_module, r"ReJSON.*--module")):
        node.stop()
        with pytest.raises(AzimuthError, match=message):
            salvaged(node)
    assert not list((tmp_path / "store").rglob("*.rdb"))


def test_directory_in_use_is_refused(node):
    node.write(1)
    with pytest.raises(AzimuthError, match="in use by a running node"):
        salvaged(node)
    node.stop()


def test_store_inside_the_directory_is_refused(node):
    node.write(1)
    node.stop()
    store, options = DirectoryRepository(node.path / "snapshots"), SalvageOptions([str(node.path)])
    with pytest.raises(AzimuthError, match="is inside"):
        salvage(store, "it", Launcher(node.path), options, no_report)


@pytest.mark.process
def test_master_key_is_taken_only_from_trusted_places(tmp_path, provider):
    node = Node(tmp_path / "node", provider)
    node.write(1)
    node.stop()
    os.rename(tmp_path / "master.keys", tmp_path / "moved.keys")
    stored = json.loads((node.path / "keys.json").read_text())
    (node.path / "keys.json").write_text(json.dumps({**stored, "provider": f"command:touch {tmp_path}/ran"}))
    with pytest.raises(AzimuthError, match=r"is encrypted: .*--key"):
        salvaged(node)
    assert not (tmp_path / "ran").exists()
    assert salvaged(node, key_provider=f"file:{tmp_path / 'moved.keys'}") == {b"n": b"1"}
    (node.path / "keys.json").unlink()
    with pytest.raises(AzimuthError, match=r"keys\.json is missing"):
        read_copy(node.path, [], no_report)
