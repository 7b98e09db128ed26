"""A stand-in for a running cluster, whose commands go to a stock server."""

import itertools
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.backups.commands.restore import shard_link
from azimuth.cluster.system.config import SnapshotSettings
from azimuth.cluster.types import Az
from tests.backups.stock_server import Valkey, connect


def fake_launcher(
    directory: Path, nodes: Path, command_bytes_max: int = 1 << 20, *, plain: bool = False
) -> Any:
    """Return a fake launcher of a one-shard cluster that is not running. All nodes share the directory
    `nodes`."""
    topology = plan_topology(
        name="t", cluster_id="0123abcd", shards=1, replicas=2, azs=[Az("a"), Az("b"), Az("c")],
        host="127.0.0.1", base_port=21000,
    )  # fmt: skip
    return SimpleNamespace(
        config=SimpleNamespace(
            topology=topology,
            tls=None,
            engine_path=None,
            modules=(),
            snapshots=SnapshotSettings(),
            limits=SimpleNamespace(command_bytes_max=command_bytes_max),
            plain=plain,
        ),
        directory=directory,
        admin=lambda: nullcontext(SimpleNamespace(statuses=lambda *_: {}, written_keys=lambda *_: None)),
        node_directory=lambda node: nodes,
    )


def use_as_cluster(server: Valkey, monkeypatch: pytest.MonkeyPatch, *, loses_replies: bool = False) -> None:
    """Make restores connect to a stock server. With `loses_replies`, every third pipeline is executed and
    then fails like a broken connection."""
    calls = itertools.count(1)

    def lossy(ask: Any) -> Any:
        def ask_and_lose(client: Any, commands: Any) -> Any:
            replies = ask(client, commands)
            if next(calls) % 3 == 0:
                raise redis.exceptions.ConnectionError("lost")
            return replies

        return ask_and_lose

    def connect_to_server(address: Any, login: Any, authority: Any, database: int) -> Any:
        return connect(unix_socket_path=str(server.door), db=database, single_connection_client=True)

    monkeypatch.setattr(shard_link, "_connect", connect_to_server)
    monkeypatch.setattr(shard_link, "PAUSE_S", 0)
    if loses_replies:
        for name in ("ask_raw", "_ask"):
            monkeypatch.setattr(shard_link, name, lossy(getattr(shard_link, name)))


COMMAND_BYTES_MAX = 2000  # every type has a key that is larger
