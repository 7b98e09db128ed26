"""Checks a log archive before a command deletes a shard's nodes, or the archive itself.

A primary (archive/process/runner.py) runs this module as a child process with the arguments of
`verify_shard`, because the command may have no access to the store or the master key.
"""

import sys
import time
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.commands.feed import replay_into
from azimuth.cluster.archive.commands.keys import open_keys
from azimuth.cluster.archive.commands.listing import with_relisting
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.objects import ArchiveStore
from azimuth.cluster.archive.plan import NotRestorable, plan_shard_replay
from azimuth.cluster.archive.replay import REPLAYED, ReplayReader
from azimuth.cluster.archive.takeover import FLUSHES_OVERDUE
from azimuth.cluster.archive.writer import ArchivePolicy
from azimuth.cluster.archive.writer_records import last_writes
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.runtime.memory.limits import (
    anonymous_bytes,
    exhausted_pool,
    memory_pools,
    prefer_for_oom_kill,
)
from azimuth.cluster.system.child_command import Heartbeat
from azimuth.cluster.system.config import load
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import EMPTY_RDB, check_engine, find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.types import ShardId

OVERDUE_MS: Final = FLUSHES_OVERDUE * ArchivePolicy().flush_us // 1000
POLL_S: Final = 2.0


class _LowMemory(Exception):
    """The temporary engine is about to exhaust the memory of the host or cgroup."""


def verify_shard(config_path: Path, location: str, key_provider: str, shard: ShardId, time_ms: int) -> bool:
    """Replay the archive of `shard` up to `time_ms` in a temporary engine. A restore of that time would skip
    a shard without slots. Raises AzimuthError.

    The node's engine may still hold the memory of the keys that it has given away. If a second copy does not
    fit, the objects are only decrypted and compared with their checksums. Returns whether they were replayed.
    """
    config = load(config_path)
    catalog = Catalog(RepositoryStore(open_repository(location)), config.topology.cluster_id)
    plan = partial(plan_shard_replay, shard=shard, time_ms=time_ms)
    try:
        replay = with_relisting(catalog, plan)
    except NotRestorable:  # a listing can miss a segment that is being replaced
        catalog.refresh()
        replay = with_relisting(catalog, plan)
    keys = open_keys(catalog.store, catalog.cluster_id, key_provider)
    binary, modules = find_engine(config.engine_path), find_modules(config.modules, config_path.parent)
    open_reader, heartbeat = partial(ReplayReader, catalog, replay, keys, check_engine(binary)), Heartbeat()

    def check_memory(pid: int, sent_bytes: int) -> None:
        heartbeat()
        if exhausted_pool(memory_pools(), anonymous_bytes(pid)):
            raise _LowMemory

    with scratch_directory("restore") as directory, suppress(_LowMemory):
        (empty := directory / "empty.rdb").write_bytes(EMPTY_RDB)
        with loaded(binary, DataFile(empty), f"the archive of shard {shard}", modules=modules) as scratch:
            prefer_for_oom_kill(pid := scratch.client.info("server")["process_id"])
            replay_into(scratch.client, open_reader(), replay.offset, partial(check_memory, pid))
            return True
    reader = open_reader()
    for _ in chain(reader.base_file(), reader.effects()):
        heartbeat()
    return False


def watch_for_writer(store: ArchiveStore, cluster_id: str, on_progress: Progress) -> bool:
    """Wait until a cluster adds to its archive or all next segments are overdue, and return whether it has
    added anything. A segment that ends before this call may be the last one, so it only extends the wait."""
    started_ms = now_ms = time.time_ns() // 1_000_000
    first = last_writes(store, cluster_id)
    writes = first | last_writes(store, cluster_id)  # one listing can miss a segment that is being replaced
    while not any(time_ms > started_ms for time_ms, _ in writes - first):
        # The writer's clock may have been far ahead.
        due_ms = max((min(time_ms, started_ms) + idle_ms for time_ms, idle_ms in writes), default=0)
        if (left_ms := due_ms + OVERDUE_MS - now_ms) < 0:
            return False
        on_progress(f"waiting up to {left_ms // 1000 + 1} s to see whether a cluster writes the archive")
        time.sleep(POLL_S)
        now_ms = time.time_ns() // 1_000_000
        writes |= last_writes(store, cluster_id)
    return True


if __name__ == "__main__":
    try:
        if verify_shard(Path(sys.argv[1]), sys.argv[2], sys.argv[3], ShardId(sys.argv[4]), int(sys.argv[5])):
            print(REPLAYED)
    except AzimuthError as error:
        sys.exit(str(error))
