"""Live migration, standby clusters, modules, the log archive and salvage, used together.

All tests share one cluster of two shards that has modules and archives its log. Each begins with it empty.
"""

import json
import socket
from contextlib import ExitStack, closing, contextmanager

import pytest
import redis

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.valkey.modules import MODULE_SETTINGS
from tests.e2e.point_in_time import pass_a_second, restored
from tests.support import modules
from tests.support.programs import azimuth_json, run_azimuth
from tests.support.running_cluster import NO_RETRY, REDIS_ERRORS, RunningCluster
from tests.support.source_servers import form_cluster, source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, modules.needs_modules]

PASSWORD = "the-password-of-the-source"
BLOOM_ARGUMENTS = ("ERROR_RATE", "0.001")
MODULES = (modules.JSON, modules.SEARCH, " ".join((modules.BLOOM, *BLOOM_ARGUMENTS)))
DOCUMENTS = 30
DEFINITIONS = (
    "FT.CREATE people ON JSON PREFIX 1 person: SCHEMA $.name AS name TEXT $.age AS age NUMERIC SORTABLE",
    "FT.CREATE notes ON HASH PREFIX 1 note: SCHEMA text TEXT",
    "FT.ALIASADD everyone people",
    "FT.SYNUPDATE notes 1 hello greetings",
    "FT.DICTADD words apple pear",
)
CHANGES = (
    "FT.ALTER people SCHEMA ADD $.city AS city TAG",
    "JSON.NUMINCRBY person:3 $.age 100",
    "JSON.ARRINSERT person:4 $..tags 0 1",
    "BF.ADD filter later",
    "CF.DEL cuckoo member",
    "CMS.INCRBY sketch member 2",
    "FT.DICTDEL words pear",
    "FT.ALIASDEL everyone",
    "FT.DROPINDEX notes DD",
    "FT.CREATE adults ON JSON PREFIX 1 person: FILTER @age>17 SCHEMA $.age AS age NUMERIC",
    "FT.ALIASADD everyone adults",
)
READS = (
    "FT.SEARCH people @age:[5,200] SORTBY age LIMIT 0 100",
    "FT.SEARCH people @city:{rome} LIMIT 0 0",
    "FT.SEARCH everyone * LIMIT 0 0",
    "FT.SEARCH notes greetings LIMIT 0 0",
    "FT.DICTDUMP words",
    "FT.SUGGET suggestions he",
    "BF.MEXISTS filter member later never",
    "BF.INFO filter",
    "BF.EXISTS large member",
    "CF.COUNT cuckoo member",
    "CMS.QUERY sketch member",
    *(f"JSON.GET person:{number}" for number in range(DOCUMENTS)),
    *(f"HGET note:{number} text" for number in range(DOCUMENTS)),
)


def replication_status(cluster):
    return json.loads(run_azimuth(cluster.launcher.directory, "replication", "status", "--json").stdout)


def follow(cluster, source, *options):
    azimuth_json(
        cluster, "replication", "start", source.url, "--password-file", "-", *options, stdin=PASSWORD
    )


@contextmanager
def caller(addresses, **options):
    """Yield a function that sends a command, given as text, to the first address that does not redirect it.
    It returns the reply in RESP2 without conversion, or the text of an error."""
    with ExitStack() as stack:
        options = {"protocol": 2, "socket_timeout": DEADLINE_S, "retry": NO_RETRY, **options}
        clients = [stack.enter_context(redis.Redis(*address, **options)) for address in addresses]
        for client in clients:
            client.response_callbacks.clear()

        def call(text):
            for client in clients:
                try:
                    return client.execute_command(*text.split())
                except redis.exceptions.MovedError, redis.ConnectionError:
                    continue
                except REDIS_ERRORS as error:
                    return f"error: {error}"
            return "error: no node answers"

        yield call


def source_caller(source):
    return caller([("127.0.0.1", source.port)], password=PASSWORD)


def write(call, *commands):
    for command in commands:
        assert not isinstance(reply := call(command), str), (command, reply)


def fill(call):
    write(call, *DEFINITIONS, "BF.ADD filter member", "CF.ADD cuckoo member", "FT.SUGADD suggestions hello 1")
    write(call, "CMS.INITBYDIM sketch 100 3", "BF.RESERVE large 0.001 3000000", "BF.ADD large member")
    for number in range(DOCUMENTS):
        person = {"name": f"n{number}", "age": number, "city": ("rome", "oslo")[number % 2], "tags": []}
        write(call, f"JSON.SET person:{number} $ {json.dumps(person, separators=(',', ':'))}")
        write(call, f"HSET note:{number} text hello")


def read_all(call):
    """Return the replies to `READS`, and the names of the indexes. An error counts as an empty list, because
    a dictionary whose terms were all removed still exists."""
    replies = {command: [] if isinstance(reply := call(command), str) else reply for command in READS}
    return replies | {"indexes": sorted(call("FT._LIST"))}


def wait_until_equal(cluster, call_source):
    """Wait until `cluster` answers all reads as its source does."""
    expected = found = None

    def is_equal():
        nonlocal expected, found
        expected, found = read_all(call_source), read_all(call)
        return found == expected

    with caller(cluster.addresses) as call:
        try:
            wait_until(is_equal, "the cluster equals its source")
        finally:
            assert found == expected, replication_status(cluster)


@pytest.fixture(scope="module")
def shared():
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        cluster.store = temporary.directory / "store"
        cluster.up(
            shards=2, is_shared=True, replicas=1, modules=MODULES, archive_days=1, store=str(cluster.store)
        )
        yield cluster


@pytest.fixture
def cluster(shared):
    if replication_status(shared)["state"] in ("none", "promoted", "cancelled"):
        with shared.client() as client:
            client.flushall()
    else:
        azimuth_json(shared, "replication", "cancel", "--discard")
    return shared


@pytest.fixture
def source():
    loads = (
        "--loadmodule",
        modules.JSON,
        "--loadmodule",
        modules.SEARCH,
        "--loadmodule",
        modules.BLOOM,
        *BLOOM_ARGUMENTS,
        *(word for name, value in MODULE_SETTINGS.items() for word in (f"--{name}", value)),
    )
    with source_server(valkey_binary(), *loads, "--enable-debug-command", "yes", password=PASSWORD) as server:
        yield server


def test_indexes_and_module_data_follow_a_stock_server_through_failovers_and_flushes(cluster, source):
    with source_caller(source) as call_source, caller(cluster.addresses) as call:
        fill(call_source)
        follow(cluster, source, "--wait")
        wait_until_equal(cluster, call_source)
        assert call("FT.SEARCH notes greetings LIMIT 0 0") == [DOCUMENTS]
        for refused in ("FT.CREATE own SCHEMA a TAG", "FT.DROPINDEX notes DD", "FT.DICTADD words own"):
            assert "follows another server" in call(refused)
        assert "not copied" not in run_azimuth(cluster.launcher.directory, "replication", "status").stderr

        azimuth_json(cluster, "failover", "0001")
        assert key_slot(b"person:1") // 8192 != key_slot(b"person:2") // 8192
        write(call_source, *CHANGES, "JSON.MSET person:1 $.age 51 person:2 $.age 52")
        wait_until_equal(cluster, call_source)

        with source.connect(password=PASSWORD, db=3) as other_database:
            other_database.flushdb()
        wait_until_equal(cluster, call_source)
        write(call_source, "FLUSHALL")
        fill(call_source)
        wait_until_equal(cluster, call_source)

        # A second copy replaces the definitions too.
        with source.client.pipeline() as transaction:
            transaction.client_kill_filter(_type="replica").execute_command("DEBUG", "CHANGE-REPL-ID")
            transaction.execute_command("FT.DROPINDEX", "notes").execute()
        wait_until_equal(cluster, call_source)
        assert azimuth_json(cluster, "replication", "promote")["verified"]
        assert {
            it["copies"] for shard in replication_status(cluster)["shards"] for it in shard["sources"]
        } == {2}

        source.client.config_set("min-replicas-to-write", 0)
        for each in (call, call_source):
            write(each, "FT.ALTER people SCHEMA ADD $.city AS city TAG", "JSON.SET person:5 $.age 150")
        assert read_all(call) == read_all(call_source)
    azimuth_json(cluster, "check")


@pytest.mark.parametrize(
    ("command", "is_in_copy", "reason"),
    [
        ("FT.CREATE brief TEMPORARY 999 SCHEMA a TAG", True, "'brief' is TEMPORARY"),
        ("FT.CREATE brief TEMPORARY 999 SCHEMA a TAG", False, "TEMPORARY is refused"),
        ("TOPK.RESERVE top 3", False, "decays at random"),
    ],
)
def test_migration_stops_at_what_would_make_replicas_differ(cluster, source, command, is_in_copy, reason):
    source.call(*DEFINITIONS[0].split())
    if not is_in_copy:
        follow(cluster, source, "--wait")
    source.call(*command.split())
    if is_in_copy:
        run_azimuth(
            cluster.launcher.directory,
            "replication",
            "start",
            source.url,
            "--password-file",
            "-",
            stdin=PASSWORD,
        )
    wait_until(lambda: replication_status(cluster)["state"] == "stopped", "the migration stops")
    assert reason in replication_status(cluster)["reason"]
    azimuth_json(cluster, "replication", "cancel", "--discard")
    with caller(cluster.addresses) as call:
        assert call("FT._LIST") == []


def test_flush_of_one_source_shard_drops_the_indexes_of_a_shard_that_has_several_sources(make_cluster):
    loads = ("--cluster-enabled", "yes", "--loadmodule", modules.SEARCH)
    with source_server(valkey_binary(), *loads) as first, source_server(valkey_binary(), *loads) as second:
        form_cluster([first, second])
        target = make_cluster(replicas=1, modules=(modules.SEARCH,))
        azimuth_json(target, "replication", "start", first.url, "--wait")
        second.call("HSET", "{a}", "text", "hello")
        with caller([("127.0.0.1", first.port)]) as call_source, caller(target.addresses) as call:
            for name in ("old", "new"):
                write(
                    call_source, "FLUSHALL", f"FT.CREATE {{b}}{name} SCHEMA text TEXT", "HSET {b} text hello"
                )
                wait_until(
                    lambda it=name: call(f"FT.SEARCH {{b}}{it} hello LIMIT 0 0") == [2], "both are found"
                )
            assert call("FT._LIST") == [b"{b}new"]


def test_warning_about_indexes_that_were_not_copied_survives_a_failover(make_cluster, source):
    source.call(*DEFINITIONS[1].split())
    target = make_cluster(replicas=1, modules=(modules.JSON,))
    follow(target, source, "--wait")
    azimuth_json(target, "failover", "0001")
    done = run_azimuth(target.launcher.directory, "replication", "promote")
    assert done.returncode == 0
    assert "not copied: the search indexes" in done.stderr


def test_following_cluster_is_restored_to_a_time_and_leaks_no_password(cluster, source, short_path):
    stream, directory = b"", cluster.launcher.directory
    with (
        source_caller(source) as call_source,
        socket.create_connection(cluster.address(cluster.primary())) as link,
    ):
        link.settimeout(DEADLINE_S)
        link.sendall(b"PSYNC ? -1\r\n")
        fill(call_source)
        follow(cluster, source, "--wait")
        write(call_source, *CHANGES)
        wait_until_equal(cluster, call_source)
        expected, then = read_all(call_source), pass_a_second()
        write(call_source, "FLUSHALL", "FT.CREATE the-last-write SCHEMA a TAG")
        while b"the-last-write" not in stream:
            stream += (data := link.recv(1 << 20))
            assert data
    azimuth_json(cluster, "snapshot", "create", "while-following")
    assert run_azimuth(directory, "down").returncode == 0
    try:
        azimuth_json(cluster, "snapshot", "salvage", "rescued")
        files = [path for root in (cluster.store, directory / "snapshots") for path in root.rglob("*")]
        assert all(
            any(name in str(path) for path in files) for name in ("archive.", "while-following", "rescued")
        )
        for content in (stream, *(path.read_bytes() for path in files if path.is_file())):
            assert PASSWORD.encode() not in content
            assert PASSWORD.encode().hex().encode() not in content

        without_arguments = [word for path in modules.ALL for word in ("--module", path)]
        restore = ("snapshot", "restore", "--store", str(cluster.store), "--to-time", then)
        assert "same arguments" in run_azimuth(short_path / "new", *restore, *without_arguments).stderr
        options = (
            "--shards",
            "3",
            "--replicas",
            "1",
            *(word for one in MODULES for word in ("--module", one)),
        )
        with (
            restored(short_path / "new", cluster.store, then, *options) as new,
            caller(new.addresses) as call,
        ):
            assert read_all(call) == expected
            assert replication_status(new)["state"] == "none"
            write(call, "JSON.SET person:1 $.age 1")
    finally:
        cluster.again()


def test_standby_of_an_archiving_cluster_gets_its_indexes_and_sees_it_as_quiet(cluster, make_cluster):
    standby = make_cluster(shards=3, replicas=1, modules=MODULES)
    with caller(cluster.addresses) as call_source, caller(standby.addresses) as call:
        fill(call_source)
        write(call_source, "FT.CREATE sounds PREFIX 1 note: SCHEMA text TEXT PHONETIC dm:en")
        azimuth_json(standby, "replication", "start", "redis://{}:{}".format(*cluster.addresses[0]), "--wait")
        wait_until_equal(standby, call_source)
        assert call("FT.SEARCH sounds hallo LIMIT 0 0") == [DOCUMENTS]  # FT.INFO does not show PHONETIC
        write(call_source, *CHANGES)
        wait_until_equal(standby, call_source)
        with cluster.client() as client:
            client.flushall()
        fill(call_source)
        try:
            assert azimuth_json(standby, "replication", "promote")["verified"]
        finally:  # later tests write to the shared source
            azimuth_json(cluster, "parameters", "set", "min-replicas-to-write", "0")
        assert read_all(call) == read_all(call_source)


def test_time_marks_continue_with_full_memory_and_disturb_no_maintenance(cluster):
    def restorable_until():
        (archive,) = azimuth_json(cluster, "snapshot", "list")["archives"]
        return archive["to"]

    azimuth_json(cluster, "check")
    azimuth_json(cluster, "snapshot", "create", "idle")
    azimuth_json(cluster, "upgrade", "--all")
    with caller(cluster.addresses) as call:
        azimuth_json(cluster, "parameters", "set", "maxmemory", "1")
        try:
            wait_until(lambda: "maxmemory" in str(call("SET key value")), "writes are refused")
            then = pass_a_second()
            wait_until(lambda: restorable_until() >= then, "the archive has a later mark")
        finally:
            azimuth_json(cluster, "parameters", "set", "maxmemory", "auto")
