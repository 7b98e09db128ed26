"""Tests of `azimuth node run`, which runs one node in the foreground under a supervisor."""

import json
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.control.local.processes import family, identify, is_alive, kill_families
from azimuth.cluster.control.local.up import DEFAULT_AZS, DEFAULT_REPLICAS, UpOptions, free_base_port, plan
from azimuth.cluster.system.config import load, save
from tests.support.programs import AZIMUTH, run_azimuth
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

NODE = "0001-001"
StartNode = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def directory(short_path: Path) -> Path:
    """Return a short directory that holds only the cluster.toml of a one-shard cluster."""
    port = free_base_port(1, DEFAULT_REPLICAS, DEFAULT_AZS)
    save(plan(UpOptions(shards=1, port=port)), short_path / "cluster.toml")
    return short_path


@pytest.fixture
def start_node(directory: Path) -> Iterator[StartNode]:
    started: list[subprocess.Popen[str]] = []

    def start(*arguments: str, node: str = NODE) -> subprocess.Popen[str]:
        config = str(directory / "cluster.toml")
        argv = [
            *AZIMUTH,
            "node",
            "run",
            "--config",
            config,
            "--node",
            node,
        ]
        with open(directory / "stderr", "w", encoding="utf-8") as stderr:
            started.append(
                subprocess.Popen(
                    [*argv, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=stderr,
                    text=True,
                    start_new_session=True,
                )
            )
        return started[-1]

    yield start
    for process in started:
        ref = identify(process.pid)
        if ref is not None:
            kill_families([ref])
        process.wait()


def stderr_lines(directory: Path) -> list[str]:
    return (directory / "stderr").read_text().splitlines()


def events(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stderr_lines(directory) if line.startswith("{")]


def wait_event(directory: Path, process: subprocess.Popen[str], event: str) -> None:
    wait_until(
        lambda: process.poll() is not None or any(one["event"] == event for one in events(directory)), event
    )


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM, signal.SIGINT])
def test_signal_shuts_down_a_node_and_its_engine_cleanly(
    directory: Path, start_node: StartNode, number: signal.Signals
) -> None:
    process = start_node()
    wait_event(directory, process, "engine_booted")
    ref = identify(process.pid)
    assert ref is not None
    members = family(ref)
    assert len(members) == 2
    process.send_signal(number)
    assert process.wait(DEADLINE_S) == 0, stderr_lines(directory)
    assert events(directory)[-1]["event"] == "node_stopped"
    assert [member for member in members if is_alive(member)] == []


@pytest.mark.parametrize("offset", [0, 10_000], ids=["clients", "peers"])
def test_port_in_use_gives_a_one_line_error_and_creates_nothing(
    directory: Path, start_node: StartNode, offset: int
) -> None:
    port = load(directory / "cluster.toml").topology.nodes[0].port + offset
    with socket.create_server(("127.0.0.1", port)):
        process = start_node()
        assert process.wait(DEADLINE_S) == 75
    (complaint,) = [line for line in stderr_lines(directory) if not line.startswith("{")]
    assert complaint.startswith("azimuth: cannot listen on 127.0.0.1:")
    assert [event["exit_code"] for event in events(directory) if event["event"] == "node_stopped"] in (
        [],
        [75],
    )
    assert sorted(path.name for path in directory.iterdir()) == ["cluster.toml", "stderr"]


def test_data_path_that_is_not_a_directory_gives_a_one_line_error(
    directory: Path, start_node: StartNode
) -> None:
    process = start_node("--data", "/etc/passwd")
    assert process.wait(DEADLINE_S) == 64
    (complaint,) = [line for line in stderr_lines(directory) if not line.startswith("{")]
    assert complaint == "azimuth: --data /etc/passwd: not a directory"


def test_a_placement_that_cannot_lose_a_zone_is_refused(directory: Path, start_node: StartNode) -> None:
    path = directory / "cluster.toml"
    path.write_text(path.read_text().replace('az = "az-b"', 'az = "az-a"'))
    process = start_node()
    assert process.wait(DEADLINE_S) == 64
    (complaint,) = stderr_lines(directory)
    assert complaint.startswith(f"azimuth: {path}: shard 0001: without az-a only 1 of its 3 voters are left")
    assert sorted(file.name for file in directory.iterdir()) == ["cluster.toml", "stderr"]


def test_commands_refuse_to_manage_supervised_nodes_but_can_replace_them(
    directory: Path, start_node: StartNode
) -> None:
    for node in ("0001-001", "0001-002", "0001-003"):
        start_node(node=node)
    assert run_azimuth(directory, "init").returncode == 0
    assert run_azimuth(directory, "status", "--wait").returncode == 0
    refused = (
        "az kill az-a",
        "node pause 0001-001",
        "up",
        "down",
        "down --wipe",
        "node replace 0001-003",
        "upgrade",
    )
    for words in refused:
        done = run_azimuth(directory, *words.split())
        assert done.returncode == 1 and "a supervisor runs 0001-00" in done.stderr, words
    assert "a supervisor runs 0001-001" in run_azimuth(directory, "logs", "0001-001").stderr

    argv = ["node", "replace", "0001-003", "--host", "127.0.0.1"]
    with ThreadPoolExecutor(1) as thread:
        replaced = thread.submit(run_azimuth, directory, *argv)
        wait_until(lambda: "joining" in (directory / "cluster.toml").read_text(), "the newcomer is described")
        start_node(node="0001-004")
        done = replaced.result()
    assert done.returncode == 0, done.stderr
    assert "`azimuth node run --config cluster.toml --node 0001-004`" in done.stderr
    assert "systemctl disable --now azimuth-0001-003" in done.stdout
    assert f"scp {directory / 'cluster.toml'} root@127.0.0.1:/etc/azimuth/" in done.stdout
    assert (directory / "nodes" / "0001-003").exists(), "its process may still run"


def test_new_member_on_a_mistyped_host_is_replaced_by_one_on_the_right_host(
    directory: Path, start_node: StartNode
) -> None:
    for node in ("0001-001", "0001-002", "0001-003"):
        start_node(node=node)
    assert run_azimuth(directory, "init").returncode == 0
    assert run_azimuth(directory, "status", "--wait").returncode == 0
    argv = [*AZIMUTH, "replica", "add", "0001", "--dir", str(directory)]
    for host, nodes in (("127.0.0.2", ()), ("127.0.0.1", ("0001-005", "0001-006"))):
        with subprocess.Popen([*argv, "--host", f"az-a={host}"], stderr=subprocess.PIPE, text=True) as adding:
            try:
                assert adding.stderr is not None and f"is to run on {host}" in adding.stderr.readline()
                for node in nodes:
                    start_node(node=node)
                assert not nodes or adding.wait(DEADLINE_S) == 0
            finally:
                adding.kill()
    members = load(directory / "cluster.toml").topology.nodes
    assert [(node.host, node.joining) for node in members] == [("127.0.0.1", False)] * 5


def test_supervised_nodes_are_encrypted_one_after_the_other(directory: Path, start_node: StartNode) -> None:
    """The test follows the command's printed instructions. All hosts are this machine."""
    running = {node: start_node(node=node) for node in ("0001-001", "0001-002", "0001-003")}
    assert run_azimuth(directory, "status", "--wait").returncode == 0
    assert "name a key that all their hosts have" in run_azimuth(directory, "keys", "enable").stderr
    key = directory / "master.keys"
    done = run_azimuth(directory, "keys", "enable", "--key", f"file:{key}")
    assert done.returncode == 3, done.stderr
    assert f"copy {directory / 'hosts' / '127.0.0.1'}/* to /etc/azimuth on 127.0.0.1" in done.stdout
    assert f"copy {key} to the same place on every host" in done.stdout
    status = run_azimuth(directory, "keys", "status")
    assert (status.returncode, status.stdout.count("not encrypted")) == (1, 3)
    for node, process in running.items():
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
        start_node(node=node)
        assert run_azimuth(directory, "status", "--wait").returncode == 0
    assert run_azimuth(directory, "keys", "status").stdout.count(": encrypted") == 3
    assert run_azimuth(directory, "keys", "enable", "--key", f"file:{key}").returncode == 0
