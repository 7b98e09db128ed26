"""Checks that the snapshots which are taken during each step are consistent cuts.

One client creates numbered keys, which are spread over all slots. It sends each write after the reply for the
previous one. So a snapshot must have the numbers from 0 on without a gap, up to at least the last one that
was acknowledged before its step began. It must also have every key of the cluster only once.
"""

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.catalog import delete_set, fetched, list_sets, load_set
from azimuth.cluster.backups.commands.rdb_records import Reader
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import Address, Connection, Security
from azimuth.cluster.live.operations_chaos.goals import ClusterState
from azimuth.cluster.live.operations_chaos.plan import Command, Task
from azimuth.cluster.shard.routing.slots import key_slot, keys_in, parse_slot_range, slots_in
from azimuth.cluster.sim.model.parser import pack

PREFIX: Final = b"azimuth-ordered:"
SNAPSHOTS: Final = 2  # in each step
PAUSE_S: Final = 0.002
RETRY_S: Final = 0.1
REPLY_S: Final = 6.0  # longer than any hold


def describe_violation(shards: Mapping[str, tuple[list[str], list[bytes]]], acknowledged: int) -> str:
    """Return why a snapshot is no consistent cut, or "". `shards` has each shard's slots and keys."""
    numbers: list[int] = []
    for shard, (slots, keys) in shards.items():
        if foreign := set(keys).difference(keys_in(slots_in([*map(parse_slot_range, slots)]), keys)):
            return f"shard {shard} has the key {min(foreign)!r} of another shard"
        numbers += (int(key.removeprefix(PREFIX)) for key in keys if key.startswith(PREFIX))
    newest = max(numbers, default=-1)
    if missing := set(range(newest)).difference(numbers):
        return f"it has write {newest}, and lacks write {min(missing)}, which was acknowledged before"
    return f"it lacks write {newest + 1}, which is older than itself" if newest + 1 < acknowledged else ""


class CutCheck:
    """The client and the snapshots of one run. The store is in the directory `home`."""

    def __init__(self, home: Path, primaries: Callable[[], dict[int, Address]], security: Security) -> None:
        self._store = DirectoryRepository(home / "cuts")
        self._primaries, self._security = primaries, security
        self._acknowledged = 0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._write, name="ordered-writes", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _write(self) -> None:
        while not self._closed.is_set():
            with suppress(OSError, KeyError, AzimuthError):
                self._write_until_refused(self._primaries())
            self._closed.wait(RETRY_S)

    def _write_until_refused(self, primaries: Mapping[int, Address]) -> None:
        connections: dict[Address, Connection] = {}
        with ExitStack() as stack:
            while not self._closed.wait(PAUSE_S):
                key = b"%s%d" % (PREFIX, self._acknowledged)
                if (address := primaries[key_slot(key)]) not in connections:
                    connection = Connection(address, REPLY_S, self._security)
                    connections[address] = stack.enter_context(closing(connection))
                deadline = time.monotonic() + REPLY_S
                if connections[address].exchange(pack([b"SET", key, b""]), 1, deadline) != [b"OK"]:
                    return
                self._acknowledged += 1

    def task(self, step: int) -> Task:
        """Return the commands that take the snapshots of `step`, and delete those of the previous step."""
        for found in list_sets(self._store).sets:
            delete_set(self._store, found.name)
        return [
            Command(
                ("snapshot", "create", name, "--store", self._store.location),
                partial(self._check, name, self._acknowledged),
            )
            for name in (f"step-{step}-{number}" for number in range(SNAPSHOTS))
        ]

    def _check(self, name: str, acknowledged: int, state: ClusterState) -> str:
        shards = {}
        for piece in load_set(self._store, name).pieces:
            with fetched(self._store, name, piece) as file:
                keys = [key for batch in Reader().read(file.pieces()) for key in batch.keys]
            shards[piece.snapshot.shard] = [*piece.snapshot.slots], keys
        return describe_violation(shards, acknowledged)
