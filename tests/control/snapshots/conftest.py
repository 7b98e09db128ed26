"""Fixtures that build snapshots from real RDB files, without a cluster."""

import hashlib
import itertools
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import google_crc32c
import pytest
import redis

from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.control.snapshots.catalog import (
    Piece,
    SnapshotSet,
    new_attempt,
    no_report,
    publish,
    put_piece,
)
from azimuth.cluster.control.snapshots.locations import open_repository
from azimuth.cluster.control.snapshots.restore import shard_link
from azimuth.cluster.control.snapshots.store import DirectoryRepository, SnapshotRepository
from azimuth.cluster.runtime.config import SnapshotSettings
from azimuth.cluster.runtime.valkey.binary import find_engine
from azimuth.cluster.shard.routing.slots import even_slot_ranges, key_slot
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.types import Az

CLUSTER_ID = "0123456789abcdef"
LIBRARY = "#!lua name=mylib\nredis.register_function{function_name='one', callback=function() return 1 end}"

Fill = Callable[[Any], None]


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
        node_directory=lambda node: nodes,
    )


connect: Any = redis.Redis


class Valkey:
    """A stock valkey-server that runs in a directory and listens on a Unix socket, with default RDB
    settings."""

    def __init__(self, directory: Path, binary: Path | None = None, databases: int = 16) -> None:
        self.directory = directory
        directory.mkdir(exist_ok=True)
        self.door = directory / "s"
        self._process = subprocess.Popen(
            [
                str(binary or find_engine(None)), "--port", "0", "--unixsocket", str(self.door),
                "--dir", str(directory), "--save", "", "--databases", str(databases),
                "--enable-debug-command", "yes",
            ],
            stdout=subprocess.DEVNULL,
        )  # fmt: skip
        self.client: Any = connect(unix_socket_path=str(self.door))
        deadline = time.monotonic() + 20
        while True:
            try:
                self.client.ping()
                return
            except (redis.exceptions.ConnectionError, redis.exceptions.BusyLoadingError):
                assert self._process.poll() is None and time.monotonic() < deadline, "valkey does not start"
                time.sleep(0.01)

    def close(self) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()


@pytest.fixture
def valkey(tmp_path: Path) -> Iterator[Callable[..., Valkey]]:
    made: list[Valkey] = []

    def make(name: str = "valkey", **options: Any) -> Valkey:
        made.append(Valkey(tmp_path / name, **options))
        return made[-1]

    yield make
    for server in made:
        server.close()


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


def fill_with_everything(client: Any) -> None:
    """Write keys of all types, with small and large encodings, expiry times and unusual names."""
    client.set("text", "x" * 1000)
    client.set(b"\xff\x00\r\n", b"\x00\xff")
    client.set("number", 12345)
    client.set("soon", "1", px=60_000_000)
    client.rpush("list", *range(3000))
    client.sadd("ints", *range(100))
    client.sadd("set", *[f"member-{n}" for n in range(1500)])
    client.hset("hash", mapping={f"field-{n}": n for n in range(1500)})
    client.hset("small", mapping={"a": 1})
    client.zadd("ranks", {f"m{n}": n / 7 for n in range(1500)})
    client.xadd("stream", {"a": "b"}, id="1-1")
    client.xgroup_create("stream", "group", id="0")
    client.xreadgroup("group", "me", {"stream": ">"})
    client.pfadd("hll", *range(1000))
    client.geoadd("geo", (13.36, 38.11, "palermo"))
    for n in range(2000):
        client.set(f"key:{n}", f"value {n}")
    client.function_load(LIBRARY)


def write_piece(server: Valkey, path: Path, shard: str, slots: tuple[str, ...]) -> Snapshot:
    """Save the server's data to `path` and return a manifest for it, as a node would."""
    digest = server.client.execute_command("DEBUG", "DIGEST").decode()
    server.client.save()
    shutil.move(server.directory / "dump.rdb", path)
    data = path.read_bytes()
    return Snapshot(
        cluster_id=CLUSTER_ID, shard=shard, slots=slots, index=7, term=1, offset=100, stream_crc32c=5,
        digest=digest, engine_version="Valkey 9.1.2", size=len(data),
        sha256=hashlib.sha256(data).hexdigest(),
            crc32c=google_crc32c.value(data), created_ms=1_700_000_000_000,
    )  # fmt: skip


def make_set(
    store: SnapshotRepository,
    name: str,
    server: Valkey,
    directory: Path,
    shards: int = 2,
    fill: Fill | None = None,
) -> SnapshotSet:
    """Create a snapshot with `shards` shards, each holding the keys of its slots."""
    (fill or fill_with_everything)(server.client)
    client, pieces, attempt = server.client, [], new_attempt()
    kept = {
        key: (client.dump(key), client.execute_command("PEXPIRETIME", key)) for key in list(client.keys("*"))
    }
    for number, span in enumerate(even_slot_ranges(shards), start=1):
        shard = f"{number:04}"
        client.flushall()
        for key, (payload, expire) in kept.items():
            if span.first <= key_slot(key) <= span.last:
                client.restore(key, max(expire, 0), payload, absttl=True)
        path = directory / f"{shard}.tmp.rdb"
        piece = Piece(f"{attempt}/{shard}.rdb", write_piece(server, path, shard, (str(span),)))
        put_piece(store, name, piece, path, no_report)
        path.unlink()
        pieces.append(piece)
    made = SnapshotSet(name, "demo", CLUSTER_ID, 1_700_000_000_000, tuple(pieces))
    publish(store, made)
    return made


def rewritten(store: DirectoryRepository, made: SnapshotSet, **changes: Any) -> None:
    """Replace a snapshot's manifest with a valid one that has `changes` applied."""
    store.delete(f"{made.name}/manifest.json")
    publish(store, replace(made, **changes))


@pytest.fixture
def bucket(amazon: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Create an empty bucket, and point boto3 at it through the environment."""
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    name = f"b-{os.urandom(6).hex()}"
    boto3.client("s3").create_bucket(Bucket=name)
    return name


@pytest.fixture(params=["directory", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> SnapshotRepository:
    """Return an empty store, once a directory and once a bucket."""
    if request.param == "directory":
        return open_repository(str(tmp_path / "deep" / "store"))
    return open_repository(f"s3://{request.getfixturevalue('bucket')}/some/prefix")


@pytest.fixture
def store(tmp_path: Path) -> DirectoryRepository:
    return DirectoryRepository(tmp_path / "store")
