"""Restores a cluster's data at a point in time from its log archive.

The plan is replayed into data files (replayer.py). From there on this is the restore of a snapshot
(backups/commands/restore/), into any number of shards. It gets the users and settings of that time.
"""

import time
from collections.abc import Sequence

from azimuth.cluster.archive.commands.choose import Choice
from azimuth.cluster.archive.commands.keys import open_keys, read_key
from azimuth.cluster.archive.commands.replayer import Replayer
from azimuth.cluster.archive.profiles import read_profiles
from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import working_provider
from azimuth.cluster.backups.commands.needed_modules import check_target_has
from azimuth.cluster.backups.commands.restore.protection import note_stores
from azimuth.cluster.backups.commands.restore.run import Restored, check_up, check_vacant, restore_sources
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.backups.profile import ClusterProfile, decode_profile
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, plan
from azimuth.cluster.shard.modules import without_arguments
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules


def open_profile_at(choice: Choice, key_providers: Sequence[str]) -> ClusterProfile:
    """Return the cluster's profile at the chosen time. `key_providers` are tried for the archive's key.
    Raises SnapshotInvalid."""
    store, cluster_id = choice.catalog.store, choice.cluster.cluster_id
    provider = working_provider("the log archive", read_key(store, cluster_id), key_providers)
    stored = read_profiles(store, cluster_id, choice.plan, open_keys(store, cluster_id, provider))
    return max(
        (decode_profile(data, provider) for data in stored),
        key=lambda profile: profile.access.version,
        default=ClusterProfile(plain=choice.cluster.plain, key_provider=provider),
    )


class TimeRestore:
    """A restore of one plan into a new cluster with `options`, or into the launcher's empty cluster if that
    is None. Its methods raise AzimuthError."""

    def __init__(
        self,
        choice: Choice,
        launcher: Launcher,
        options: UpOptions | None,
        key_providers: Sequence[str],
        profile: ClusterProfile,
        location: str,
    ) -> None:
        """Check the target, the archive's key and the engine. `key_providers` are tried for that key.
        `location` is that of the archive's store."""
        self._choice = choice
        self._location = location
        self._launcher = launcher
        self._options = options
        self.profile = profile
        if options is None:
            check_up(launcher)
            engine, modules = (
                launcher.config.engine_path,
                find_modules(launcher.config.modules, launcher.directory),
            )
        else:
            check_vacant(launcher)
            engine, modules = options.engine, find_modules(options.modules)
        check_target_has(choice.label, without_arguments(choice.plan.modules), launcher, options)
        self.replayer = Replayer(choice, find_engine(engine), modules, key_providers)

    def run(self, report: Report, login: Login | None, *, shift_expiry: bool, may_pause: bool) -> Restored:
        """Restore the data. With `shift_expiry`, keys get the time to live that they had at that time."""
        begin = time.monotonic()
        if self._options is not None:
            plan(self._options)  # finds a wrong option or a busy port before the replay, not after it
        shift_ms = time.time_ns() // 1_000_000 - self._choice.plan.time_ms if shift_expiry else 0
        with self.replayer.sources(max(0, shift_ms), report) as sources:
            done = restore_sources(
                sources,
                self._launcher,
                self._options,
                report,
                login,
                begin,
                may_pause=may_pause,
                profile=self.profile,
            )
        note_stores(self._launcher, self.profile, self._location)
        return done
