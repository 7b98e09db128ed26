"""What an import refuses before it writes, and that a dry run gives the same verdict. No node is started."""

import gzip
import hashlib
import io
import tarfile
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import hiredis
import pytest
import redis

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.imports import duplicates
from azimuth.cluster.backups.commands.imports.convert import convert
from azimuth.cluster.backups.commands.imports.engine import TargetEngine
from azimuth.cluster.backups.commands.imports.inputs import InputFile
from azimuth.cluster.backups.commands.imports.run import _check_memory, _converted, _load_each, import_files
from azimuth.cluster.backups.commands.imports.survey import Survey
from azimuth.cluster.backups.commands.restore.indexes import IndexRestore, read_indexes
from azimuth.cluster.backups.commands.restore.run import file_source
from azimuth.cluster.control.local import up
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.rdb.encoding import encode_time
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from tests.backups.imports.sample_files import file_with_indexes
from tests.backups.restore.seeding import seed
from tests.backups.stock_server import LIBRARY, Valkey
from tests.rdb import samples
from tests.rdb.samples import AT_MS, MODULE_ITEMS, lengths, module_id, rdb_file, record, strings
from tests.search.engines import search_engine
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.seeds import first_quick

pytestmark = pytest.mark.process

OPTIONS = UpOptions(shards=1)


def keys(*names, version=11):
    return rdb_file(version, *(record(0, name, strings(b"v")) for name in names))


def library(code):
    return rdb_file(11, b"\xf5" + strings(code.encode()))


def tar_archive():
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("dump.rdb"))
    return data.getvalue()


def document(key, module_type="ReJSON-RL"):
    return record(7, key, module_id(module_type), MODULE_ITEMS)


LONG_FIELD = record(22, b"h", lengths(1), samples.compressed_run(65_737), strings(b"v"), encode_time(AT_MS))
REFUSED = {
    "gzip": (gzip.compress(keys(b"a")), "a.rdb: not an RDB file: it is compressed with gzip"),
    "tar": (tar_archive(), "tar archive"),
    "empty": (b"", "it is empty"),
    "commands": (b"*2\r\n$6\r\nSELECT\r\n", "append-only file"),
    "preamble": (keys(b"a") + b"*1\r\n$5\r\nMULTI\r\n", "commands at its end"),
    "concatenated": (keys(b"a") + keys(b"b"), "several RDB files"),
    "truncated": (keys(b"a")[:-10], "a.rdb: truncated"),
    "flipped": (keys(b"a").replace(b"v", b"w"), "checksum is wrong"),
    "future": (keys(b"a", version=40), "RDB version 40"),
    "database": (rdb_file(14, b"\xfe\2", record(0, b"a", strings(b"v"))), "has keys in db2"),
    "modules": (
        rdb_file(12, *(document(b"doc%d" % n) for n in range(12)), document(b"\xff\n", "vectorset")),
        r"13 keys .* 'doc0', .* 'doc9' and 2 more: .* ReJSON-RL.*xff\\n': .* vectorset",
    ),
    "long field": (rdb_file(80, LONG_FIELD), "'h': the name of a hash field that expires exceeds"),
    "invalid value": (rdb_file(14, record(16, b"a", strings(b"no listpack"))), "the engine does not load it"),
}


@pytest.fixture(autouse=True)
def no_ports_or_trial_engine(monkeypatch):
    monkeypatch.setattr(up, "check_ports_free", lambda config: None)
    monkeypatch.setattr(up, "try_engine", lambda *args, **options: None)


@pytest.fixture
def backup(tmp_path):
    (tmp_path / "backup").mkdir()
    return tmp_path / "backup"


def run(backup, files, *places, dry_run=True, options=OPTIONS):
    for name, data in files.items():
        (backup / name).write_bytes(data)
    paths = [str(backup / place) for place in places or [""]]
    return import_files(paths, Launcher(backup.parent / "new"), options, no_report, dry_run=dry_run)


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize("case", REFUSED)
def test_file_is_refused_with_the_cause(backup, case, dry_run):
    data, message = REFUSED[case]
    with pytest.raises(AzimuthError, match=message) as refusal:
        run(backup, {"a.rdb": data}, "a.rdb", dry_run=dry_run)
    assert "\n" not in str(refusal.value) and not (backup.parent / "new").exists()


@pytest.mark.parametrize(
    ("files", "places", "message"),
    [
        ({"notes.txt": b""}, [], "no file whose name ends with .rdb"),
        ({"a.rdb": keys(b"a"), "b.rdb.gz": b""}, [], "b.rdb.gz is compressed"),
        ({"a.1.base.rdb": keys(b"a"), "a.1.incr.aof": b""}, [], "append-only file"),
        ({"a.rdb": keys(b"a")}, ["a.rdb", "."], "named twice"),
        ({"a.rdb": keys(b"a")}, ["a.rdb", "b.rdb"], "b.rdb: no such file"),
        ({"a.rdb": library(LIBRARY), "b.rdb": library(LIBRARY + " ")}, [], "'mylib' differs"),
        (
            {"a.rdb": library(LIBRARY), "b.rdb": library(LIBRARY.replace("mylib", "other"))},
            [],
            r"library 'other' is refused, so nothing was written \(Function \w+ already exists",
        ),
    ],
)
def test_set_of_files_is_refused_with_the_cause(backup, files, places, message):
    with pytest.raises(AzimuthError, match=message):
        run(backup, files, *places)


@pytest.mark.parametrize("path", ["appendonlydir/appendonly.aof.1.incr.aof", "journal/log.2.base.rdb"])
def test_directory_is_refused_if_a_subdirectory_has_append_only_files(backup, path):
    (backup / path).parent.mkdir(parents=True)
    (backup / path).touch()
    with pytest.raises(AzimuthError, match=r"append-only file.*run SAVE"):
        run(backup, {"dump.rdb": keys(b"a")})


def test_keys_in_two_files_are_named(backup, monkeypatch):
    monkeypatch.setattr(duplicates, "PARTITION_KEYS", 10)
    monkeypatch.setattr(duplicates, "CANDIDATES_MAX", 15)
    names = [b"{same slot}%d" % n for n in range(60)]
    files = {"a.rdb": keys(*names[:50]), "b.rdb": keys(b"other"), "c.rdb": keys(*names[20:], version=14)}
    with pytest.raises(AzimuthError, match=r"slot}[234]\d' \(a.rdb and c.rdb\) and 20 more"):
        run(backup, files)


def test_dry_run_counts_the_keys_of_a_directory_and_writes_nothing(backup):
    in_database_1 = rdb_file(9, b"\xfe\1", record(0, b"{a}1", strings(b"v")))
    aux = rdb_file(12, b"\xf7" + module_id("ft_index0") + b"\2\2" + MODULE_ITEMS)
    files = {"a.rdb": keys(b"{a}1"), "B.RDB": keys(b"{a}2"), "c.rdb": in_database_1, "d.rdb": aux}
    done = run(backup, {**files, "._a.rdb": b"?", "README": b"?"}, options=replace(OPTIONS, plain=True))
    assert (sorted(done.files), done.keys, done.restored) == (sorted(files), 3, None)
    assert len(done.warnings) == 1 and "ft_index0" in done.warnings[0]
    assert not (backup.parent / "new").exists()


@needs_modules
def test_only_values_of_the_clusters_modules_pass(backup):
    json = record(7, b"doc", module_id("ReJSON-RL"), b"\5", strings(b"{}"), b"\0")
    options = replace(OPTIONS, modules=(JSON,))
    assert run(backup, {"a.rdb": rdb_file(14, json)}, options=options).keys == 1
    with pytest.raises(AzimuthError, match=r"1 key cannot .* 'filter': .* MBbloom--"):
        run(backup, {"a.rdb": rdb_file(14, json, document(b"filter", "MBbloom--"))}, options=options)


@needs_modules
@pytest.mark.parametrize(
    ("commands", "message"),
    [
        (
            ["FT.CREATE r FILTER @a%@b SCHEMA a NUMERIC b NUMERIC"],
            r"b.rdb: the index 'r' is refused \(The div",
        ),
        (["FT.CREATE t TEMPORARY 900 SCHEMA a TAG"], "b.rdb: the index 't' is TEMPORARY"),
        (["FT.CREATE i SCHEMA other TAG"], "b.rdb: the index .*i.* differs from another file's"),
        ([(b"FT.DICTADD", b"two\nlines", b"term")], "the dictionary .* must not contain a line break"),
        (["FT.CREATE i LANGUAGE german SCHEMA a TAG"], "the index .*i.* differs from another file's"),
        (["FT.DICTADD azimuth:x term"], "the dictionary 'azimuth:x' is refused"),
        (["FT.CREATE j SCHEMA a TEXT", "FT.SYNUPDATE j g a skipinitialscan"], "SKIPINITIALSCAN is refused"),
        (["FT.CREATE i FILTER @a>0 SCHEMA a TAG"], "b.rdb: the index .*i.* differs from another file's"),
        (
            ["FT.CREATE al SCHEMA a TAG"],
            "b.rdb: it uses the name 'al' for the index 'al', and another .* 'i'",
        ),
        (["FT.CREATE j SCHEMA a TAG", "FT.ALIASADD al j"], "uses the name 'al' for the index 'j'"),
        (["FT.CREATE j SCHEMA a TAG", "FT.ALIASADD i j"], "uses the name 'i' for the index 'j'"),
        (["FT.CREATE j SCHEMA a TAG", f"FT.ALIASADD {'a' * 121} j"], "the alias .* is longer than 120 bytes"),
        ([f"FT.DICTADD {'d' * 121} term"], "the dictionary .* is longer than 120 bytes"),
    ],
)
@pytest.mark.parametrize("dry_run", first_quick([False, True]))
def test_index_definitions_are_refused_before_a_cluster_is_created(
    backup, monkeypatch, commands, message, dry_run
):
    monkeypatch.setattr(
        "azimuth.cluster.backups.commands.imports.run.restore_sources",
        lambda *args, **options: pytest.fail("the restore has begun"),
    )
    first = file_with_indexes("FT.CREATE i SCHEMA a TAG", "FT.ALIASADD al i")
    files = {"a.rdb": first, "b.rdb": file_with_indexes(*commands)}
    with pytest.raises(AzimuthError, match=message):
        run(backup, files, dry_run=dry_run, options=replace(OPTIONS, modules=(JSON, SEARCH)))


@needs_modules
def test_dry_run_accepts_valid_indexes_and_those_that_are_left_out(backup):
    valid = file_with_indexes("FT.CREATE i SCHEMA a TAG", "FT.ALIASADD alias i", "FT.DICTADD words one")
    options = replace(OPTIONS, modules=(JSON, SEARCH))
    assert run(backup, {"a.rdb": valid, "b.rdb": valid}, options=options).warnings == []
    temporary = file_with_indexes("FT.CREATE t TEMPORARY 900 SCHEMA a TAG")
    assert "ft_index0" in "".join(run(backup, {"a.rdb": temporary}).warnings)


@needs_modules
def test_synonyms_of_several_files_are_merged(backup):
    config, sources = up.plan(replace(OPTIONS, modules=(JSON, SEARCH))), []
    for group in "gh":
        (backup / group).write_bytes(
            file_with_indexes("FT.CREATE i SCHEMA a TEXT", f"FT.SYNUPDATE i {group} x")
        )
        sources.append(file_source(backup / group))
    target = SimpleNamespace(
        config=config, module_files=find_modules(config.modules), ask_first_shard=lambda words: []
    )
    assert read_indexes(target, sources, no_report).indexes[b"i"].synonyms == {(b"g", b"x"), (b"h", b"x")}


def as_redis_py_reply(reply):
    return redis.ResponseError(str(reply)) if isinstance(reply, hiredis.ReplyError) else reply


@needs_modules
def test_dry_run_and_restore_both_compare_indexes_with_those_of_a_running_cluster(backup, monkeypatch):
    path, config = backup / "a.rdb", up.plan(replace(OPTIONS, modules=(JSON, SEARCH)))
    path.write_bytes(file_with_indexes("FT.CREATE i SCHEMA a TAG", "FT.ALIASADD alias i"))
    launcher, sources = SimpleNamespace(config=config, directory=backup), [file_source(path)]
    with search_engine() as engine:
        target = SimpleNamespace(
            config=config,
            module_files=find_modules(config.modules),
            check_libraries=lambda libraries: None,
            ask_first_shard=lambda words: as_redis_py_reply(engine.call(*words)),
        )
        monkeypatch.setattr(
            "azimuth.cluster.backups.commands.imports.run._empty_target", lambda *args: nullcontext(target)
        )
        monkeypatch.setattr(
            "azimuth.cluster.backups.commands.imports.run.restricted_user", lambda *args: None
        )
        engine.must("FT.CREATE i SCHEMA other TAG")
        with pytest.raises(AzimuthError, match=r"the cluster has an index .* with other prefixes or fields"):
            import_files([str(path)], launcher, None, no_report, may_pause=False, dry_run=True)
        with pytest.raises(AzimuthError, match=r"the cluster has an index .* with other prefixes or fields"):
            IndexRestore(target, read_indexes(target, sources, no_report))
        engine.must("FT.DROPINDEX i")
        for mine, name in (("mine", "alias"), ("mine", "i"), ("alias", "other")):
            engine.must(f"FT.CREATE {mine} SCHEMA other TAG")
            engine.must(f"FT.ALIASADD {name} {mine}")
            with pytest.raises(AzimuthError, match=rf"uses the name .* for its index '{mine}'"):
                import_files([str(path)], launcher, None, no_report, may_pause=False, dry_run=True)
            engine.must(f"FT.DROPINDEX {mine}")
        engine.must("FT.CREATE unrelated SCHEMA other TAG")
        IndexRestore(target, read_indexes(target, sources, no_report)).finish()
        assert engine.must("FT.SEARCH alias *") == [0]


def test_expired_keys_need_no_memory(valkey):
    server, engine = valkey(), TargetEngine(find_engine(None), ())
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    server.client.set("kept", bytes(5 << 20))
    for database in (0, 3):
        with server.client.client() as client:
            client.select(database)
            for number in range(10):
                client.set(number, bytes(1 << 20), px=1)
            while client.keys("[0-9]"):
                pass
    server.client.save()
    sources = [file_source(server.directory / "dump.rdb")]
    assert sources[0].size > 200_000
    memory = _load_each(sources, engine, None, no_report)
    assert memory.keys() == {key_slot(b"kept")} and 5 << 20 < memory.total() < 8 << 20


def test_few_data_need_no_memory_if_the_engines_measurement_underflows(valkey, monkeypatch):
    server, info = valkey(), redis.Redis.info
    server.client.set("key", "value")
    server.client.save()
    wrong = {"memory": {"used_memory_dataset": 2**64 - 14_472}}
    monkeypatch.setattr(redis.Redis, "info", lambda it, section: info(it, section) | wrong.get(section, {}))
    sources = [file_source(server.directory / "dump.rdb")]
    assert _load_each(sources, TargetEngine(find_engine(None), ()), None, no_report).total() == 0


def test_data_must_fit_into_each_shard_and_not_only_into_all_together(monkeypatch):
    limits, target = (
        {"0001": 10_000_000, "0002": 10_000_000},
        SimpleNamespace(shard_of=["0001", "0002", "0002"]),
    )
    monkeypatch.setattr("azimuth.cluster.backups.commands.imports.run.memory_limits", lambda launcher: limits)
    _check_memory(None, target, {0: 6_000_000, 1: 6_000_000})
    with pytest.raises(AzimuthError, match="need 12 MB of memory in shard 0002"):
        _check_memory(None, target, {1: 6_000_000, 2: 6_000_000})


def surveyed(path, data, **options):
    path.write_bytes(data)
    engine = TargetEngine(find_engine(None), ())
    survey = Survey(engine, plain=True, **options)
    survey.read([InputFile("it", path, len(data))], no_report)
    return engine, survey.files[0]


def test_element_that_no_command_can_carry_is_refused_only_if_commands_are_used(tmp_path):
    data = rdb_file(11, record(1, b"list", lengths(2), strings(b"a", bytes(3 << 20))))
    surveyed(tmp_path / "it", data, command_bytes_max=None)
    with pytest.raises(AzimuthError, match=r"1 key .* 'list': it is too large"):
        surveyed(tmp_path / "it", data, command_bytes_max=2 << 20)


@pytest.mark.parametrize("kind", ["redis7", "redis8"])
def test_converted_file_loads_with_the_same_contents(kind, tmp_path):
    with samples.server_of(kind, tmp_path) as source:
        samples.fill(source.client, kind)
        source.client.rpush("large", *(b"%d" % n * 3 for n in range(100_000, 170_000)))
        samples.in_database(source, 5).set("elsewhere", 5)
        engine, found = surveyed(tmp_path / "it", samples.saved(source), command_bytes_max=None)
        expected = samples.contents(source.client)
    assert found.needs_conversion
    (tmp_path / "to").mkdir()
    convert(found, engine, DataFile(tmp_path / "to" / "dump.rdb"), no_report)
    target = Valkey(tmp_path / "to")
    try:
        assert samples.contents(target.client) == expected
        assert samples.in_database(target, 5).get("elsewhere") == b"5" and target.client.function_list()
    finally:
        target.close()


@pytest.mark.parametrize(
    ("data", "shards", "is_unchanged"),
    [
        (keys(b"a", b"b"), 1, True),
        (keys(b"a", b"b"), 2, False),
        (keys(b"a", b"b", version=9), 1, False),
        (keys(b"a", b"b") + b"padding", 1, False),
    ],
    ids=["own format", "several shards", "old version", "bytes after the end"],
)
def test_only_a_file_in_the_format_of_the_only_shard_is_used_unchanged(tmp_path, data, shards, is_unchanged):
    (path := tmp_path / "a.rdb").write_bytes(data)
    engine = TargetEngine(find_engine(None), ())
    survey = Survey(engine, plain=False, command_bytes_max=None)
    survey.read([InputFile(path=path, label="a.rdb", size=len(data))], no_report)
    with _converted(survey, engine, no_report, encrypts=False) as sources:
        files = seed(Launcher(tmp_path / "new"), UpOptions(shards=shards), *sources)
    assert sum(count for file in files for count, _ in file.counts.values()) == 2
    assert (files[0].manifest.sha256 == hashlib.sha256(data).hexdigest()) == is_unchanged
    assert files[0].manifest.has_digest != is_unchanged  # assembled files are compared with their source
