"""An encrypted cluster of in-memory nodes, with real stores and a real key file, for backup commands.

The nodes' model engines write no RDB files and run no Lua. So a shard's file is built here from a
node's committed log and manifest fields, and from the cluster's current library. The holds of a consistent
cut are the nodes' own.
"""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

import azimuth.cluster.sim.archive.run  # noqa: F401  # registers the script of time marks with the model engine
from azimuth.cluster.archive.commands.keys import StoredKey
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.session import ArchiveSetup
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.backups.commands.known_stores import open_for_writing
from azimuth.cluster.backups.consistent_cut import state_of
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import check_provider
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.admin import NodeAdmin
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.runtime.pb.admin_pb2 import CutReply, CutRequest, KeysReply, SnapshotReply
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.model.replay import replayed
from azimuth.cluster.system.config import SnapshotSettings
from tests.backups.fake_nodes import FakeNodes, keep_settings_in_memory, make_launcher
from tests.node.forming_world import SECOND, FormingWorld
from tests.rdb.samples import rdb_file, record, strings

SHARDS = ("0001", "0002")
ORDERED_KEYS = (b"{b}order", b"{a}payment", b"{c}invoice", b"{d}shipment")  # at first in alternate shards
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
        self.on_request = lambda: None  # called before each request for a cut or a snapshot
        self._saved = {}  # the manifest, the history and the file, by node and cut
        self.is_archiving = False  # the current request to a store is a node's
        check_provider(self.provider)
        schedule = SnapshotSettings(retention_days=1, store=str(home / "main"))
        self.launcher = make_launcher(
            home / "cluster", topology=self.nodes.topology, encryption=self.provider, snapshots=schedule
        )
        super().__init__(self.launcher)
        self.clock = SimpleNamespace(
            sleep=lambda seconds: self.nodes.run(int(seconds * SECOND)), slowness=lambda: 1
        )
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

    def statuses(self, nodes, timeout_s=0):
        primaries = [self.node(shard).node_id for shard in sorted({node[:4] for node in nodes})]
        return {
            node: replace(
                self._status("0001-001" if node in primaries else "0001-002"), node=node, commit_offset=0
            )
            for node in nodes
        }

    def call_each(self, requests, method, timeout_s):
        replies = {}
        for node, request in requests.items():
            self.on_request()
            replies[node] = self._answer(self.nodes.members[node].node, request)
        return replies

    def _answer(self, node, request):
        if request.step == CutRequest.PREPARE:
            return CutReply()
        if request.step == CutRequest.SAVE:
            self.nodes.run(SECOND // 100 * (node.replica.stream.index < request.index))
            manifest, _, _ = self._saved[node.node_id, request.cut] = self._save(node)
            return CutReply(state=state_of(manifest), slots=manifest.slots)

        async def sleep(seconds):
            self.clock.sleep(seconds)

        with pytest.raises(StopIteration) as end:
            NodeAdmin(node, None, sleep).Cut(request).send(None)
        return end.value.value

    def _save(self, node):
        """Return the manifest, the history and the file of the state that `node` has committed."""
        stream, origin = node.replica.stream, node._origin()
        entries = node.raft.entries(1, stream.index, 1 << 30)
        effects = b"".join(it.payload[HEADER_BYTES:] for it in entries if it.kind is EntryKind.EFFECTS)
        records = (key_record(row[0], row[3]) for row in replayed(b"", effects))
        data = rdb_file(11, library_record(self.library_version), *records)
        manifest = replace(
            self.manifest(node.node_id, data), offset=stream.offset, stream_crc32c=stream.crc,
            digest=NO_DIGEST, slots=origin.slots, moves=origin.moves,
        )  # fmt: skip
        return manifest, origin.history, data

    def snapshot(self, node, on_reply, silent_s=0, cut=0):
        self.on_request()
        manifest, history, data = self._saved[node, cut] if cut else self._save(self.node(node[:4]))
        on_reply(SnapshotReply(manifest=manifest.encode(), history=history))
        on_reply(SnapshotReply(chunk=data))


class OrderedWriter:
    """A client that writes the same number to each of `ORDERED_KEYS`, each after the reply for the previous
    one, and then does so with the next number."""

    def __init__(self, nodes):
        self._nodes = nodes
        self._acknowledged = 0
        self._clients = {}  # by node
        self._is_running = self._is_stopping = False

    def start(self):
        """Start writing, and wait until each key has been written again."""
        self._is_stopping, wanted = False, self._acknowledged + 2 * len(ORDERED_KEYS)
        if not self._is_running:
            self._is_running = True
            self._send()
        self._nodes.run_until(lambda: self._acknowledged >= wanted)

    def stop(self):
        self._is_stopping = True
        self._nodes.run_until(lambda: not self._is_running)
        while self._clients:
            self._clients.popitem()[1].hang_up()

    def _send(self):
        number, place = divmod(self._acknowledged, len(ORDERED_KEYS))
        key, members = ORDERED_KEYS[place], self._nodes.members.values()
        self._is_running = not self._is_stopping
        owners = [
            it for it in members if it.node.is_primary and it.node.shard_map.owner(key_slot(key)) == it.id[:4]
        ]
        if self._is_running and owners:
            owner = max(owners, key=lambda it: it.node.raft.term)
            if (client := self._clients.get(owner.node)) is None or client.closed:
                client = self._clients[owner.node] = self._nodes.client(owner)
            client.replies.clear()
            client.send("SET", key, number)
            self._poll(client)
        elif self._is_running:
            self._nodes.at(self._nodes.now + 20_000, self._send)

    def _poll(self, client):
        if client.replies or client.closed:
            self._acknowledged += client.replies == [b"OK"]
            self._nodes.at(self._nodes.now + 2_000, self._send)
        else:
            self._nodes.at(self._nodes.now + 2_000, partial(self._poll, client))
