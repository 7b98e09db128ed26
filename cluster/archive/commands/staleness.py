"""Checks that the archive of a running cluster still grows, for `azimuth snapshot verify --to-time
latest`."""

from typing import Final

from azimuth.cluster.archive.archiver import LAG_MS_MAX
from azimuth.cluster.archive.commands.choose import RUNNING_LAG_MS
from azimuth.cluster.archive.commands.times import age_text
from azimuth.cluster.archive.writer import ArchivePolicy
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import ask

AGE_MS_MAX: Final = ArchivePolicy().idle_flush_ms_max + LAG_MS_MAX


def why_stale(launcher: Launcher, cluster_id: str, age_s: int) -> str:
    """Return why an archive whose newest restorable time is `age_s` old does not keep up with its cluster.
    Returns "" if it does, or if the launcher has no running cluster with `cluster_id`."""
    if not launcher.exists() or launcher.topology.cluster_id != cluster_id:
        return ""
    try:
        with launcher.admin() as admin:
            nodes = sorted(ask(launcher.topology, admin, launcher.node_ids()))
            replies = list(admin.archive(nodes, pause_writes=False).values()) if nodes else []
    except AzimuthError:  # for example, this user cannot read the cluster's certificates
        return ""
    if not replies:
        return ""
    if not any(reply.enabled for reply in replies):
        return "its archive is turned off"
    failure = next((reply.failure for reply in replies if reply.active and reply.failure), "")
    if failure and age_s * 1000 > RUNNING_LAG_MS:
        return f"it cannot archive its log ({failure})"
    return f"this store has received nothing for {age_text(age_s)}" if age_s * 1000 > AGE_MS_MAX else ""
