"""`azimuth changes --to-stream` on real nodes, and the example that copies the stream to PostgreSQL."""

import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis
from prometheus_client.parser import text_string_to_metric_families

from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.security.pem import redis_py_options
from tests.support.programs import AZIMUTH, azimuth, refusal
from tests.support.selection import needs_tool
from tests.support.waiting import DEADLINE_S, wait_until, written_text

pytestmark = pytest.mark.e2e
STREAM = "azimuth:changes:{orders}"
ORDERS = ("changes", "--keys", "order:*", "--to-stream", "orders")
EXAMPLE = Path(__file__).parents[2] / "examples" / "postgres" / "app.py"


class Programs:
    """Background processes, whose output goes to files."""

    def __init__(self, directory, stack):
        self._paths = (directory / f"output-{number}" for number in itertools.count())
        self._stack = stack

    def start(self, *argv, **options):
        with (path := next(self._paths)).open("w") as file:
            process = self._stack.enter_context(subprocess.Popen(argv, stdout=file, stderr=file, **options))
        self._stack.callback(process.kill)
        process.output = lambda: written_text(path)
        return process

    def reader(self, cluster, *options):
        process = self.start(*AZIMUTH, *ORDERS, "--dir", cluster.launcher.directory, *options)
        wait_until(lambda: STREAM in process.output() or process.poll() is not None, "the reader has begun")
        assert process.poll() is None, process.output()
        return process


@pytest.fixture
def programs(tmp_path):
    with ExitStack() as stack:
        yield Programs(tmp_path, stack)


def changes_in(client):
    """Return the stream's changes, after checking that their ids are consecutive."""
    entries = client.xrange(STREAM)
    assert [int(name.split(b"-")[1]) for name, _ in entries] == list(range(1, len(entries) + 1))
    return [json.loads(fields[b"change"]) for _, fields in entries]


def wait_for_change(cluster, client, key):
    def has_arrived():
        entries = cluster.try_until_acked(client, "XREVRANGE", STREAM, "+", "-", "COUNT", "100")
        return any(json.loads(fields[b"change"]).get("keys") == [key] for _, fields in entries)

    cluster.try_until_acked(client, "SET", key, "1")
    wait_until(has_arrived, f"{key} is in the stream")


def get(reader, path):
    with closing(HTTPConnection(urlsplit(reader.output().split()[0]).netloc, timeout=DEADLINE_S)) as http:
        http.request("GET", path)
        response = http.getresponse()
        return response.status, response.read().decode()


def metric(reader, name):
    samples = (
        it for family in text_string_to_metric_families(get(reader, "/metrics")[1]) for it in family.samples
    )
    (sample,) = [it for it in samples if it.name == f"azimuth_changes_{name}"]
    assert sample.labels["stream"] == "orders"
    return sample.value


@pytest.mark.feature("use/changes")
def test_two_readers_append_once_through_kills_a_lost_zone_and_a_move_of_the_stream(make_cluster, programs):
    cluster, numbers, slot = make_cluster(shards=2), itertools.count(), key_slot(STREAM.encode())
    home, other = "0001", "0002"
    assert slot < 7_000
    readers = [programs.reader(cluster) for _ in range(2)]

    def kill_readers():
        for at, reader in enumerate(readers):
            assert reader.poll() is None, reader.output()
            reader.kill()
            readers[at] = programs.reader(cluster)

    def lose_zone():
        primary = cluster.primary(home)
        cluster.kill_az(cluster.az_of(primary))
        cluster.primary(home, but=primary)
        cluster.start_az(cluster.az_of(primary))
        cluster.launcher.wait_serving()

    def move_stream():
        azimuth(cluster, "slots", "move", f"0-{slot + 1_000}", "--to", other)

    with cluster.client(decode_responses=False) as client, ThreadPoolExecutor() as pool:
        for fault in (kill_readers, lose_zone, move_stream):
            running = pool.submit(fault)
            while not wait([running], 0.01).done:
                number = next(numbers)
                cluster.try_until_acked(client, "RPUSH", f"order:{number % 40}", str(number))
                cluster.try_until_acked(client, "SET", f"cart:{number % 40}", "1")
            running.result()
        for last in ("order:{a}", "order:{b}"):  # one for each shard
            wait_for_change(cluster, client, last)
        lists = defaultdict(list)
        for change in changes_in(client)[:-2]:
            lists[change["keys"][0]].append(change["args"][1].encode())
        assert lists == {f"order:{at}": client.lrange(f"order:{at}", 0, -1) for at in range(40)}
    assert [reader.poll() for reader in readers] == [None, None]


def test_plain_cluster_with_tls_a_user_a_group_and_large_writes(make_cluster, programs, tmp_path):
    cluster = make_cluster(plain=True, tls=True)
    (password := tmp_path / "password").write_text("a password of some length")
    rights = {
        "admin": "~* &* +@all",
        "replica": "%R~* &* +psync",
        "feed": "%R~* &* +psync ~azimuth:changes:* +@stream +@transaction +get +set +exists +memory|usage",
    }
    for user, access in rights.items():
        azimuth(cluster, "user", "create", user, "--access", access, "--password-file", password)
    assert "NOPERM" in refusal(cluster, *ORDERS, "--user", "replica", "--password-file", password)
    login = ("--user", "feed", "--password-file", password)
    reader = programs.reader(cluster, *login, "--max-length", "50000", "--metrics-port", "0")
    tls = redis_py_options(cluster.launcher.config.tls_in(cluster.launcher.directory) / "ca.crt")
    with redis.Redis(*cluster.addresses[0], username="admin", password=password.read_text(), **tls) as client:
        client.xgroup_create(STREAM, "group", "0", mkstream=True)
        client.set("order:large", b"v" * 2_000_000)
        # More commands and more bytes than one transaction may have.
        client.eval("for n = 1, 70000 do redis.call('SET', KEYS[1], n) end", 1, "order:7")
        wait_until(lambda: metric(reader, "stream_full") == 1, "the group holds up the feed")
        assert client.xlen(STREAM) <= 50_000
        assert (get(reader, "/ready")[0], metric(reader, "standby")) == (200, 0)
        assert "waiting until the group group acknowledges" in reader.output()
        found = []
        while len(found) < 70_001:
            ((_, entries),) = client.xreadgroup("group", "me", {STREAM: ">"}, 5_000, int(DEADLINE_S * 1000))
            found += [json.loads(fields[b"change"]) for _, fields in entries]
            client.xack(STREAM, "group", *(name for name, _ in entries))
    assert (found[0]["keys"], found[0]["args_bytes"]) == (["order:large"], 2_000_011)
    assert [(it["args"][1], it["last"]) for it in found[1:]] == [
        (str(n), n == 70_000) for n in range(1, 70_001)
    ]
    wait_until(lambda: metric(reader, "appended_total") == 70_001, "the metrics count every entry")
    assert metric(reader, "lag_seconds") >= 0


def test_until_continues_a_stream_and_a_flush_or_another_filter_is_an_error(cluster, programs):
    with cluster.client(decode_responses=False) as client:
        azimuth(cluster, *ORDERS, "--until", "now")
        client.set("order:1", "a")
        azimuth(cluster, *ORDERS, "--until", "now")
        client.set("order:1", "b")
        reader = programs.reader(cluster, "--from", "now")
        assert "--from is not used" in reader.output()
        wait_for_change(cluster, client, "order:last")
        assert [change["args"][1] for change in changes_in(client)] == ["a", "b", "1"]
        assert "has the changes of --keys 'order:*'" in refusal(cluster, *ORDERS, "--key", "cart:1")
        client.flushall()
        assert reader.wait(DEADLINE_S) == 1
        assert "begin again with --from" in reader.output()
        assert "begin again with --from" in refusal(cluster, *ORDERS)
        programs.reader(cluster, "--from", "now")
        wait_for_change(cluster, client, "order:2")
        assert len(changes_in(client)) == 1


@pytest.mark.feature("use/changes")
def test_flush_while_no_reader_runs_is_an_error_at_the_next_start(cluster):
    words = ("changes", "--until", "now", "--to-stream")
    azimuth(cluster, *words, "flushed")
    with cluster.client() as client:
        client.flushall()
    assert "begin again with --from" in refusal(cluster, *words, "flushed")
    azimuth(cluster, *words, "another")


@pytest.fixture
def postgres(programs):
    """Yield the address of a new PostgreSQL server, which listens only on a Unix socket."""
    psycopg = pytest.importorskip("psycopg", reason=needs_tool("psycopg"))
    servers = [*Path("/usr/lib/postgresql").glob("*/bin/postgres"), *filter(None, [shutil.which("postgres")])]
    if not servers:
        pytest.skip("needs Debian's postgresql")
    server, user = Path(servers[0]).resolve(), "nobody" if os.getuid() == 0 else None  # it refuses root
    with tempfile.TemporaryDirectory(prefix="azimuth-test-", dir="/tmp") as directory:
        if user:
            shutil.chown(directory, user)
        initialize = [server.with_name("initdb"), "-D", directory, "-U", "test", "-E", "UTF8", "--no-sync"]
        subprocess.run(
            [*initialize, "--no-locale"], user=user, cwd=directory, check=True, capture_output=True
        )
        options = ["-D", directory, "-k", directory, "-h", "", "-F"]
        process = programs.start(server, *options, user=user, cwd=directory)
        try:
            wait_until(lambda: "ready to accept connections" in process.output(), "PostgreSQL has started")
            address = f"host={directory} user=test dbname=postgres"
            with psycopg.connect(address, autocommit=True) as connection:
                yield address, connection
        finally:
            process.send_signal(signal.SIGQUIT)  # this also ends its children
            process.wait(DEADLINE_S)


@pytest.mark.feature("use/changes")
def test_example_keeps_a_table_exact_through_a_kill_a_failover_and_a_scale_out(
    make_cluster, postgres, programs
):
    cluster, rng, (address, connection) = make_cluster(shards=1), random.Random(1), postgres

    def write():
        key = f"order:{{{rng.randrange(100)}}}"
        commands = (
            ("HSET", key, "state", str(rng.random())),
            ("HINCRBY", key, "pieces", "1"),
            ("HDEL", key, "state"),
            ("DEL", key),
            ("PEXPIRE", key, "50"),
            ("COPY", key, f"{key}:copy", "REPLACE"),
            ("HSET", f"order:{rng.random()}", "state", "new"),  # no later write would repair its row
        )
        cluster.try_until_acked(client, *rng.choice(commands))

    def is_exact(**more):
        keys = client.keys("order:*", target_nodes="primaries")
        orders = {key: client.hgetall(key) for key in keys}
        return dict(connection.execute("SELECT key, fields FROM orders").fetchall()) == orders | more

    def start_consumer():
        variables = {"DATABASE_URL": address, "REDIS_URL": "redis://{}:{}".format(*router.address)}
        return programs.start(sys.executable, EXAMPLE, env=os.environ | variables)

    def follows():
        tables = connection.execute("SELECT to_regclass('feed_positions')").fetchone()
        return (
            tables[0] and connection.execute("SELECT 1 FROM feed_positions WHERE entry_id > '1'").fetchone()
        )

    with (
        cluster.client(decode_responses=True) as client,
        closing(TemporaryRouter(cluster.launcher)) as router,
        ThreadPoolExecutor() as pool,
    ):
        client.hset("order:before the feed", "state", "old")
        programs.reader(cluster)
        consumer = start_consumer()
        wait_until(lambda: write() or follows(), "the consumer follows the stream")
        # Only a copy of all orders would delete this row, and such a copy would hide a missed change.
        connection.execute("INSERT INTO orders VALUES ('witness', '{}')")
        for words in (("failover", "0001"), ("shard", "add"), ("slots", "rebalance")):
            running = pool.submit(azimuth, cluster, *words)
            turn = 0
            while (turn := turn + 1) < 300 or not wait([running], 0.01).done:
                write()
                if turn == 100:
                    assert consumer.poll() is None, consumer.output()
                    consumer.kill()
                    consumer = start_consumer()
            running.result()
        client.nodes_manager.initialize()
        wait_until(lambda: is_exact(witness={}), "the table equals the orders")
        home = client.get_node_from_key(STREAM)
        (other,) = [node for node in client.get_primaries() if node.name != home.name]
        assert client.dbsize(target_nodes=other) > 20
        client.flushall(target_nodes=other)
        wait_until(is_exact, "the table follows a shard's flush")
