"""Tries a new engine on a snapshot of each shard, before `azimuth upgrade` restarts any node.

The snapshot is streamed from a node into the check that nodes apply to the files of other members. So this
machine needs memory for one value at a time, and stores nothing.

The log is not tried, because it grows until the restart. A node whose new engine rejects a logged write takes
the primary's snapshot instead (node/repairs.py).
"""

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.errors import LaunchError, SnapshotInvalid
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.progress import Progress, within
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.system.valkey.modules import ModuleFile


def try_on_data(
    admin: AdminClient,
    sources: Sequence[NodeStatus],
    engine: Path,
    modules: Sequence[ModuleFile],
    on_progress: Progress,
) -> None:
    """Check that `engine` with `modules` can load the data of each shard that has a node among `sources`.
    Raises LaunchError if it cannot, or if none of a shard's sources sends a snapshot."""
    shards = sorted({it.shard for it in sources})
    for number, shard in enumerate(shards):
        step_progress = within(on_progress, f"shard {shard}", number, len(shards))
        failures = []
        for source in sorted((it for it in sources if it.shard == shard), key=lambda it: it.is_primary):
            step_progress(f"trying the new engine on a snapshot of {source.node}")
            try:
                with closing(RdbCheck(engine, modules, None)) as check:
                    admin.snapshot(source.node, partial(_feed, check))
                    while not check.finish():
                        admin.snapshot(source.node, partial(_feed, check))
                break
            except Unreachable as error:
                failures.append(str(error))
            except (SnapshotInvalid, CheckIncomplete) as error:
                raise LaunchError(
                    f"no node was restarted, because {engine} has not loaded the data of shard {shard}: "
                    f"{error}. Keep the present engine, or try another version"
                ) from None
        else:
            raise LaunchError(f"no node was restarted, because the new engine is untried: {failures[-1]}")


def _feed(check: RdbCheck, reply: admin_pb2.SnapshotReply) -> None:
    if reply.chunk:
        check.feed(reply.chunk)
