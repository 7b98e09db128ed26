"""Snapshot commands against real clusters, and a check of the restored data."""

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest
import redis
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.errors import AzimuthError
from tests.support.waiting import wait_until

KEYS = 2013  # written by fill_with_everything


def snapshot_json(*arguments: str | Path) -> Any:
    """Run `azimuth snapshot … --json` in this process, where tests can patch it, and return the parsed
    output. Errors propagate as exceptions."""
    words = [str(word) for word in arguments]
    result = CliRunner().invoke(cli, ["snapshot", *words, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def refusal(*arguments: str | Path) -> str:
    """Run a snapshot command that must fail, and return its one-line error."""
    with pytest.raises(AzimuthError) as caught:
        snapshot_json(*arguments)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def port_of(shards: int) -> str:
    return str(free_base_port(shards, 0, DEFAULT_AZS))


def cluster_client(launcher: Launcher) -> Any:
    """Return a stock cluster client, waiting until the node that it asks knows a primary for every shard."""
    from redis.cluster import RedisCluster

    port, made = min(node.port for node in launcher.topology.nodes), []

    def connected() -> bool:
        with contextlib.suppress(redis.exceptions.RedisError, redis.exceptions.RedisClusterException):
            made.append(RedisCluster(host="127.0.0.1", port=port))
        return bool(made)

    wait_until(connected, "a client connects")
    return made[0]


def strings(client: Any) -> list[bytes]:
    pipeline = client.pipeline(transaction=False) if isinstance(client, redis.Redis) else client.pipeline()
    keys: list[bytes | str] = ["text", b"\xff\x00\r\n", "number", *(f"key:{n}" for n in range(2000))]
    for key in keys:
        pipeline.get(key)
    found: list[bytes] = pipeline.execute()
    assert None not in found
    return found


def check_holds(launcher: Launcher, source: Any) -> None:
    """Assert that a cluster holds the same keys, expiry times, consumer groups and functions as a stock
    server."""
    client = cluster_client(launcher)
    try:
        ours, theirs = sorted(client.scan_iter(count=1000)), sorted(source.scan_iter(count=1000))
        assert ours == theirs
        assert len(ours) == KEYS
        assert strings(client) == strings(source)
        assert client.execute_command("PEXPIRETIME", "soon") == source.execute_command("PEXPIRETIME", "soon")
        assert client.lrange("list", 0, -1) == source.lrange("list", 0, -1)
        assert client.smembers("set") == source.smembers("set")
        assert client.hgetall("hash") == source.hgetall("hash")
        assert client.zrange("ranks", 0, -1, withscores=True) == source.zrange(
            "ranks", 0, -1, withscores=True
        )
        assert client.xinfo_groups("stream") == source.xinfo_groups("stream")
        assert client.xpending("stream", "group") == source.xpending("stream", "group")
        assert client.pfcount("hll") == source.pfcount("hll")
        for key in ("key:1", "key:2", "key:3"):  # most likely on different shards
            assert client.fcall("one", 1, key) == 1
    finally:
        client.close()
