"""An encrypted cluster of in-memory nodes, with real stores and a real key file, for backup commands.

The nodes' model engines write no RDB files and run no Lua. So a shard's file is built here from its
primary's keys and manifest fields, and from the cluster's current library.
"""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import azimuth.cluster.sim.archive.run  # noqa: F401  # registers the script of time marks with the model engine
from azimuth.cluster.archive.commands.keys import StoredKey
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.session import ArchiveSetup
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.backups.commands.known_stores import open_for_writing
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import check_provider
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.pb.admin_pb2 import KeysReply, SnapshotReply
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from azimuth.cluster.system.config import SnapshotSettings
from tests.backups.fake_nodes import FakeNodes, keep_settings_in_memory, make_launcher
from tests.node.forming_world import SECOND, FormingWorld
from tests.rdb.samples import rdb_file, record, strings

SHARDS = ("0001", "0002")
POLICY = ArchivePolicy(retry_us=1, retry_us_max=1, idle_flush_ms_max=0, prune_us=SECOND, margin_ms=0)


def key_record(key, value):
    return record(0, key, strings(value))


def library_record(version):
    code = b"#!lua name=shop\nredis.register_function('version', function() return %d end)" % version
    return b"\xf5" + strings(code)


class BackupWorld(FakeNodes):
    """The cluster, and its admin client. The store "main" has its archive and its daily snapshots."""

    def __init__(self, seed, home, monkeypatch):
        self.home, self.nodes = home, FormingWorld(seed, shards=2)
        self.key_file = home / "master.keys"
        self.provider = f"file:{self.key_file}"
        self.library_version = 0
        self.is_archiving = False  # the current request to a store is a node's
        check_provider(self.provider)
        schedule = SnapshotSettings(retention_days=1, store=str(home / "main"))
        self.launcher = make_launcher(
            home / "cluster", topology=self.nodes.topology, encryption=self.provider, snapshots=schedule
        )
        super().__init__(self.launcher)
        monkeypatch.setattr(Launcher, "admin", lambda launcher: nullcontext(self))
        keep_settings_in_memory(monkeypatch)
        self._archive, _ = RepositoryStore(self.store("main")), self.store("other")
        for shard in SHARDS:
            self.start_archiving(shard)

    def store(self, name):
        return open_for_writing(self.launcher, str(self.home / name), print)

    def node(self, shard):
        return self.nodes.primary(shard).node

    def call(self, shard, *words):
        client = self.nodes.client(self.nodes.primary(shard))
        reply = client.call(*words)
        client.hang_up()
        return reply

    def data(self, shard):
        return {key: self.call(shard, "GET", key) for key in self.call(shard, "KEYS", "*")}

    def start_archiving(self, shard):
        """Archive the log of `shard` with a retention of one millisecond, and wait until the shard serves."""
        cluster = ClusterInfo(self.topology.cluster_id, self.topology.name, plain=False)

        def open_worker():
            key = StoredKey(self._archive, cluster.cluster_id, self.provider)
            writer = ShardWriter(self._archive, cluster, shard, key, POLICY)
            return SimpleNamespace(run=partial(self._run_writer, writer), close=lambda: None)

        for node in self.nodes.nodes(shard):
            node.archiver.configure(ArchiveSetup(open_worker, 1, POLICY))
        node = self.node(shard)
        self.nodes.run_until(lambda: node.archiver.marker.archived.time_ms)

    def _run_writer(self, writer, work, on_done):
        self.is_archiving = True
        try:
            result = work(writer)
        except AzimuthError as error:
            result = error
        self.is_archiving = False
        self.nodes.at(self.nodes.now + 1_000, partial(on_done, result))

    def keys(self, nodes, provider=""):
        return {node: KeysReply(provider=self.provider) for node in nodes}

    def slots(self, nodes):
        return {}

    def snapshot(self, node, on_reply, silent_s=0):
        shard = node[:4]
        data = rdb_file(
            11, library_record(self.library_version), *(key_record(*it) for it in self.data(shard).items())
        )
        origin, offset = self.node(shard)._origin(), self.node(shard).replica.commit_offset
        fields = {name: getattr(origin, name) for name in ("slots", "moves")}
        manifest = replace(self.manifest(node, data), offset=offset, digest=NO_DIGEST, **fields)
        on_reply(SnapshotReply(manifest=manifest.encode(), history=origin.history))
        on_reply(SnapshotReply(chunk=data))
