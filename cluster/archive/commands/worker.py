"""The child process through which a primary writes its shard's archive (archive/process/runner.py).

Its standard input is a socket to the node. It receives a `WorkerConfig` and then calls of `ShardWriter`, all
pickled, and answers each call with its result or its error. It exits when the node closes the socket.
"""

import os
import signal
import time
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from azimuth.cluster.archive.commands.keys import StoredKey
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import shard_folder
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.store import DirectoryRepository, StoreError
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.process_setup import leave_no_core

CLEANUP_INTERVAL_S: Final = 3_600
TEMPORARY_AGE_S: Final = 86_400  # far longer than any write takes, also that of a former primary


def serve(connection: Connection) -> None:
    location, cluster, shard, key_provider, identity = connection.recv()
    if key_provider:
        leave_no_core()
    writer, repository, next_cleanup_s = None, None, time.monotonic()
    while True:
        work = connection.recv()
        try:
            if writer is None:
                repository = open_repository(location)
                if identity:
                    repository.expect(identity)
                store = RepositoryStore(repository)
                key = StoredKey(store, cluster.cluster_id, key_provider)
                writer = ShardWriter(store, cluster, shard, key, ArchivePolicy())
            assert repository is not None
            if not identity:
                identity = repository.adopt()
            connection.send(identity if work is None else work(writer))
        except AzimuthError as error:
            connection.send(AzimuthError(str(error)))
        if isinstance(repository, DirectoryRepository) and time.monotonic() >= next_cleanup_s:
            next_cleanup_s = time.monotonic() + CLEANUP_INTERVAL_S
            with suppress(StoreError):  # the writer's own calls report a store that fails
                repository.delete_temporary_files(shard_folder(cluster.cluster_id, shard), TEMPORARY_AGE_S)


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # a node that is stopping still archives
        signal.signal(number, signal.SIG_IGN)
    with Connection(os.dup(0)) as connection, suppress(EOFError, ConnectionError):
        serve(connection)


if __name__ == "__main__":
    main()
