"""The child process through which a primary writes its shard's archive (runtime/archive.py).

Its standard input is a socket to the node. It receives a `WorkerConfig` and then calls of `ShardWriter`, all
pickled, and answers each call with its result or its error. It exits when the node closes the socket.
"""

import os
import signal
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection

from azimuth.cluster.control.archive.keys import open_or_create_keys
from azimuth.cluster.control.archive.store import RepositoryStore
from azimuth.cluster.control.snapshots.locations import open_repository
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.system.process_setup import leave_no_core
from azimuth.cluster.shard.archive.writer import ArchivePolicy, ShardWriter


def serve(connection: Connection) -> None:
    location, cluster, shard, key_provider = connection.recv()
    if key_provider:
        leave_no_core()
    writer = None
    while True:
        work = connection.recv()
        try:
            if writer is None:
                store = RepositoryStore(open_repository(location))
                open_keys = partial(open_or_create_keys, store, cluster.cluster_id, key_provider)
                writer = ShardWriter(store, cluster, shard, open_keys, ArchivePolicy())
            connection.send(work(writer))
        except AzimuthError as error:
            connection.send(AzimuthError(str(error)))


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # a node that is stopping still archives
        signal.signal(number, signal.SIG_IGN)
    with Connection(os.dup(0)) as connection, suppress(EOFError, ConnectionError):
        serve(connection)


if __name__ == "__main__":
    main()
