"""A real cluster whose logs are so small that it takes snapshots often."""

import json
import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import redis

from azimuth.cluster.control.local.processes import family
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import make_anywhere
from azimuth.cluster.system.config import SnapshotSettings
from azimuth.cluster.types import NodeId
from tests.support.running_cluster import ANSWER_S, Cluster
from tests.support.waiting import DEADLINE_S, wait_until

KIB = 1 << 10
LOG_BYTES = 256 * KIB  # log size that triggers a snapshot; segments are then 1 MB
VALUE_BYTES = 1000
NODES = tuple(NodeId(f"0001-00{n}") for n in (1, 2, 3))


class SmallLogs(Cluster):
    """A one-shard cluster that takes a snapshot every few hundred kB."""

    def __init__(
        self,
        directory: Path,
        encrypt: str | None = None,
        *,
        plain: bool = False,
        options: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(directory)
        self._options = {"shards": 1, "encrypt": encrypt, "plain": plain, **(options or {})}
        self.settings = SnapshotSettings(**{"log_bytes": LOG_BYTES, "size_fraction": 0.0} | settings)

    def __enter__(self) -> SmallLogs:
        options = UpOptions(**self._options)
        make_anywhere(self.launcher, options, adjust=lambda config: replace(config, snapshots=self.settings))
        return self

    def data(self, node: NodeId) -> Path:
        return self.launcher.node_directory(node)

    def counters(self, node: NodeId) -> dict[str, int]:
        """Return the node's counters, or an empty dict if it does not answer."""
        answer = self.admin.statuses([node], ANSWER_S).get(node)
        return {} if answer is None else dict(answer.counters)

    def makes_no_snapshot(self, node: NodeId) -> bool:
        """Return whether no snapshot is running or due on the node, whatever its stagger."""
        answer = self.admin.statuses([node], ANSWER_S).get(node)
        return answer is not None and answer.commit_offset - answer.counters["snapshot_offset"] < LOG_BYTES

    def write_until_no_snapshot_is_due(self, node: NodeId) -> None:
        """Write until the node has just taken a snapshot. A log slightly longer than `LOG_BYTES` may not
        trigger one without more writes."""
        ref = self.launcher.running()[node]

        def settled() -> bool:
            if self.makes_no_snapshot(node):
                return True
            if len(family(ref)) == 2:  # no fork, checker or second engine is running
                self.write(LOG_BYTES // 16)
            return False

        wait_until(settled, "it makes no snapshot")

    def node_client(self, node: NodeId) -> redis.Redis:
        host, port = self.address(node)
        return redis.Redis(host=host, port=port, socket_timeout=DEADLINE_S)

    def write(self, size: int, keys: int = 100, tag: str = "key") -> None:
        """Write `size` bytes of incompressible values, cycling through `keys` keys."""
        chance = random.Random(f"{tag}{size}")
        left = size // VALUE_BYTES
        while left > 0:
            with suppress(redis.RedisError), self.node_client(self.primary()) as client:
                pipe = client.pipeline(transaction=False)
                for number in range(min(left, 200)):
                    pipe.set(f"{tag}:{(left - number) % keys}", chance.randbytes(VALUE_BYTES))
                pipe.execute()
                left -= 200

    def events(self, node: NodeId, name: str) -> list[dict[str, Any]]:
        lines = (self.data(node) / "node.log").read_text().split("\n")[:-1]  # without an unfinished line
        found = [json.loads(line) for line in lines if line.startswith("{")]
        return [event for event in found if event["event"] == name]

    def write_until_cut(self, nodes: Sequence[NodeId] = NODES) -> None:
        """Write until `nodes` have taken snapshots and compacted their logs."""
        while any((self.data(node) / "wal" / "00000001.wal").exists() for node in nodes):
            self.write(LOG_BYTES)

    def digest(self) -> str:
        """Assert that all replicas agree, and return their digest."""
        self.assert_replicas_agree()
        return self.admin.digests(self.launcher.node_ids())[NODES[0]].digest

    def assert_nothing_left_over(self) -> None:
        """Wait until no temporary snapshot files are left and each node has exactly one engine."""

        def tidy() -> bool:
            for node, ref in self.launcher.running().items():
                names = [path.name for path in (self.data(node) / "snapshots").iterdir()]
                if any(name.endswith((".tmp", ".part", ".note")) for name in names):
                    return False
                if any((self.data(node) / "snapshot-engine").glob("*.rdb")):
                    return False
                if len(family(ref)) != 2:
                    return False
            return working_in(self.launcher.directory) == 2 * len(self.launcher.running())

        wait_until(tidy, "nothing is left over")


def working_in(directory: Path) -> int:
    """Count the live processes whose working directory is in `directory`. Command lines cannot be used,
    because engines change theirs."""
    found = 0
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            found += Path(process.cwd()).is_relative_to(directory.resolve())
    return found
