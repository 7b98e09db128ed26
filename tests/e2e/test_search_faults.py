"""Search on real nodes while zones and shards fail, slots move, and data are restored."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from azimuth.cluster.control.local.up import DEFAULT_AZS
from azimuth.cluster.live.harness.temporary import TemporaryClusters, free_base_port
from azimuth.cluster.search.queries.definition_store import command_to_read, read_definitions
from azimuth.cluster.search.queries.document_deletion import DELETED_AT_ONCE
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.search.queries.slot_filter import KEY_BYTES_MAX
from tests.e2e.raw import Connection, InDoubtError, NotSentError, code
from tests.e2e.sabotage import engine_client
from tests.search.engines import as_words, search_engine
from tests.search.random_queries import pack
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, needs_modules]
MODULES = (JSON, SEARCH)
RETRYABLE = ("TRYAGAIN", "CLUSTERDOWN", "LOADING")
DEFINITIONS = (
    "FT.CREATE idx PREFIX 1 doc: SCHEMA n NUMERIC SORTABLE "
    "v VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2",
    "FT.ALTER idx SCHEMA ADD name TEXT",
    "FT.SYNUPDATE idx g person human",
    "FT.ALIASADD alias idx",
    "FT.DICTADD words humans",
)


def ask(cluster, *args, node=None):
    """Send one command to a node, by default the first shard's primary. An error is returned."""
    with closing(Connection(cluster.address(node or cluster.primary()))) as connection:
        return connection.call(*as_words(args))


def document(number):
    return "HSET", f"doc:{number}", "n", number, "v", pack([number, 0, 0]), "name", "person"


def define(cluster, definitions=DEFINITIONS):
    for command in definitions:
        assert ask(cluster, command) in (b"OK", 1)


def fill(cluster, count, definitions=DEFINITIONS):
    define(cluster, definitions)
    with cluster.client() as client, client.pipeline() as pipeline:
        for number in range(count):
            pipeline.execute_command(*document(number))
        pipeline.execute()


def assert_restored(cluster, count):
    """Assert that every shard has all of `DEFINITIONS`, and that `count` documents are found."""
    assert ask(cluster, "FT.SEARCH alias @name:human LIMIT 0 0") == [count]
    assert ask(cluster, "FT.SPELLCHECK idx humanz TERMS INCLUDE words") == [
        [b"TERM", b"humanz", [[b"0", b"humans"]]]
    ]


def definitions_at(cluster, node):
    with engine_client(cluster, node) as engine:
        return read_definitions(engine.execute_command(*command_to_read()))


@contextmanager
def in_background(*works):
    """Call each of `works` repeatedly in a thread of its own. An exception in one fails the test."""
    over, failures = threading.Event(), []

    def repeat(work):
        try:
            while not over.wait(0.002):
                work()
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=repeat, args=(work,)) for work in works]
    for thread in threads:
        thread.start()
    try:
        yield failures
    finally:
        over.set()
        for thread in threads:
            thread.join()
    if failures:
        raise failures[0]


@pytest.mark.parametrize("options", [{"shards": 3}, {"plain": True}], ids=["three shards", "plain"])
def test_every_search_finds_every_acknowledged_write_while_a_zone_is_lost(make_cluster, options):
    cluster = make_cluster(modules=MODULES, **options)
    define(cluster)
    writer, sent, acknowledged, searched = cluster.raw_client(), [], [], []

    def write():
        sent.append(len(sent))
        with suppress(InDoubtError, NotSentError):
            if writer.call(f"doc:{sent[-1]}", *document(sent[-1])) == 3:
                acknowledged.append(sent[-1])

    def search():
        expected, address = set(acknowledged), cluster.addresses[len(sent) % len(cluster.addresses)]
        with suppress(InDoubtError, NotSentError), closing(Connection(address)) as connection:
            reply = connection.call(*as_words(["FT.SEARCH alias human NOCONTENT SORTBY n LIMIT 0 100000"]))
            if code(reply) not in RETRYABLE and "lost its engine" not in str(reply):
                found = [int(key.removeprefix(b"doc:")) for key in reply[1:]]
                assert reply[0] == len(found) and found == sorted(set(found)) and expected <= set(found)
                assert not searched or searched[-1] <= set(found), "a search has shown a write that was lost"
                searched.append(set(found))

    def make_progress():
        writes, searches = len(acknowledged) + 60, len(searched) + 20
        wait_until(lambda: failures or (len(acknowledged) > writes and len(searched) > searches), "progress")

    with closing(writer), in_background(write, search) as failures:
        make_progress()
        zone = cluster.az_of(cluster.primary())
        cluster.kill_az(zone)
        make_progress()
        cluster.start_az(zone)
        cluster.wait_caught_up()
        make_progress()
    with cluster.client() if "shards" in options else cluster.node_client(cluster.primary()) as client:
        assert all(client.exists(f"doc:{number}") for number in acknowledged)


def test_search_shows_no_write_that_is_not_committed(make_cluster):
    cluster = make_cluster(shards=2, modules=MODULES)
    define(cluster)
    primary = cluster.primary("0002")
    followers = [node.id for node in cluster.launcher.topology.shard("0002").nodes if node.id != primary]
    with closing(Connection(cluster.address(primary))) as writer, closing(cluster.raw_client()) as reader:
        asked = Connection(cluster.address(cluster.primary()))
        cluster.launcher.pause(followers)
        writer.send("HSET", "doc:{a}", "n", 1)  # the second shard executes it, and cannot commit it
        with closing(asked):
            while (reply := asked.call(*as_words(["FT.SEARCH idx * NOCONTENT"]))) == [0]:
                pass
        assert code(reply) in RETRYABLE and "Shard 0002" in str(reply)
        cluster.launcher.resume(followers)
        wait_until(lambda: reader.call("doc:{a}", "EXISTS", "doc:{a}") in (0, 1), "the shard serves again")
        assert ask(cluster, "FT.SEARCH idx * LIMIT 0 0") == [reader.call("doc:{a}", "EXISTS", "doc:{a}")]


def test_query_that_ran_when_an_engine_failed_is_not_repeated(make_cluster):
    cluster = make_cluster(shards=2, replicas=1, modules=MODULES)
    fill(cluster, 3000)
    primary = cluster.primary("0002")
    engine = psutil.Process(cluster.engine_pid(primary))
    before_s = sum(engine.cpu_times()[:2])
    with closing(Connection(cluster.address(cluster.primary()))) as connection:
        slow = ["APPLY", "timefmt(@n)", "AS", "t"] * 1000
        connection.send("FT.AGGREGATE", "idx", "*", "TIMEOUT", 0, *slow)
        wait_until(lambda: sum(engine.cpu_times()[:2]) > before_s + 0.1, "the engine executes the query")
        engine.kill()
        assert str(connection.read()).startswith("ERR Shard 0002 lost its engine during this query")


def test_documents_whose_expiry_was_renewed_are_found_after_a_restart(make_cluster):
    """The log is replayed after the documents' first expiry time has passed."""
    cluster, keys = make_cluster(plain=True, modules=MODULES), [f"doc:{number}" for number in range(300)]
    with cluster.node_client(cluster.primary()) as client, client.pipeline() as transaction:
        for number, key in enumerate(keys):
            transaction.execute_command(*document(number)).pexpire(key, 5000)
        transaction.set("clock", 1, px=5000).execute()
        with client.pipeline(transaction=False) as later:
            define(cluster)
            for key in keys:
                later.set("padding", bytes(100_000)).persist(key)
            kept = sum(later.execute()[1::2])
        wait_until(lambda: not client.exists("clock"), "the first expiry time has passed")
    cluster.launcher.kill(cluster.launcher.node_ids())
    cluster.again()
    assert kept and ask(cluster, "FT.SEARCH alias @name:human LIMIT 0 0") == [kept]
    assert sorted(as_map(ask(cluster, "FT.SYNDUMP idx"))) == [b"human", b"person"]
    assert len({definitions_at(cluster, node).encode() for node in cluster.launcher.node_ids()}) == 1
    azimuth(cluster, "check")


def test_moving_slots_cause_neither_duplicates_nor_gaps(make_cluster):
    count, cluster = 6000, make_cluster(shards=2, replicas=1, modules=MODULES)
    fill(cluster, count)
    knn = ["FT.SEARCH", "alias", "*=>[KNN 300 @v $b]", "NOCONTENT", "SORTBY", "n", "LIMIT", 0, 300]
    expected = [
        (as_words(["FT.SEARCH alias human LIMIT 0 0"]), [count]),
        ([*knn, "PARAMS", 2, "b", pack([0] * 3), "DIALECT", 2], [300, *(b"doc:%d" % n for n in range(300))]),
        (
            as_words(["FT.AGGREGATE idx * GROUPBY 0 REDUCE SUM 1 @n AS s"]),
            [1, [b"s", b"%d" % sum(range(count))]],
        ),
    ]
    answered = []

    def search():
        for command, reply in expected:
            assert connection.call(*command) == reply
            answered.append(command)

    with closing(Connection(cluster.address(cluster.primary()))) as connection, in_background(search):
        azimuth(cluster, "shard", "add")
        before = len(answered)
        azimuth(cluster, "slots", "rebalance")
        azimuth(cluster, "slots", "move", "0-2999", "--to", "0002")
        assert len(answered) > before + 10
    assert_restored(cluster, count)
    assert count > 2 * DELETED_AT_ONCE and ask(cluster, "FT.DROPINDEX alias DD") == b"OK"
    with cluster.client() as client:
        assert not any(client.exists(f"doc:{number}") for number in range(0, count, 7))


@pytest.mark.feature("use/search")
def test_postponed_query_is_exact_and_continues_when_its_node_changes_role(make_cluster):
    cluster, key_bytes = make_cluster(shards=2, replicas=1, modules=(SEARCH,)), 30_000
    fill(cluster, 2000, ["FT.CREATE idx SCHEMA n NUMERIC"])
    long_keys = KEY_BYTES_MAX // key_bytes + 1  # the first shard cannot list them in order to filter a query
    with cluster.client() as client, client.pipeline() as pipeline:
        for number in range(long_keys):
            pipeline.hset("{b}" + str(number).zfill(key_bytes), "n", -1)
        pipeline.execute()
    broad, expected = as_words(["FT.SEARCH idx * LIMIT 0 0 TIMEOUT 20000"]), [2000 + long_keys]
    move = ("slots", "move", "9000-16383", "--to", "0001")
    nodes = [node.id for node in cluster.launcher.topology.shard("0001").nodes if not node.journal_only]

    def ask_in_transaction(node):
        with closing(Connection(cluster.address(node))) as connection:
            return [connection.call(*words) for words in (["MULTI"], broad, broad, ["EXEC"])][-1]

    with ThreadPoolExecutor(4) as pool, engine_client(cluster, cluster.primary()) as engine:
        own_keys = engine.dbsize()
        pool.submit(run_azimuth, cluster, *move, "--max-rate", "1kb")
        try:
            wait_until(lambda: engine.dbsize() > own_keys, "the first keys arrive")
            queries = [pool.submit(ask, cluster, *broad, node=node) for node in nodes]
            queries.append(pool.submit(ask_in_transaction, cluster.primary()))
            assert ask(cluster, "FT.SEARCH", "idx", "@n:[0 inf]", "LIMIT", 0, 0) == [2000]
            run_azimuth(cluster, "status")  # takes longer than a query that is filtered
            assert not any(query.done() for query in queries)
            azimuth(cluster, "failover", "0001")
        finally:
            azimuth(cluster, "slots", "cancel")
        assert [query.result() for query in queries] == [expected, expected, [expected] * 2]
    answers = []
    with in_background(lambda: answers.append(ask(cluster, *broad))):
        azimuth(cluster, *move)
    assert answers and all(answer == expected for answer in answers)


def test_shard_that_was_down_is_an_error_and_catches_up(make_cluster):
    cluster = make_cluster(shards=2, replicas=1, modules=MODULES)
    fill(cluster, 50, ["FT.CREATE idx SCHEMA other TAG", "FT.CREATE old SCHEMA n NUMERIC"])
    second = [node.id for node in cluster.launcher.topology.shard("0002").nodes]
    cluster.launcher.kill(second)
    for command in ("FT.SEARCH old *", "FT.DROPINDEX old DD"):
        assert str(ask(cluster, command)).startswith("CLUSTERDOWN Shard 0002 does not answer")
    assert "shard 0002: it does not answer" in str(ask(cluster, "FT.DROPINDEX idx"))
    waiting = [Connection(cluster.address(cluster.primary())) for _ in DEFINITIONS]
    for connection, command in zip(waiting, DEFINITIONS, strict=True):
        connection.send(*as_words([command]))
        wait_until(lambda: b"idx" in ask(cluster, "FT._LIST"), "the first shard has the index")
    cluster.launcher.start(second)
    for connection in waiting:
        with closing(connection):
            assert (reply := connection.read()) in (b"OK", 1) or code(reply) == "INDOUBT"
    assert_restored(cluster, 50)
    before = definitions_at(cluster, cluster.primary())
    assert before.aliases and before.dictionaries and before.indexes[b"idx"].stamp
    cluster.launcher.kill(cluster.launcher.node_ids())
    cluster.again()
    assert_restored(cluster, 50)
    for node in cluster.launcher.topology.nodes:
        wait_until(lambda node=node: node.journal_only or definitions_at(cluster, node.id) == before, node.id)
    assert ask(cluster, "FT.SEARCH old * LIMIT 0 0") == [50]


def test_definitions_survive_snapshots_restores_and_imports(make_cluster, tmp_path):
    cluster, store = make_cluster(shards=2, replicas=1, modules=MODULES), ("--store", str(tmp_path / "store"))
    fill(cluster, 200)
    library = "#!lua name=l\nserver.register_function('f', function() return 1 end)"
    assert ask(cluster, "FUNCTION", "LOAD", library) == b"l"
    azimuth(cluster, "snapshot", "create", "all", *store)
    azimuth(cluster, "snapshot", "export", "all", *store, "--to", str(tmp_path / "files"))
    assert b"redis.register_function" in (tmp_path / "files" / "all-0001.rdb").read_bytes()
    cluster.close()

    target = make_cluster(shards=3, replicas=1, modules=MODULES)
    for restore in (("restore", "all", *store), ("import", str(tmp_path / "files"))):
        for options in ((), ("--no-pause",)):
            azimuth(target, "snapshot", *restore, *options)
            assert_restored(target, 200)
            target.renew()

    assert (
        ask(target, "FT.CREATE idx SCHEMA other TAG")
        == ask(target, "FT.CREATE mine SCHEMA n NUMERIC")
        == b"OK"
    )
    refused = run_azimuth(target.launcher.directory, "snapshot", "restore", "all", *store)
    assert refused.returncode and "has an index 'idx' with other prefixes or fields" in refused.stderr
    ask(target, "FT.DROPINDEX idx")
    azimuth(target, "snapshot", "restore", "all", *store)
    assert_restored(target, 200)
    assert ask(target, "FT.SEARCH mine * LIMIT 0 0") == [200]


def test_indexes_of_another_server_are_imported_and_reach_a_new_shard(tmp_path):
    with search_engine() as source:
        for command in (*(command.split() for command in DEFINITIONS), *map(document, range(100))):
            source.must(*command)
        saved = Path(as_map(source.must("CONFIG GET dir"))[b"dir"].decode(), "dump.rdb")
        for name in ("dump", "temporary"):
            source.must("SAVE")
            (tmp_path / f"{name}.rdb").write_bytes(saved.read_bytes())
            source.call("FT.CREATE brief TEMPORARY 999 SCHEMA a TAG")
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        options = ("--shards", "2", "--replicas", "1", "--module", JSON, "--module", SEARCH)
        port = str(free_base_port(3, 1, DEFAULT_AZS))  # with room for a third shard
        import_file = ("snapshot", "import", "--port", port, *options)
        refused = run_azimuth(cluster.launcher.directory, *import_file, str(tmp_path / "temporary.rdb"))
        assert refused.returncode and "'brief' is TEMPORARY" in refused.stderr
        azimuth(cluster, *import_file, str(tmp_path / "dump.rdb"))
        assert_restored(cluster, 100)
        azimuth(cluster, "shard", "add")
        azimuth(cluster, "slots", "move", "0-2999", "--to", "0003")
        assert_restored(cluster, 100)
