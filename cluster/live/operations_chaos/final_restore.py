"""Ends a run with a backup, which must restore to the right data with only the newest master key.

The cluster is encrypted and saved while its clients write. Then its master key is rotated, the old key is
deleted, and the snapshot is restored into a new cluster with another number of shards, where clients
log in as before.
"""

import time
from contextlib import closing
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore.run import restore_set
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import Address, Connection, Lost, Security
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.operations_chaos.goals import FIRST_SHARD, REPLY_S, ClusterState, NoEvidence
from azimuth.cluster.live.operations_chaos.plan import Command, Task
from azimuth.cluster.live.preload import PreloadedKeys
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.system.directory import save_atomically
from azimuth.cluster.types import SLOT_COUNT

SNAPSHOT: Final = "final"
LIST_FUNCTIONS: Final = ("FUNCTION", "LIST", "WITHCODE")


def read_functions(state: ClusterState) -> object:
    """Return the cluster's function libraries. Raises NoEvidence if its first shard does not answer."""
    if isinstance(reply := state.call(FIRST_SHARD, *LIST_FUNCTIONS), Exception):
        raise NoEvidence(str(reply))
    return reply


class FinalRestore:
    """The last backup of a run. Its store and its key file are in the directory `home`."""

    def __init__(self, home: Path) -> None:
        self._store = DirectoryRepository(home / "store")
        self._key_file = home / "master.keys"

    def task(self) -> Task:
        """Return the commands that make the backup. `describe_differences` checks their common goal."""
        commands = (
            ("keys", "enable", "--key", f"file:{self._key_file}"),
            ("snapshot", "create", SNAPSHOT, "--store", self._store.location),
            ("keys", "rotate"),
        )
        return [Command(words, lambda state: "") for words in commands]

    def describe_differences(self, keys: PreloadedKeys, functions: object) -> str:
        """Restore the backup into one shard, and describe how it differs from `keys` and `functions`.
        Returns "" if it does not."""
        save_atomically(self._key_file, self._key_file.read_bytes().splitlines(keepends=True)[-1])
        with TemporaryClusters() as temporary:
            launcher = temporary.launcher()
            options = UpOptions(shards=1, replicas=0, port=free_base_port(1, 0, DEFAULT_AZS))
            try:
                restore_set(self._store, SNAPSHOT, launcher, options, no_report)
                (address,) = (it.client_address for it in launcher.topology.nodes if not it.journal_only)
                config = launcher.config
                authority = str(config.tls_in(launcher.directory) / "ca.crt") if config.tls else None
                security = Security(logs_in=True, authority=authority)
                restored = keys.in_other_cluster(lambda: dict.fromkeys(range(SLOT_COUNT), address), security)
                if problem := restored.describe_differences():
                    return problem
                return (
                    "" if _functions_at(address, security) == functions else "the function libraries differ"
                )
            except (AzimuthError, OSError, Lost) as error:
                return str(error)


def _functions_at(address: Address, security: Security) -> object:
    timeout_s, command = REPLY_S * slowness(), pack([word.encode() for word in LIST_FUNCTIONS])
    with closing(Connection(address, timeout_s, security)) as connection:
        return connection.exchange(command, 1, time.monotonic() + timeout_s)[0]
