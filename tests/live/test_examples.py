"""Tests that the programs in `examples/` work, and that each detects a violation of its guarantee."""

import hashlib
import importlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.bench.baselines import free_ports
from azimuth.cluster.live.example import ADDRESS, ExampleResult, constants, names, opened, run_example
from azimuth.cluster.system.valkey.binary import find_engine
from tests.support.cluster_fixtures import make_cluster as make_cluster
from tests.support.programs import AZIMUTH
from tests.support.selection import needs_tool
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2] / "examples"
# Server options, keyed by whether the example needs a plain Redis.
STOCK = {False: ["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1"], True: []}
DOWNLOADS = [pytest.mark.e2e, pytest.mark.skipif(not shutil.which("npm"), reason="needs node and npm")]
needs_libraries = pytest.mark.skipif(
    importlib.util.find_spec("django") is None, reason=needs_tool("the examples' libraries")
)
EXAMPLES = [
    pytest.param(name, marks=DOWNLOADS if "PROGRAMS" in constants(name) else [])
    for name in names()
    if "MODULES" not in constants(name)  # test_memory_example.py has that one
]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[bool, redis.Redis]]:
    """Two stock Valkey servers that tests can flush to simulate data loss, keyed by whether cluster mode is
    off."""
    found, processes = {}, []
    for plain, options in STOCK.items():
        port, bus_port = free_ports(2)
        where = tmp_path_factory.mktemp("stock")
        argv = [str(find_engine(None)), "--port", str(port), "--dir", str(where), "--save", "", *options]
        argv += ["--bind", "127.0.0.1", "--cluster-port", str(bus_port)]
        processes.append(subprocess.Popen(argv, stdout=subprocess.DEVNULL))
        client = found[plain] = redis.Redis(port=port, retry=None)
        wait_until(lambda client=client: answers(client), "a stock Valkey answers")
        if not plain:
            client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            wait_until(lambda client=client: b"state:ok" in client.execute_command("CLUSTER", "INFO"), "ok")
    yield found
    for process in processes:
        process.kill()
        process.wait()


def answers(client: redis.Redis) -> bool:
    try:
        return bool(client.ping())
    except redis.ConnectionError:
        return False


@pytest.mark.process
@needs_libraries
@pytest.mark.parametrize("name", EXAMPLES)
def test_example_keeps_its_guarantee_and_detects_data_loss(
    name: str, servers: dict[bool, redis.Redis], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = servers[bool(constants(name).get("PLAIN"))]
    monkeypatch.setenv(ADDRESS, f"redis://127.0.0.1:{server.connection_pool.connection_kwargs['port']}")
    done = [(user, turn) for turn in range(1, 11) for user in range(2)]
    with opened(name) as users:
        for user, turn in done:
            users.visit(user, turn)
        assert users.broken(done) == []
        server.flushall()
        module = importlib.import_module(f"azimuth.examples.{name}.users")
        monkeypatch.setattr(module, "PATIENCE_S", 1.0, raising=False)
        for user, turn in done:
            if user == 1:
                users.visit(user, turn)
        assert users.broken(done) != []


@pytest.mark.process
@needs_libraries
def test_report_is_written_although_the_reply_with_its_task_was_lost(
    servers: dict[bool, redis.Redis],
) -> None:
    """Run in a subprocess, because the example connects when it is imported."""
    server = servers[True]
    server.flushall()
    program = """
from azimuth.examples.reports import app, users
app.ask("report-0-1", 1)
assert app.db.brpop("celery")
people = users.Users()
try:
    print(people.broken([(0, 1)]))
finally:
    people.close()
"""
    address = {ADDRESS: f"redis://127.0.0.1:{server.connection_pool.connection_kwargs['port']}"}
    assert subprocess.check_output([sys.executable, "-c", program], env=os.environ | address) == b"[]\n"


def test_every_example_is_small_and_has_a_readme() -> None:
    found = sorted(path.parent.name for path in ROOT.glob("*/users.py"))
    assert list(names()) == found and len(found) >= 9
    for name in found:
        assert len(next((ROOT / name).glob("app.*")).read_text().splitlines()) < 100
        assert f"azimuth example run {name} --kill-az" in (ROOT / name / "README.md").read_text()


@needs_libraries
def test_missing_dependency_or_bad_argument_is_reported_before_starting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    find = importlib.util.find_spec
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None if name == "django" else find(name))
    monkeypatch.setenv("PATH", "")
    for name, zone, why in (
        ("mails", None, "the program node"),
        ("sessions", None, r"azimuth-db\[examples\]"),
        ("memory", None, "JSON and search modules: name each file with --module"),
        ("jobs", "az-x", "az-a"),
        ("x", None, "jobs"),
    ):
        with pytest.raises(ConfigError, match=why):
            run_example(name, zone, print)


def test_broken_guarantee_is_printed_and_exits_with_1(monkeypatch: pytest.MonkeyPatch) -> None:
    summary = ExampleResult(
        "payments", "each once", "az-a", 7, {"ConnectionError": 2}, 300, ["user-1: paid twice"]
    )
    monkeypatch.setattr("azimuth.cluster.live.example.run_example", lambda *_: summary)
    done = CliRunner().invoke(cli, ["example", "run", "payments", "--kill-az"])
    assert done.exit_code == 1
    assert "BROKEN: each once\n  user-1: paid twice" in done.stdout and "2 ConnectionError" in done.stdout


@pytest.mark.e2e
@pytest.mark.parametrize("name", EXAMPLES)
def test_example_keeps_its_guarantee_when_a_zone_is_lost(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in a subprocess, because the example connects when it is imported."""
    done = subprocess.run(
        [*AZIMUTH, "example", "run", name, "--kill-az"],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr


JOB_QUEUE = """
import sys
from azimuth.cluster.live.example import opened
with opened(sys.argv[1]) as users:
    users.visit(0, 1)
    print(users.broken([(0, 1)]))
"""


@pytest.mark.e2e
@needs_libraries
@pytest.mark.parametrize("name", ["jobs", "reports", pytest.param("mails", marks=DOWNLOADS)])
def test_access_string_of_the_manual_is_enough_for_rq_celery_and_bullmq(name: str, make_cluster) -> None:
    access = re.findall(r'--access "([^"]+)"', (ROOT.parent / "docs/operate/access.md").read_text())[0]
    cluster = make_cluster(shards=1, plain=name != "mails")  # BullMQ has a cluster client
    for user, rules in (("admin", "+@all"), ("app", access)):
        line = f"user {user} on #{hashlib.sha256(b'secret').hexdigest()} sanitize-payload {rules}"
        command = [*AZIMUTH, "user", "create", user, "--access", line, "--dir", cluster.launcher.directory]
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL)
    node = cluster.launcher.node(cluster.primary("0001"))
    address = {ADDRESS: f"redis://app:secret@{node.host}:{node.port}"}
    output = subprocess.check_output([sys.executable, "-c", JOB_QUEUE, name], env=os.environ | address)
    assert output.splitlines()[-1] == b"[]"
    with redis.Redis(node.host, node.port, username="admin", password="secret") as admin:
        assert admin.acl_log() == []
