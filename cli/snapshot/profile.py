"""The messages about the users and settings that a restore takes from its backup."""

from azimuth.cli.options import BACKUP_PARTS
from azimuth.cli.snapshot.stores import warn
from azimuth.cluster.backups.profile import NO_PASSWORD, ClusterProfile
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import counted


def warn_if_missing(what: str, profile: ClusterProfile) -> None:
    """Warn if the backup `what` does not say how its cluster was protected."""
    if not profile.is_stored:
        warn(f"{what} has no users or settings, so none are restored. Give --tls or --plain if you need them")


def kept_parts(profile: ClusterProfile) -> list[str]:
    """Return the parts of a backup that a restore with `profile` keeps."""
    return [part for part in BACKUP_PARTS if profile.without([part]) != profile]


def describe_kept(profile: ClusterProfile, launcher: Launcher, *, is_new: bool) -> list[str]:
    """Return the lines that tell what a restored cluster has kept, and what its clients need."""
    parts = kept_parts(profile)
    lines = [f"kept from the backup: {', '.join(parts)}"] if parts else []
    if is_new and launcher.config.tls:
        lines.append(f"clients must trust {launcher.config.tls_in(launcher.directory) / 'ca.crt'}")
    if count := sum(user.by_token for user in profile.access.admitted().values()):
        lines.append(f"a backup has no IAM keys: `azimuth iam` makes one for {counted(count, 'user')}")
    if names := [name for name, user in profile.access.admitted().items() if user.passwords == NO_PASSWORD]:
        lines.append(f"an export has no passwords: `azimuth user update` sets one for {', '.join(names)}")
    return lines
