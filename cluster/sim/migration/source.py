"""A modelled source of a migration: one Redis server or cluster shard, as its replicas see it.

The source writes counters, lists, transactions and expiring keys at random. It remembers its data at every
offset of every replication id, so that the checker can look up what a position should hold.
"""

import random
from collections.abc import Callable, Sequence
from itertools import count, islice

import msgpack

from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.migration.record import Source
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model import data, move
from azimuth.cluster.sim.model.effects import as_stream
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.model.snapshot import canonical, value_of

KEY_PREFIX = b"migrated:"
KEYS_PER_KIND = 4
# (database, key) -> (expiry, encoded type and content)
Data = dict[tuple[int, bytes], tuple[int | None, bytes]]
Words = list[bytes]


def data_of(db: Keyspace) -> Data:
    """Return the keys of `db` that belong to a migration, in a form that can be compared."""
    found, selected = {}, db.database
    for database in db.databases:
        db.select(database)
        for key, value in db.data.items():
            if key.startswith(KEY_PREFIX):
                found[database, key] = (db.expires.get(key), msgpack.packb(canonical(value)))
    db.select(selected)
    return found


class SimSource:
    def __init__(
        self, spec: Source, databases: Sequence[int], wall_ms: Callable[[], int], rng: random.Random
    ) -> None:
        """Create a source that has some keys in the slots of `spec` and in `databases`."""
        self.spec = spec
        self.replication_id = ""
        self.stream = bytearray()  # all of it, although only the backlog is offered to replicas
        self.backlog_bytes = rng.choice((200, 2_000, 1 << 20))
        self.history: dict[tuple[str, int], Data] = {}  # by replication id and offset
        self.on_changed: list[Callable[[], None]] = []
        self.connection_number = 0  # changes when the source drops its replicas
        self._databases = databases
        self._wall_ms = wall_ms
        self._rng = rng
        self._previous = ("", 0)  # the id before a failover, and the offset up to which it is valid
        self._selected: int | None = None  # in the stream
        self._boundaries: list[tuple[int, int | None]] = []  # offsets of this id, with `_selected` there
        self._db = _keyspace({})
        kinds = ("counter", "list", "lease", "text", "anchor")
        self._keys = {kind: self._keys_in_slots(kind) for kind in kinds}
        self._change_id()
        self._execute([self._anchor()])
        for _ in range(rng.randrange(30)):
            self.write()

    def has_key(self, key: bytes) -> bool:
        return any(first <= key_slot(key) <= last for first, last in self.spec.slots)

    def _keys_in_slots(self, kind: str) -> list[bytes]:
        names = (b"%b%b:%d" % (KEY_PREFIX, kind.encode(), number) for number in count())
        return list(islice(filter(self.has_key, names), KEYS_PER_KIND))

    @property
    def data(self) -> Data:
        return self.history[self.replication_id, len(self.stream)]

    # -- writes --------------------------------------------------------------------------------------------

    def write(self) -> None:
        """Execute a random command or transaction."""
        chance = self._rng.random()
        commands = [self._draw_command() for _ in range(1 if chance < 0.7 else 3)]
        if chance > 0.985:
            flush = self._rng.choice(([b"FLUSHALL"], [b"FLUSHDB"]))
            commands[1:1] = [flush, self._anchor()]
        self._execute(commands)

    def _anchor(self) -> Words:
        """Return the write of a key that always exists. An empty source would stop the migration."""
        return [b"INCR", self._keys["anchor"][0]]

    def _draw_command(self) -> Words:
        rng, keys = self._rng, self._keys
        value, lease = b"%d" % rng.randrange(1000), rng.choice(keys["lease"])
        lifetime_ms = b"%d" % rng.choice((5, 50, 500, 100_000))
        first, second = rng.sample(keys["text"], 2)
        commands: list[Words] = [
            [b"INCR", rng.choice(keys["counter"])],
            [b"INCR", rng.choice(keys["counter"])],
            [b"RPUSH", rng.choice(keys["list"]), value],
            [b"LPOP", rng.choice(keys["list"])],
            [b"SET", lease, value, b"PX", lifetime_ms],
            [b"PEXPIRE", lease, lifetime_ms],
            [b"INCR", lease],
            [b"MSET", first, value, second, value],
            [b"DEL", first, second],
        ]
        return rng.choice(commands)

    def write_unsupported(self) -> None:
        """Write a key in a transaction, with an option that the target's engine rejects only at EXEC."""
        marked = [b"SET", self._keys["anchor"][1], b"1"]
        self._execute([self._draw_command(), marked], {tuple(marked): [*marked, b"NEWOPTION"]})

    def _execute(self, commands: list[Words], as_sent: dict[tuple[bytes, ...], Words] | None = None) -> None:
        db = self._db
        db.now_ms = self._wall_ms()
        db.select(self._rng.choice(self._databases))
        for words in commands:
            db.run(words, lambda words=words: data.HANDLERS[words[0].lower()](db, words))  # type: ignore[misc]
        effects = [(database, (as_sent or {}).get(tuple(words), words)) for database, words in db.effects]
        db.effects = []
        if len(effects) == 1 and effects[0][0] != self._selected:  # a position may also follow this SELECT
            self._selected, before = effects[0][0], self.data
            self.stream += pack([b"SELECT", b"%d" % self._selected])
            self._remember(before)
        if effects:
            sent, self._selected = as_stream(effects, self._selected, newer=False)
            self._append(sent)

    def ping(self) -> None:
        self._append(pack([b"PING"]))

    def _append(self, sent: bytes) -> None:
        self.stream += sent
        self._remember(data_of(self._db))
        for callback in list(self.on_changed):
            callback()

    def _remember(self, content: Data) -> None:
        self.history[self.replication_id, len(self.stream)] = content
        self._boundaries.append((len(self.stream), self._selected))

    # -- replicas ------------------------------------------------------------------------------------------

    def can_continue(self, replication_id: str, offset: int) -> bool:
        """Return whether PSYNC gets +CONTINUE."""
        previous_id, previous_end = self._previous
        is_known = replication_id == self.replication_id or (
            replication_id == previous_id and offset <= previous_end
        )
        return bool(replication_id) and is_known and len(self.stream) - self.backlog_bytes <= offset

    def copy(self) -> tuple[list[CopyCommand], int]:
        """Return the commands of a full copy, and the database that the stream has selected. A list takes
        several commands, which are not idempotent, as a large value does."""
        commands = []
        for (database, key), (expiry, value) in sorted(self.data.items()):
            kind, content = msgpack.unpackb(value)
            restore = [b"RESTORE", key, b"%d" % (expiry or 0), move.MAGIC + value, b"ABSTTL", b"REPLACE"]
            parts = [restore]
            if kind == b"list":
                parts = [[b"DEL", key], *([b"RPUSH", key, item] for item in content)]
            commands += [CopyCommand(database, key, words) for words in parts]
        return commands, self._selected or 0

    def disconnect(self) -> None:
        self.connection_number += 1
        for callback in list(self.on_changed):
            callback()

    def fail_over(self, lost_writes: int) -> None:
        """Promote a replica that lacks the last `lost_writes` writes. It continues the old id's stream."""
        kept = self._boundaries[: max(2, len(self._boundaries) - lost_writes)]
        old_id, (offset, self._selected) = self.replication_id, kept[-1]
        self._db = _keyspace(self.history[old_id, offset])
        del self.stream[offset:]
        self._change_id()
        self._previous = (old_id, offset)
        self.history |= {(self.replication_id, each): self.history[old_id, each] for each, _ in kept}
        self._boundaries = kept
        self.disconnect()

    def restart(self) -> None:
        """Restart from an append-only file, which keeps the data but not the replication id."""
        self._change_id()
        self._previous = ("", 0)
        self.disconnect()

    def _change_id(self) -> None:
        self.replication_id = f"{self._rng.getrandbits(160):040x}"
        self._boundaries = []
        self._remember(data_of(self._db))


def _keyspace(content: Data) -> Keyspace:
    db = Keyspace(lambda members, wanted: members[:wanted])
    db.primary = True
    for (database, key), (expiry, value) in content.items():
        kind, *rest = msgpack.unpackb(value)
        db.select(database)
        db.data[key] = value_of(kind, rest)
        if expiry is not None:
            db.expires[key] = expiry
    return db
