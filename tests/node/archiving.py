"""Writes to an in-memory cluster, and lets it archive its log."""

from functools import partial
from types import SimpleNamespace

import azimuth.cluster.sim.archive.run  # noqa: F401  # registers the script of time marks with the model engine
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.metadata import FixedKey
from azimuth.cluster.archive.session import ArchiveSetup
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.errors import AzimuthError
from tests.node.forming_world import SECOND

POLICY = ArchivePolicy(flush_us=SECOND // 2, idle_flush_ms_max=0, retry_us=1, retry_us_max=1)


def write(world, value="value"):
    """Write a key, and return the PSYNC command of a follower that has it."""
    node = world.primary().node
    assert world.client(world.primary()).call("SET", "key", value) == b"OK"
    return "PSYNC", node.psync.info_fields()["master_replid"], node.replica.stream.offset + 1


def archive_to(store, world, shard="0001"):
    """Turn the archive of `shard` on, with a worker that answers after a millisecond."""

    def run(writer, work, on_done):
        try:
            result = work(writer)
        except AzimuthError as error:
            result = error
        world.at(world.now + 1_000, partial(on_done, result))

    def open_worker(shard):
        cluster = ClusterInfo(world.topology.cluster_id, "demo", plain=False)
        writer = ShardWriter(store, cluster, shard, FixedKey(), POLICY)
        return SimpleNamespace(run=partial(run, writer), close=lambda: None)

    for node in world.nodes(shard):
        node.archiver.configure(ArchiveSetup(partial(open_worker, shard), 1 << 40, POLICY))
