"""A planned cluster whose nodes are fakes that answer snapshot requests."""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import google_crc32c

from azimuth.cluster.access.acl import Access
from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.backups.commands.create import OnReply
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.settings import Settings
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.settings import SettingsRecord
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.config import ClusterConfig, SnapshotSettings, save
from azimuth.cluster.types import Az, NodeId
from azimuth.cluster.version import VERSION
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status

NOW = datetime(2026, 11, 29, 12, 0, tzinfo=UTC)
CLUSTER_ID = "00112233aabbccdd"
ReplyHook = Callable[[NodeId, list[admin_pb2.SnapshotReply]], list[admin_pb2.SnapshotReply]]


def make_launcher(directory: Path, **settings: Any) -> Launcher:
    """Return the launcher of a cluster with two shards of three nodes each, which are not started."""
    directory.mkdir()
    topology = plan_topology(
        name="demo", cluster_id=CLUSTER_ID, shards=2, replicas=2, azs=[Az("a"), Az("b"), Az("c")],
        host="127.0.0.1", base_port=7001,
    )  # fmt: skip
    snapshots = SnapshotSettings(retention_days=7)
    save(replace(ClusterConfig(topology, snapshots=snapshots), **settings), directory / "cluster.toml")
    return Launcher(directory)


def keep_settings_in_memory(monkeypatch) -> dict[str, str]:
    """Return a dictionary in which commands keep the cluster's settings, instead of asking nodes."""
    values: dict[str, str] = {}

    def change(launcher, edit) -> Settings:
        for name, value in edit(values).items():
            values.pop(name) if value is None else values.update({name: value})
        return Settings(values, (), {})

    for module in ("control.operations.keys", "backups.commands.known_stores", "control.settings"):
        monkeypatch.setattr(f"azimuth.cluster.{module}.effective_values", lambda launcher: values)
    monkeypatch.setattr("azimuth.cluster.backups.commands.known_stores.change_settings", change)
    return values


class FakeNodes:
    """A fake admin client for all nodes. Node 001 of each shard is its primary, and the others are
    replicas."""

    def __init__(self, launcher: Launcher) -> None:
        self.topology = launcher.topology
        self.clock = SleepClock()
        self.version = VERSION  # of the replicas
        self.asked: list[NodeId] = []
        self.dead: set[NodeId] = set()
        self.cut_off = False  # the primaries are isolated from the majority
        self.replication = admin_pb2.ReplicationStatus()
        self.lagging: set[NodeId] = set()
        self.with_mismatches: set[NodeId] = set()  # primaries whose consistency check has found any
        self.offsets: dict[NodeId, int] = {}  # offset that each node's snapshot covers; 100 by default
        self.histories: dict[str, bytes] = {}  # the encoded history record of each shard that has one
        self.record = SettingsRecord()
        self.users = Access()
        self.is_old_release = False  # it refuses settings that it does not know
        self.change: ReplyHook = lambda node, replies: replies

    def statuses(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, NodeStatus]:
        return {node: self._status(node) for node in nodes if node not in self.dead}

    def settings(self, nodes, timeout_s=1.0):
        reply = admin_pb2.SettingsReply(accepts_changes=True, record=self.record.encode())
        return {node: reply for node in nodes if node not in self.dead}

    def access(self, node):
        return admin_pb2.AccessReply(accepted=True, record=self.users.encode())

    def change_settings(self, node, changes):
        if not self.is_old_release:
            values = {name: value for name, (_, value) in changes.items()}
            self.record = self.record.merged(self.record.successors(values, 0))
        return admin_pb2.SettingsReply(accepted=not self.is_old_release)

    def _status(self, node: NodeId) -> NodeStatus:
        serving = "primary" if node.endswith("001") else "replica"
        applied = 50 if node in self.lagging else 100
        return node_status(
            node=node,
            serving=serving,
            commit_offset=100,
            replication=self.replication,
            applied_offset=applied,
            counters={
                "check_mismatches": int(node in self.with_mismatches),
                "cluster_version": VERSION if serving == "primary" else self.version,
            },
            confirmed=serving == "primary" and not self.cut_off,
        )

    def call_each(self, requests, method, timeout_s):
        assert method == "Cut" and self.version == VERSION
        state = admin_pb2.ShardState(offset=100, stream_crc32c=5)
        return {
            node: admin_pb2.CutReply(state=state, slots=self.manifest(node, b"").slots) for node in requests
        }

    def snapshot(self, node: NodeId, on_reply: OnReply, silent_s: float = 600.0, cut: int = 0) -> None:
        self.asked.append(node)
        for reply in self.change(node, list(self._replies(node))):
            on_reply(reply)

    def _replies(self, node: NodeId) -> Iterator[admin_pb2.SnapshotReply]:
        data = f"data of shard {node[:4]}".encode()
        yield admin_pb2.SnapshotReply(progress=admin_pb2.SnapshotProgress(phase="replaying", done=1, total=2))
        yield admin_pb2.SnapshotReply(
            manifest=self.manifest(node, data).encode(), history=self.histories.get(node[:4], b"").hex()
        )
        yield admin_pb2.SnapshotReply(chunk=data[:4])
        yield admin_pb2.SnapshotReply(chunk=data[4:])

    def manifest(self, node: NodeId, data: bytes) -> Snapshot:
        shard = next(each for each in self.topology.shards if any(n.id == node for n in each.nodes))
        return Snapshot(
            cluster_id=self.topology.cluster_id, shard=shard.id,
            slots=tuple(map(str, shard.slots)), index=7, term=1,
            offset=self.offsets.get(node, 100), stream_crc32c=5, digest="0" * 40,
            engine_version="Valkey 9.1.2", size=len(data),
            sha256=hashlib.sha256(data).hexdigest(),
            crc32c=google_crc32c.value(data), created_ms=1,
        )  # fmt: skip
