"""Every type of value, small and large, passes every transfer, and every comparison detects a change.

The quick tests use stock servers in place of nodes, and low limits. The others share one real cluster.
"""

import tempfile
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore import large_values, run
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.rdb.commands import RESTORE_BYTES_MAX, CommandReader, KeyCommands
from azimuth.cluster.runtime.consistency import compare
from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from azimuth.cluster.runtime.valkey.negative_zero import normalize_as_on_load
from azimuth.cluster.system.config import COMMAND_BYTES_LEAST, Limits
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.value_types.table import VALUE_TYPES
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.runtime.consistency.two_engines import TwoEngines
from tests.support import modules
from tests.support.programs import azimuth_json
from tests.support.running_cluster import RunningCluster
from tests.support.source_servers import source_server
from tests.support.stock_engine import Connection, valkey_binary
from tests.support.waiting import DEADLINE_S
from tests.value_types.samples import (
    CORE_TYPES,
    SAMPLES,
    change,
    differing_keys,
    raw_caller,
    read_all,
    write_samples,
)

pytestmark = pytest.mark.process

HAS_MODULES = not modules.needs_modules.args[0]
MODULES = (modules.JSON, modules.BLOOM) if HAS_MODULES else ()
TYPES = tuple(SAMPLES) if HAS_MODULES else CORE_TYPES
KEYS = sorted(size + name for name in TYPES for size in (b"small ", b"large "))
LARGE_BYTES = 8000  # in the quick tests


def test_every_type_has_a_sample():
    assert SAMPLES.keys() == VALUE_TYPES.keys()


@contextmanager
def stock_server(large_bytes=0):
    """Yield a stock server with the modules. With `large_bytes`, it holds the samples and has saved them."""
    options = ["--enable-debug-command", "yes", *(word for it in MODULES for word in ("--loadmodule", it))]
    with (
        tempfile.TemporaryDirectory(prefix="azimuth-") as directory,
        source_server(
            valkey_binary(), *options, "--dir", directory, "--unixsocket", f"{directory}/s"
        ) as server,
        redis.Redis("127.0.0.1", server.port, protocol=2, socket_timeout=DEADLINE_S) as client,
    ):
        call = raw_caller(client)
        if large_bytes:
            write_samples(call, TYPES, large_bytes)
            call("SAVE")
        file, door = Path(directory, "dump.rdb"), f"{directory}/s"
        yield SimpleNamespace(url=server.url, door=door, call=call, file=file, data=read_all(call))


# -- with stock servers ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def source():
    with stock_server(LARGE_BYTES) as made:
        assert sorted(made.data) == KEYS
        yield made


@pytest.fixture(scope="module")
def standing_copy():
    with stock_server() as made:
        yield made


@pytest.fixture
def copy(standing_copy):
    standing_copy.call("FLUSHALL")
    return standing_copy


@pytest.fixture
def scratch(source):
    with loaded(find_engine(None), DataFile(source.file), "it", modules=find_modules(MODULES)) as engine:
        yield engine


def digest(call, *, as_saved):
    call(*normalize_as_on_load())
    _, of_modules, _ = (call(*words) for words in digest_commands(as_saved=as_saved))
    return combined(call("DEBUG", "DIGEST").decode(), of_modules)


def migrate(source, copy, restore_bytes_max):
    """Apply the commands of a live migration's full copy."""
    reader = CommandReader({name.decode() for name in TYPES}, restore_bytes_max)
    for event in reader.feed(source.file.read_bytes()):
        for command in event.commands if isinstance(event, KeyCommands) else ():
            copy.call(*command)


def mismatches(source, copy):
    """Return the keys that the consistency check reports, with `copy` as a replica of `source`."""
    with Connection(source.door) as ours, Connection(copy.door) as theirs:
        engines = TwoEngines(ours, theirs)
        engines.has_modules = HAS_MODULES
        return sorted(key.encode() for _, key in engines.mismatches())


def restore_target(copy, tmp_path, monkeypatch, command_bytes_max):
    """Return the target of a restore into `copy`. Every third pipeline loses its replies."""
    use_as_cluster(copy, monkeypatch, loses_replies=True)
    monkeypatch.setattr(large_values, "PART_BYTES", LARGE_BYTES // 3)
    launcher = fake_launcher(tmp_path, tmp_path, command_bytes_max)
    launcher.config.modules = MODULES
    return run.Target(launcher)


def test_snapshot_loads_with_the_digest_that_was_saved(source, copy, scratch):
    migrate(source, copy, 0)  # commands keep the encodings and floats that loading changes
    saved = digest(copy.call, as_saved=True)
    copy.call("DEBUG", "RELOAD")
    assert digest(copy.call, as_saved=False) == saved
    assert scratch.digest() == digest(source.call, as_saved=True)


@pytest.mark.parametrize("restore_bytes_max", [RESTORE_BYTES_MAX, LARGE_BYTES, 0])
def test_migration_copies_every_value(source, copy, restore_bytes_max):
    migrate(source, copy, restore_bytes_max)
    assert differing_keys(read_all(copy.call), source.data) == []
    assert mismatches(source, copy) == []


@pytest.mark.parametrize("command_bytes_max", [1 << 20, LARGE_BYTES, 0])
def test_restore_writes_every_value_although_replies_are_lost(
    source, copy, tmp_path, monkeypatch, command_bytes_max
):
    with restore_target(copy, tmp_path, monkeypatch, command_bytes_max) as target:
        run.fill(target, [run.file_source(source.file)], run.Restored(), no_report)
    assert differing_keys(read_all(copy.call), source.data) == []
    assert mismatches(source, copy) == []


def test_every_comparison_detects_a_change_of_every_value(source, copy, scratch, tmp_path, monkeypatch):
    monkeypatch.setattr(compare, "BATCH_BYTES", LARGE_BYTES // 3)
    migrate(source, copy, 0)
    with restore_target(copy, tmp_path, monkeypatch, LARGE_BYTES) as target:
        target.scratch = scratch

        def found_by_each_comparison():
            payloads = [(source.call("DUMP", key), copy.call("DUMP", key)) for key in KEYS]
            are_equal = dict(zip(KEYS, scratch.compare_payloads(payloads), strict=True))
            return {
                "check": mismatches(source, copy),
                "restore": [key for key in KEYS if not are_equal[key]],
                "restore in parts": [key for key in KEYS if not target.holds_large(scratch.client, key)],
            }

        assert found_by_each_comparison() == {"check": [], "restore": [], "restore in parts": []}
        digests = {digest(copy.call, as_saved=False)}
        for key in KEYS:
            copy.call("PERSIST", key)  # a snapshot's digest omits the module values that expire
            digests.add(digest(copy.call, as_saved=False))
            change(copy.call, key)
            assert digest(copy.call, as_saved=False) not in digests, key
            if (expire_ms := source.data[key][1]) > 0:
                copy.call("PEXPIREAT", key, expire_ms)
        assert found_by_each_comparison() == {"check": KEYS, "restore": KEYS, "restore in parts": KEYS}


# -- with real nodes ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def large_source():
    with stock_server(RESTORE_BYTES_MAX) as made:
        yield made


@pytest.fixture(scope="module")
def standing_cluster():
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        limits = Limits(command_bytes_max=COMMAND_BYTES_LEAST)
        options = UpOptions(shards=1, plain=True, modules=MODULES)
        make_anywhere(cluster.launcher, options, adjust=lambda config: replace(config, limits=limits))
        yield cluster


@pytest.fixture
def cluster(standing_cluster):
    """The empty cluster, with its directory and a function that sends it a command."""
    address = standing_cluster.address(standing_cluster.primary())
    with redis.Redis(*address, protocol=2, socket_timeout=DEADLINE_S) as client:
        client.flushall()
        yield SimpleNamespace(call=raw_caller(client), directory=standing_cluster.launcher.directory)


def assert_all_nodes_hold(cluster, source):
    assert differing_keys(read_all(cluster.call), source.data) == []
    azimuth_json(cluster, "check")


@pytest.mark.e2e
def test_cluster_receives_every_value_by_live_migration(cluster, large_source):
    azimuth_json(cluster, "replication", "start", large_source.url, "--wait")
    assert azimuth_json(cluster, "replication", "promote")["verified"]
    assert_all_nodes_hold(cluster, large_source)


@pytest.mark.e2e
@pytest.mark.parametrize("options", [(), ("--no-pause",)], ids=["as files", "key by key"])
def test_cluster_imports_saves_and_restores_every_value(cluster, large_source, options):
    azimuth_json(cluster, "snapshot", "import", large_source.file, *options)
    assert_all_nodes_hold(cluster, large_source)
    name = f"snapshot-{len(options)}"
    azimuth_json(cluster, "snapshot", "create", name)
    azimuth_json(cluster, "snapshot", "verify", name)
    cluster.call("FLUSHALL")
    azimuth_json(cluster, "snapshot", "restore", name, *options)
    assert_all_nodes_hold(cluster, large_source)
