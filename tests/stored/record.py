"""Records a small cluster in tests/stored/clusters/. Run it once for each release, on that release's commit:

    .venv/bin/python -m tests.stored.record 0.8.0

It writes NAME.tar.xz and NAME.json, which has the expected contents, and also the entries of entries.py.
It needs Linux and GNU tar.
Never record a release again, and keep no code here for earlier ones.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.point_in_time import pass_a_second
from tests.stored.contents import ADMIN, CLUSTER, CLUSTERS, MASTER_KEYS, PASSWORDS, SNAPSHOT, read_contents
from tests.stored.entries import ENTRIES, encode_entries
from tests.support.programs import AZIMUTH
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S

ROOT = Path("/tmp/azimuth-stored")  # the data name this path, so it must not be a personal one
YEAR_2200_MS = 7_258_118_400_000
LIBRARY = (
    "#!lua name={0}\nredis.register_function('{0}', function(keys) return redis.call('incr', keys[1]) end)"
)
# The slots of these tags are 3300 and 7365 in the first shard, and 11298 and 15495 in the second.
TAGS = "bcda"
FINISHED_MOVE = ("slots", "move", "7000-8191", "--to", "0002")
INTERRUPTED_MOVE = ("slots", "move", "15400-15499", "--to", "0001")
SLOTS_AFTER_MOVES = {"0001": ["0-6999", "15400-15499"], "0002": ["7000-15399", "15500-16383"]}
# These files name the machine or its users, and a node needs none of them.
LEFT_OUT = ("node.log*", "audit.jsonl", "engine", "snapshot-engine", "admin")


class Recorder:
    """The history of one stored cluster, in which each step leaves another kind of data."""

    def __init__(self, azimuth: Sequence[str] = AZIMUTH) -> None:
        self.azimuth = azimuth
        self.launcher = Launcher(ROOT / CLUSTER)
        self.cluster = RunningCluster(self.launcher)
        self.expected: dict[str, Any] = {}

    def record(self, name: str) -> None:
        ROOT.mkdir(0o700)
        try:
            with closing(self.cluster):
                self.create()
                self.import_file()
                self.create_users()
                self.write("first")
                self.run(*FINISHED_MOVE)
                self.take_snapshot()
                self.write("second")
                self.complete_archive()
                self.write_through_router()
                self.write("third")
                self.expected["contents"] = self.contents()
                self.interrupt_move()
            self.pack(name)
        finally:
            shutil.rmtree(ROOT)

    def command(self, *words: object) -> list[str]:
        return [*self.azimuth, *map(str, words), "--dir", str(self.launcher.directory)]

    def run(self, *words: object, stdin: str = "") -> None:
        subprocess.run(self.command(*words), input=stdin, text=True, check=True)

    def contents(self) -> dict[str, Any]:
        with self.cluster.client(**ADMIN) as client:
            return read_contents(client)

    def create(self) -> None:
        layout = ("--shards", 2, "--replicas", 1, "--port", free_base_port(2, 2, DEFAULT_AZS))
        options = ("--encrypt", f"file:{ROOT / MASTER_KEYS}", "--archive-days", 1)
        self.run("up", *layout, "--election-timeout-ms", "600,1200", *options)

    def import_file(self) -> None:
        """Load a file into the running cluster, which logs it in pieces."""
        with (
            TemporaryDirectory() as directory,
            stock_engine(valkey_binary(), "--dir", directory) as engine,
            engine.connect() as connection,
        ):
            for tag in TAGS:
                connection.call(b"SET", f"{{{tag}}}imported".encode(), b"from a file")
            connection.call(b"SAVE")
            self.run("snapshot", "import", Path(directory, "dump.rdb"))

    def create_users(self) -> None:
        for user, access in (
            ("admin", "~* &* +@all"),
            ("reader", "~{b}* +@read +@connection +cluster +command"),
        ):
            self.run(
                "user", "create", user, "--access", access, "--password-file", "-", stdin=PASSWORDS[user]
            )

    def write(self, stage: str) -> None:
        """Load a library, and change a key of each type in four slots."""
        with self.cluster.client(**ADMIN) as client:
            client.function_load(LIBRARY.format(stage))
            for tag in TAGS:
                key = f"{{{tag}}}"
                number = client.fcall(stage, 1, key + "counter")
                client.set(key + "string", stage, pxat=YEAR_2200_MS + number)
                client.delete(f"{key}deleted-later-{number - 1}")
                client.set(f"{key}deleted-later-{number}", stage)
                client.rpush(key + "list", stage)
                client.sadd(key + "set", stage)
                client.zadd(key + "zset", {stage: number + 0.5})
                client.hset(key + "hash", mapping={stage: number, "lasting": stage})
                client.hpexpireat(key + "hash", YEAR_2200_MS + number, stage)
                client.xadd(key + "stream", {"stage": stage}, id=f"{number}-0")
                client.xgroup_create(key + "stream", stage, id="0")
                client.xreadgroup(stage, "consumer", {key + "stream": ">"})

    def take_snapshot(self) -> None:
        """Take a backup, for which one node of each shard takes a snapshot. The others replay their logs."""
        self.run("snapshot", "create", SNAPSHOT)
        self.expected["snapshot"] = self.contents()

    def complete_archive(self) -> None:
        self.expected["archive"], self.expected["archive_time"] = self.contents(), pass_a_second()
        self.run("down")
        self.run("up")

    def write_through_router(self) -> None:
        """Write through a router, whose writes are logged with completion records."""
        router = TemporaryRouter(self.launcher, azimuth=self.azimuth)
        with router, redis.Redis(*router.address, **ADMIN) as client:
            for tag in TAGS:
                client.set(f"{{{tag}}}forwarded", "by a router")

    def interrupt_move(self) -> None:
        """Kill the command and all nodes when the target has received keys, but does not own their slots."""
        target, running = self.cluster.primary("0001"), self.launcher.running()
        source_pid = running[self.cluster.primary("0002")].pid
        socket_path = self.launcher.node_directory(target) / "engine" / "engine.sock"
        with redis.Redis(unix_socket_path=str(socket_path)) as engine:
            keys, deadline = engine.dbsize(), time.monotonic() + DEADLINE_S
            with subprocess.Popen(self.command(*INTERRUPTED_MOVE)) as moving:
                while engine.dbsize() == keys:
                    assert time.monotonic() < deadline, "no key has arrived"
                os.kill(source_pid, signal.SIGSTOP)
                moving.kill()
        with redis.Redis(*self.cluster.address(target), **ADMIN) as client:
            client.set("{b}imported", "from a file")  # the keys that have arrived are committed before this
            is_refused = isinstance(
                client.pipeline(False).get("{a}counter").execute(False)[0], redis.RedisError
            )
        assert is_refused, "the move has finished; run this again"
        self.launcher.kill(self.launcher.node_ids())
        self.run("down")
        self.expected |= {"interrupted": INTERRUPTED_MOVE, "slots": SLOTS_AFTER_MOVES}

    def pack(self, name: str) -> None:
        assert any(ROOT.glob(f"{CLUSTER}/nodes/*/snapshots/snapshot-*")), "no node has a snapshot"
        for segment in ROOT.rglob("*.wal"):  # the unused end of a segment becomes a hole
            data = segment.read_bytes()
            segment.write_bytes(data.rstrip(b"\0"))
            os.truncate(segment, len(data))
        options = ["--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]
        options += [f"--exclude={pattern}" for pattern in LEFT_OUT]
        members = [member for member in (CLUSTER, MASTER_KEYS) if (ROOT / member).exists()]
        subprocess.run(
            ["tar", "-cJf", CLUSTERS / f"{name}.tar.xz", *options, "-C", ROOT, *members], check=True
        )
        (CLUSTERS / f"{name}.json").write_text(_json_with_a_line_for_each_key(self.expected))


def _json_with_a_line_for_each_key(value: object, indent: str = "") -> str:
    if not isinstance(value, dict) or len(indent) > 1:
        return json.dumps(value)
    inner = indent + " "
    lines = [
        f"{inner}{json.dumps(key)}: {_json_with_a_line_for_each_key(it, inner)}" for key, it in value.items()
    ]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}" + ("" if indent else "\n")


if __name__ == "__main__":
    (release,) = sys.argv[1:]
    Recorder().record(release)
    ENTRIES.mkdir(exist_ok=True)
    (ENTRIES / f"{release}.json").write_text(encode_entries())
