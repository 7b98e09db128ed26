"""Clusters whose engines have little memory, and no `maxmemory` in cluster.toml."""

import json
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from azimuth.cluster.system.valkey.binary import find_engine
from tests.e2e.raw import Client, InDoubtError, code
from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(sys.platform != "linux", reason="needs rlimits that work")]
MakeCluster = Callable[..., RunningCluster]
LIMIT_KB = 200_000


def limited_engine(directory: Path, option: str = "-d", node: str = "") -> str:
    """Write a wrapper that runs the engines of `node`, or of all nodes, under `ulimit`."""
    path = directory / "engine"
    limit = f'case "$*" in *{node}/*) ulimit {option} {LIMIT_KB};; esac'
    path.write_text(f'#!/bin/sh\nulimit -c 0\n{limit}\nexec "{find_engine(None)}" "$@"\n', encoding="utf-8")
    path.chmod(0o755)
    return str(path)


def limits(cluster: RunningCluster) -> set[int]:
    found = set()
    for node in cluster.launcher.node_ids():
        with cluster.node_client(node) as client:
            found |= {int(client.config_get("maxmemory")["maxmemory"]), client.info("memory")["maxmemory"]}
    return found


def deaths(cluster: RunningCluster) -> list[str]:
    logs = cluster.launcher.directory.glob("nodes/*/node.log")
    lines = [line for log in logs for line in log.read_text(encoding="utf-8").splitlines()]
    return [json.loads(line)["reason"] for line in lines if '"engine_died"' in line]


def write_megabyte(client: Client, key: str) -> str:
    """Wait for a primary and write 1 MB to `key`. Return the reply's error code, or "" on success."""
    client.until_answered(key, "EXISTS", key)
    with suppress(InDoubtError):
        return code(client.call(key, "SETRANGE", key, 1_000_000, "x"))
    return "INDOUBT"


@pytest.mark.parametrize(("option", "small_node"), [("-d", ""), ("-v", ""), ("-d", "0001-003")])
def test_writes_get_oom_before_any_member_runs_out_of_memory(
    make_cluster: MakeCluster, tmp_path: Path, option: str, small_node: str
) -> None:
    cluster = make_cluster(engine=limited_engine(tmp_path, option, small_node))
    cluster.wait_caught_up()
    wait_until(lambda: max(limits(cluster)) < LIMIT_KB * 1024, "all members use the smallest limit")
    listed = json.loads(azimuth(cluster, "parameters", "list", "--json"))
    assert int(listed["parameters"]["maxmemory"]) in limits(cluster) and listed["maxmemory_is_auto"]
    with closing(cluster.raw_client()) as client:
        codes = [write_megabyte(client, f"{{k}}{number}") for number in range(300)]
        assert (codes[0], codes[-1]) == ("", "OOM")
        azimuth(cluster, "snapshot", "create", "full")
        cluster.assert_replicas_agree()
        assert client.until_answered("k", "DEL", *(f"{{k}}{n}" for n in range(10))) == 10
        assert client.until_answered("k", "SET", "k", 1) == b"OK"
    assert deaths(cluster) == []


def test_a_script_that_allocates_too_much_is_never_committed(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(engine=limited_engine(tmp_path))
    script = "for i = 1, 500 do redis.call('SETRANGE', '{k}' .. i, 1e6, 'x') end"
    with closing(cluster.raw_client()) as client:
        assert client.until_answered("k", "SET", "k", "kept") == b"OK"
        with suppress(InDoubtError):
            assert code(client.call("k", "EVAL", script, 1, "k")) == "INDOUBT"
        assert client.until_answered("k", "MGET", "k", "{k}1") == [b"kept", None]
    cluster.assert_replicas_agree()
    assert {reason.partition(":")[0] for reason in deaths(cluster)} == {"ran out of memory"}


@pytest.mark.feature("operate/memory")
def test_an_explicit_limit_wins_until_it_is_set_to_auto(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.wait_caught_up()
    automatic = limits(cluster)
    assert 0 not in automatic
    azimuth(cluster, "parameters", "set", "maxmemory", "0")
    wait_until(lambda: limits(cluster) == {0}, "no member has a limit")
    azimuth(cluster, "parameters", "set", "maxmemory", "auto")
    wait_until(lambda: limits(cluster) == automatic, "the automatic limit is back")
    assert "maxmemory" not in cluster.launcher.config_path.read_text(encoding="utf-8")
