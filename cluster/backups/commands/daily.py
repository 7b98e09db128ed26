"""The subprocess that takes a cluster's daily snapshot, like `azimuth snapshot create --automatic`.

backups/process/daily_snapshot.py starts it as `python -m azimuth.cluster.backups.commands.daily CONFIG
SCRATCH NODE DAILY_AT RETENTION_DAYS STORE IDENTITY`. The last four are the settings in effect, which may
differ from those in CONFIG. It prints one JSON object, or a one-line error with exit code 1. Before that it
prints empty lines, which show the node that it makes progress.
"""

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from azimuth.cluster.backups.commands.automatic import create_automatic
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.rewrap import follow_rotation
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.layout_refresh import current_key_provider
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.layout import current_topology
from azimuth.cluster.system.child_command import Heartbeat
from azimuth.cluster.system.config import ClusterConfig, load
from azimuth.cluster.system.security.tls import caller

NICE = 5  # lower priority than the serving engines


@dataclass(frozen=True, slots=True)
class ConfiguredCluster:
    """The configuration and scratch directory of a cluster, as needed to take its daily snapshot. It
    implements `Source`."""

    config: ClusterConfig
    config_path: Path
    directory: Path
    half_restored: str = ""  # a node sees an unfinished restore only by the mark in the shards' logs


def main(argv: Sequence[str]) -> int:
    path, scratch = Path(argv[0]), Path(argv[1])
    node, daily_at, retention_days, location, store_identity = argv[2:]
    os.nice(NICE)
    try:
        config = load(path)
        schedule = replace(
            config.snapshots, daily_at=daily_at, retention_days=int(retention_days), store=location
        )
        config = replace(config, snapshots=schedule)
        store = open_repository(config.snapshots.store_in(path.parent))
        if store_identity:
            store.expect(store_identity)
        identity = caller(config, path.parent, node)
        with AdminClient(config.topology.nodes, identity, cluster_id=config.topology.cluster_id) as admin:
            # This host's cluster.toml may be older than the cluster.
            config = replace(config, topology=current_topology(admin, config.topology))
            provider = current_key_provider(admin, config.topology, config.encryption)
            override = "" if provider == config.encryption else provider
            done = create_automatic(
                store,
                ConfiguredCluster(config, path, scratch),
                admin,
                Heartbeat(),
                datetime.now(UTC),
                override,
            )
            if done.made is not None and provider:
                follow_rotation(store, done.made, current_key_provider(admin, config.topology, provider))
    except AzimuthError as error:
        print(error)
        return 1
    finally:
        with suppress(OSError):
            scratch.rmdir()
    print(
        json.dumps(
            {"name": done.name, "made": done.made is not None, "why": done.why, "deleted": done.deleted}
        )
    )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
