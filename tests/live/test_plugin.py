"""Tests of the pytest plugin as a user runs it: in a separate pytest process, against a real cluster.

No run may leave a process of its cluster behind. The inner tests record their cluster's directory, which
identifies its processes because it appears in their command lines.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from azimuth.cluster.live import plugin
from tests.live.inner_pytest import CONFTEST, DEADLINE_S, assert_nothing_left, directories, processes_of, run
from tests.support.modules import SEARCH, needs_modules
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

pytest_plugins = ["pytester"]

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "shop"
needs_a_cluster = [pytest.mark.e2e]


# -- without a cluster -------------------------------------------------------------------------------------


def test_without_the_option_tests_skip_with_one_clear_reason(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        "def test_a(azimuth_cluster): raise AssertionError\n"
        "def test_b(az_failure): raise AssertionError\n"
        "def test_c(): pass\n"
    )
    result = run(pytester, "-rs")
    result.assert_outcomes(passed=1, skipped=2)
    reasons = [line for line in result.outlines if line.startswith("SKIPPED")]
    assert reasons and all(line.endswith(plugin.SKIPPED) for line in reasons)
    assert "azimuth: " not in "\n".join(result.outlines)


def test_the_plugin_imports_nothing_but_pytest() -> None:
    code = (
        "import sys, argparse, pytest; before = set(sys.modules); import azimuth.cluster.live.plugin;"
        "print(*sorted(set(sys.modules) - before))"
    )
    found = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert set(found.stdout.split()) == {
        "azimuth",
        "azimuth.cluster",
        "azimuth.cluster.live",
        "azimuth.cluster.live.plugin",
    }


def test_a_wrong_number_of_shards_is_refused(pytester: pytest.Pytester) -> None:
    for shards in ("0", "101", "many", "²"):
        with pytest.raises(argparse.ArgumentTypeError, match=f"'{shards}' is not a valid number of shards"):
            plugin.shards_argument(shards)
    result = run(pytester, "--azimuth", "--azimuth-shards", "0")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*'0' is not a valid number of shards*"])


def test_a_cluster_that_does_not_start_fails_in_one_line(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytester.makepyfile("def test_a(azimuth_cluster): pass")
    monkeypatch.setenv("TMPDIR", str(pytester.mkdir("tmp")))
    pytester.makeconftest(
        "import azimuth.cluster.control.local.up as up\n"
        "from azimuth.cluster.errors import EngineError\n"
        "def refuse(path): raise EngineError('no engine here')\n"
        "up.find_engine = refuse\n"
    )
    result = run(pytester, "--azimuth")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*the cluster does not start: no engine here*"])
    assert list((pytester.path / "tmp").iterdir()) == []


def test_commands_that_the_nodes_send_themselves_are_no_evidence_of_use() -> None:
    from azimuth.cluster.live.fixture_exposure import counts_of

    own = ("exec", "multi", "function|list", "scan", "memory|usage", "debug", "client|no-touch", "info")
    info = {f"cmdstat_{name}": {"calls": 1} for name in own} | {"errorstat_ERR": {"count": 1}}
    assert counts_of(info) == (0, 0)
    assert counts_of({"cmdstat_commandlog|get": {"calls": 2}, "errorstat_NOAUTH": {"count": 9}}) == (0, 0)
    info |= {"cmdstat_get": {"calls": 2}, "cmdstat_cluster|slots": {"calls": 3}}
    assert counts_of(info | {"errorstat_CLUSTERDOWN": {"count": 1}}) == (2, 4)


# -- with a cluster ----------------------------------------------------------------------------------------


@pytest.fixture
def temporary() -> Iterator[Path]:
    """An empty temporary directory whose path is too long for Unix sockets. The test must leave it empty."""
    path = Path(tempfile.mkdtemp(prefix="x" * max(1, 50 - len(tempfile.gettempdir()))))
    try:
        yield path
        assert list(path.iterdir()) == []
    finally:
        shutil.rmtree(path, ignore_errors=True)


class TestWithACluster:
    pytestmark = needs_a_cluster

    def test_example_loses_no_order_when_a_zone_fails(self, pytester: pytest.Pytester) -> None:
        copy_example(pytester)
        result = run(pytester, "--azimuth", "--azimuth-shards", "1")
        result.assert_outcomes(passed=3)
        result.stdout.fnmatch_lines(["azimuth: a cluster of 1 shard over three AZs*"])
        assert_nothing_left(pytester.path)

    def test_example_detects_lost_and_duplicated_orders(self, pytester: pytest.Pytester) -> None:
        """The example's tests must fail for each of two injected bugs."""
        copy_example(pytester)
        shop = (pytester.path / "shop.py").read_text()
        twice = shop.replace("if transaction.hexists(orders, order):", "if False:")
        forgets = shop.replace("                if time.monotonic() > deadline:\n                    raise\n",
                               "                return\n")  # fmt: skip
        assert shop not in (twice, forgets)
        (pytester.path / "shop.py").write_text(twice)
        result = run(pytester, "--azimuth", "--azimuth-shards", "1", "-k", "takes_from_the_stock_once")
        result.assert_outcomes(failed=1, deselected=2)
        (pytester.path / "shop.py").write_text(forgets)
        result = run(pytester, "--azimuth", "--azimuth-shards", "1", "-k", "no_order_is_lost")
        result.assert_outcomes(failed=1, deselected=2)
        assert_nothing_left(pytester.path, clusters=2)

    @pytest.mark.story
    def test_fixtures_work_as_documented(self, pytester: pytest.Pytester) -> None:
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(FIXTURES)
        result = run(pytester, "--azimuth", "--azimuth-shards", "2")
        result.assert_outcomes(passed=5)
        assert_nothing_left(pytester.path)

    def test_zone_is_restarted_and_cleaned_up_after_a_failing_test(self, pytester: pytest.Pytester) -> None:
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(FAILS_IN_THE_MIDDLE)
        result = run(pytester, "--azimuth", "--azimuth-shards", "1")
        result.assert_outcomes(passed=2, failed=2)
        assert_nothing_left(pytester.path)

    def test_each_test_starts_alike_and_is_told_if_it_met_no_fault(self, pytester: pytest.Pytester) -> None:
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(IN_ANY_ORDER)
        result = run(pytester, "--azimuth", "--azimuth-shards", "2")
        result.assert_outcomes(passed=7)
        warnings = [line.partition("FaultNotVerified: ")[2] for line in result.outlines]
        assert [text.partition(";")[0] for text in warnings if text] == [
            "not verified: the failure of az-c: it hit no primary",
            "not verified: the failure of az-a: it hit the primary of shard 0001, but meanwhile the test "
            "used only shard 0002",
            "not verified: the failure of az-a: it hit the primary of shard 0001, but meanwhile the test "
            "read and wrote nothing",
        ]
        assert_nothing_left(pytester.path)

    @needs_modules
    @pytest.mark.parametrize(
        "option",
        [
            "--azimuth-shards=2",
            "--azimuth-plain",
        ],
    )
    def test_each_test_finds_only_the_data_of_its_fixtures(
        self, pytester: pytest.Pytester, option: str
    ) -> None:
        pytester.makepyfile(CHANGES_DATA)
        error = "error::azimuth.cluster.live.plugin.FaultNotVerified"
        result = run(pytester, "--azimuth", option, f"--azimuth-module={SEARCH}", "-W", error)
        result.assert_outcomes(passed=13, errors=1)
        result.stdout.fnmatch_lines(['E *FaultNotVerified: not verified: *; aim it with of="KEY"*'])

    def test_data_stays_on_request(self, pytester: pytest.Pytester) -> None:
        pytester.makepyfile(
            "def test_writes(azimuth_cluster): azimuth_cluster.client().set('a', 1)\n"
            "def test_reads(azimuth_cluster): assert azimuth_cluster.client().get('a') == '1'\n"
        )
        run(pytester, "--azimuth-plain", "--azimuth-keep-data").assert_outcomes(passed=2)

    def test_every_worker_of_xdist_has_a_cluster_of_its_own(self, pytester: pytest.Pytester) -> None:
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(
            "import pytest\n"
            "@pytest.mark.parametrize('n', range(4))\n"
            "def test_empty_and_alone(azimuth_cluster, n):\n"
            "    client = azimuth_cluster.client()\n"
            "    assert client.dbsize() == 0\n"
            "    client.set('key', n)\n"
            "    azimuth_cluster.flush()\n"
        )
        result = run(pytester, "--azimuth", "--azimuth-shards", "1", "-n", "2", "--dist", "each")
        result.assert_outcomes(passed=8)
        assert_nothing_left(pytester.path, clusters=2)

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda n: n.name)
    def test_run_ended_by_a_signal_leaves_nothing_behind(
        self, pytester: pytest.Pytester, temporary: Path, number: signal.Signals
    ) -> None:
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(ENDLESS)
        argv = [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "no:cacheprovider",
            "--azimuth",
            "--azimuth-shards",
            "1",
        ]
        process = subprocess.Popen(
            argv,
            cwd=pytester.path,
            env={**os.environ, "TMPDIR": str(temporary)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            wait_until(lambda: (pytester.path / "started").exists() or process.poll() is not None, "it works",
                       DEADLINE_S)  # fmt: skip
            assert len(processes_of(directories(pytester.path)[0])) >= 5, (
                "two nodes, their engines, the reaper"
            )
            os.kill(process.pid, number)
            process.communicate(timeout=DEADLINE_S)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
        assert_nothing_left(pytester.path)


def copy_example(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(CONFTEST)
    for name in ("shop.py", "test_shop.py"):
        (pytester.path / name).write_text((EXAMPLE / name).read_text())


FIXTURES = """
import pytest
import redis
from redis.cluster import RedisCluster

from azimuth.cluster.errors import ConfigError

def test_addresses_lead_to_the_cluster(azimuth_cluster):
    assert azimuth_cluster.azs == ["az-a", "az-b", "az-c"]
    assert azimuth_cluster.shards == ["0001", "0002"]
    assert len(azimuth_cluster.addresses) == len(azimuth_cluster.startup_nodes) == 6
    by_az = [azimuth_cluster.addresses_in(az) for az in azimuth_cluster.azs]
    assert sorted(sum(by_az, [])) == sorted(azimuth_cluster.addresses)
    for client in (RedisCluster.from_url(azimuth_cluster.url),
                   RedisCluster(startup_nodes=azimuth_cluster.startup_nodes),
                   azimuth_cluster.client(decode_responses=False)):
        assert client.set("key", "value") and client.get("key") == b"value"
        client.close()

def test_flush_empties_every_shard(azimuth_cluster):
    client = azimuth_cluster.client()
    azimuth_cluster.flush()
    for n in range(50):
        client.set(f"key:{n}", n)
    assert client.dbsize(target_nodes=RedisCluster.PRIMARIES) == 50
    azimuth_cluster.flush()
    assert client.dbsize(target_nodes=RedisCluster.PRIMARIES) == 0

def test_the_zone_of_a_key_is_where_its_primary_is(azimuth_cluster):
    client = azimuth_cluster.client()
    for key in ("a", "b", "c", b"\\xff"):
        spec = client.nodes_manager.get_node_from_slot(client.keyslot(key))
        assert (spec.host, spec.port) in azimuth_cluster.addresses_in(azimuth_cluster.az_of(key))
        shard = azimuth_cluster.shard_of(key)
        assert azimuth_cluster.primary(shard).startswith(shard)

def test_a_zone_is_away_and_comes_back(azimuth_cluster, az_failure):
    with az_failure("az-b") as az:
        assert az == "az-b"
        for host, port in azimuth_cluster.addresses_in("az-b"):
            with pytest.raises(redis.ConnectionError):
                redis.Redis(host=host, port=port, retry=None).ping()
        for key in ("a", "b", "c"):
            assert azimuth_cluster.az_of(key) != "az-b"
    for host, port in azimuth_cluster.addresses_in("az-b"):
        assert redis.Redis(host=host, port=port).ping()

def test_what_is_no_zone_is_refused(azimuth_cluster, az_failure):
    with pytest.raises(ConfigError, match="az-a, az-b, az-c"), az_failure("az-z"):
        pass
    with pytest.raises(ConfigError, match="0001, 0002"):
        azimuth_cluster.primary("0009")
    for wrong in ({}, {"az": "az-a", "of": "key"}):
        with pytest.raises(TypeError):
            az_failure(**wrong)
"""

FAILS_IN_THE_MIDDLE = """
import redis

def alive(cluster):
    return [az for az in cluster.azs if all(answers(*address) for address in cluster.addresses_in(az))]

def answers(host, port):
    try:
        return redis.Redis(host=host, port=port, retry=None).ping()
    except redis.ConnectionError:
        return False

def test_fails_inside(azimuth_cluster, az_failure):
    with az_failure("az-a"):
        assert alive(azimuth_cluster) == azimuth_cluster.azs

def test_is_there_again(azimuth_cluster):
    assert alive(azimuth_cluster) == azimuth_cluster.azs

def test_kills_by_hand_and_fails(azimuth_cluster, az_failure):
    azimuth_cluster.kill_az("az-c")
    assert False

def test_is_there_again_too(azimuth_cluster):
    assert alive(azimuth_cluster) == azimuth_cluster.azs
"""

IN_ANY_ORDER = """
import pytest
import redis

from azimuth.cluster.live.fixture_cluster import REDIS_ERRORS

@pytest.fixture(autouse=True)
def starts_alike(azimuth_cluster):
    assert azimuth_cluster.primaries == {"0001": "0001-001", "0002": "0002-001"}

def until_served(command, *arguments):
    while True:
        try:
            return command(*arguments)
        except REDIS_ERRORS:
            pass

def test_writes(azimuth_cluster, az_failure):
    db = azimuth_cluster.client()
    with az_failure(of="b"):
        until_served(db.set, "b", 1)

def test_reads_while_the_zone_is_silent(azimuth_cluster, az_failure):
    db, address = azimuth_cluster.client(), azimuth_cluster.addresses[0]
    with az_failure("az-a", silent=True):
        with pytest.raises(redis.TimeoutError):
            redis.Redis(*address, socket_timeout=0.3, retry=None).ping()
        until_served(db.get, "b")
    assert redis.Redis(*address).ping()

def test_leaves_a_zone_down(azimuth_cluster):
    azimuth_cluster.kill_az("az-b")

def test_zone_without_a_primary(azimuth_cluster, az_failure):
    with az_failure("az-c"):
        pass

def test_other_shard(azimuth_cluster, az_failure):
    db = azimuth_cluster.client()
    with az_failure("az-a"):
        db.set("a", 1)
        azimuth_cluster.primary("0001")

def test_idle(azimuth_cluster, az_failure):
    with az_failure("az-a"):
        azimuth_cluster.primary("0001")

def test_last(azimuth_cluster):
    pass
"""

CHANGES_DATA = """
from hashlib import sha1

import pytest
import redis

LIBRARY = "#!lua name=mine\\nredis.register_function('one', function() return 1 end)"
LATER_MS = 4_000_000_000_000

@pytest.fixture(scope="module")
def db(azimuth_cluster):
    db = azimuth_cluster.client()
    db.rpush("a", "loaded")
    db.set("b", "loaded", pxat=LATER_MS)
    return db

@pytest.fixture(scope="module")
def node(azimuth_cluster, db):
    node = redis.Redis(*azimuth_cluster.addresses[0])
    node.execute_command("FT.CREATE kept PREFIX 1 doc: SCHEMA name TEXT")
    node.config_set("slowlog-max-len", 7)
    db.hset("doc:1", "name", "loaded")
    db.script_load("return 1")
    return node

@pytest.mark.parametrize("ending", ["drop", "flush", "nothing"])
def test_changes_scripts_indexes_and_settings(azimuth_cluster, db, node, ending):
    assert db.script_exists(sha1(b"return 1").hexdigest(), sha1(b"return 2").hexdigest()) == [True, False]
    assert node.ft("kept").search("loaded").total == 1
    assert node.config_get("slowlog-max-len") == {"slowlog-max-len": "7"}
    assert node.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    node.execute_command("FT.CREATE added SCHEMA name TEXT")
    node.execute_command("FT.ALTER kept SCHEMA ADD age NUMERIC")
    node.config_set("slowlog-max-len", 8, "maxmemory-policy", "allkeys-lru")
    if ending == "drop":
        node.execute_command("FT.DROPINDEX kept")
        db.script_flush()
    if ending == "flush":
        azimuth_cluster.flush()
    db.script_load("return 2")

@pytest.fixture(scope="module")
def late(db):
    db.set("late", "loaded")

@pytest.mark.parametrize("ending", ["nothing", "flush", "unmet fault", "nothing"])
def test_changes(azimuth_cluster, db, az_failure, ending):
    assert db.lrange("a", 0, -1) == ["loaded"] and db.pexpiretime("b") == LATER_MS
    assert db.rpush("a", "more") and db.persist("b") and db.incr(b"new\\xff") == 1
    db.function_load(LIBRARY)
    if azimuth_cluster.plain:
        assert azimuth_cluster.client(db=3).incr("new") == 1
    if ending == "flush":
        azimuth_cluster.flush()
    if ending == "unmet fault":
        with az_failure("az-c"):
            pass

@pytest.mark.parametrize("turn", range(2))
def test_fixture_that_is_requested_late(request, db, turn):
    request.getfixturevalue("late")
    assert db.get("late") == "loaded" and db.incr("new") == 1

@pytest.fixture(scope="module")
def unrelated():
    pass

@pytest.mark.parametrize("turn", range(2))
def test_fixture_without_data_that_is_requested_after_a_change(request, db, turn):
    assert db.incr("new") == 1
    request.getfixturevalue("unrelated")

@pytest.fixture(scope="module")
def later(db):
    db.set("later", "loaded")

@pytest.mark.parametrize("turn", range(2))
def test_fixture_with_data_that_is_requested_after_a_change(request, db, turn):
    db.incr("new")
    request.getfixturevalue("later")
    assert db.get("later") == "loaded"
"""

ENDLESS = """
import time
from pathlib import Path

def test_endless(azimuth_cluster, az_failure):
    with az_failure("az-a"):
        Path("started").touch()
        time.sleep(600)
"""


# -- the document ------------------------------------------------------------------------------------------


def test_code_in_the_documentation_matches_the_example() -> None:
    document = (ROOT / "docs" / "use" / "testing-your-app.md").read_text()
    blocks = re.findall(r"^```python\n(.*?)^```$", document, re.M | re.S)
    sources = [(EXAMPLE / name).read_text() for name in ("shop.py", "test_shop.py")]
    assert blocks
    for block in blocks:
        assert any(block.strip("\n") in source for source in sources), f"not in the example:\n{block}"


def test_documentation_mentions_every_option_and_fixture_method() -> None:
    from azimuth.cluster.live.fixture_cluster import AzimuthCluster

    document = (ROOT / "docs" / "reference" / "program-tests.md").read_text()
    offered = [name for name in vars(AzimuthCluster) if not name.startswith("_")]
    for name in offered:
        if name not in ("start", "close", "az_down"):  # the fixtures call these
            assert re.search(rf"`\.{name}\b", document), name
    assert "`--azimuth`" in document and "`--azimuth-shards" in document
