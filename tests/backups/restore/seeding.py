"""Seeds the directory of a new cluster from a snapshot, without starting its nodes."""

from azimuth.cluster.access.acl import Access
from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import new_cluster
from azimuth.cluster.backups.commands.restore.new_cluster import ShardFile, Source
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, check_provider, free_base_port, plan


def options(shards: int) -> UpOptions:
    return UpOptions(shards=shards, port=free_base_port(shards, 2, DEFAULT_AZS))


def seed(launcher: Launcher, wanted: UpOptions, *sources: Source) -> list[ShardFile]:
    config = plan(wanted)
    check_provider(config.encryption)
    launcher.create(config)
    files, _ = new_cluster.seed(
        launcher, sources, lambda scratch, label, functions: None, no_report, Access()
    )
    return list(files.values())
