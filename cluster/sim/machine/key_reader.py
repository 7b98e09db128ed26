"""Reads the large keys of a simulated slot move from a snapshot."""

from collections.abc import Callable, Iterator
from contextlib import suppress

import msgpack

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.commands import KeyCommands
from azimuth.cluster.rdb.values import NO_EXPIRY
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.move import MAGIC


class ModelKeyReader:
    """The `KeyReader` (rdb/exact_copy.py) for a model engine's snapshot. Each key is one RESTORE."""

    def __init__(self, wants: Callable[[bytes], bool], restore_options: object) -> None:
        self.position = 0
        self.is_complete = False
        self._wants = wants
        self._data = b""

    def feed(self, chunk: bytes) -> Iterator[KeyCommands]:
        self._data += chunk
        self.position += len(chunk)
        db = Keyspace(lambda members, count: members[:count])
        with suppress(EngineError):  # the file is still incomplete
            model_snapshot.load(db, self._data, newer=True)
            self.is_complete = True
        for key in filter(self._wants, db.data):
            payload = MAGIC + msgpack.packb(model_snapshot.canonical(db.data[key]))
            restore = [b"RESTORE", key, b"0", payload, b"REPLACE", b"ABSTTL"]
            yield KeyCommands(0, key, db.expires.get(key, NO_EXPIRY), [restore])
