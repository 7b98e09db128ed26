"""Decides which commands the consistency check runs for a key, and whether the members' replies differ.

No I/O happens here: `Members` runs the commands, and value_types/ has the rules for each type.

Small keys are first compared in batches by the engine's digest. A digest also depends on a value's encoding
and on the member's clock, so a different digest proves nothing. Such keys, large keys and streams (whose
digest omits consumer groups) are compared by content, one window at a time. Small keys share the reads of
their windows. Only a window that differs twice in a row is a mismatch.

The engine's digest does not see JSON documents, filters and sketches, so a batch also reads those. A check on
demand also reads expiry times, and reads strings instead of digesting them. The background check does
neither, because these reads count in the engine's `keyspace_hits`. No script is used: it costs the engine
more for each key than MGET does, and MONITOR would show its calls.

Each window is read at one offset on all members, but clients write between two windows. So a value that
changes during the check is never reported by mistake, though a part of it may be skipped in this pass.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import batched, islice
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import clipped
from azimuth.cluster.front.commands.monitor import quoted
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId
from azimuth.cluster.value_types.comparison import (
    Command,
    Read,
    Replies,
    Scope,
    Steps,
    WholeRead,
    Window,
    is_expiring,
    next_step,
    without_compression,
)
from azimuth.cluster.value_types.table import HASH, STREAM, STRING, ValueType, compare_value, value_type

VERBATIM_BYTES_MAX: Final = 64  # longer strings in `Readings` are replaced by their hash
BATCH_KEYS: Final = 200
ON_DEMAND_BATCH_KEYS: Final = 8_000
BATCH_BYTES: Final = 256 << 10  # of the engine's memory, for one batch of digests or one window
MGET_SPEEDUP: Final = 8  # a string is read this many times as fast as it is digested
SHOWN_KEY_CHARS: Final = 200
# Followed by a command such as b"MEMORY USAGE" and by keys. The reply is a list with an element for each key.
FOR_EACH: Final = b"FOR EACH"
KEYSPACE: Final = (b"INFO", b"keyspace")
_NO_FIELD_EXPIRES: Final = re.compile(rb",(?:keys_with_volatile_items|subexpiry)=0\b")  # Valkey, Redis
# The values of `Mismatch.what` that are about a definition instead of a key.
INDEX, ALIAS, DICTIONARY, LIBRARY = "index", "alias", "dictionary", "function library"
_Batch = tuple[list[bytes], ValueType | None]  # small keys, with their type if that is STRING or STREAM


class Place(NamedTuple):
    """The identity of a key or of a definition, which may have the same name."""

    database: int
    key: bytes
    definition: str  # `INDEX`, `ALIAS`, `DICTIONARY` or `LIBRARY`; "" for a key


@dataclass(frozen=True, slots=True)
class Mismatch:
    """A key whose value on some replicas differs from the primary's, or such a definition. `key` is then
    the name of the index, alias, dictionary or function library."""

    database: int
    key: bytes
    primary: NodeId
    replicas: tuple[NodeId, ...]
    what: str  # the part that differs: "value", "length" …

    @classmethod
    def from_message(cls, message: admin_pb2.Mismatch) -> Mismatch:
        replicas = tuple(map(NodeId, message.replicas))
        return cls(message.database, message.key, NodeId(message.primary), replicas, message.what)

    def to_message(self) -> admin_pb2.Mismatch:
        return admin_pb2.Mismatch(**asdict(self))

    @property
    def is_definition(self) -> bool:
        return self.what in (INDEX, ALIAS, DICTIONARY, LIBRARY)

    @property
    def place(self) -> Place:
        return Place(self.database, self.key, self.what if self.is_definition else "")

    @property
    def shown_key(self) -> str:
        """The key as redis-cli prints it, shortened."""
        text = clipped(quoted(self.key[:SHOWN_KEY_CHARS]).decode(), SHOWN_KEY_CHARS)
        return f"{text} of database {self.database}" if self.database else text

    def __str__(self) -> str:
        replicas = " and ".join(self.replicas)
        if self.is_definition:
            return f"{self.what} {self.shown_key} has another definition on {replicas} than on {self.primary}"
        return f"key {self.shown_key} has another {self.what} on {replicas} than on {self.primary}"


@dataclass(frozen=True, slots=True)
class Readings:
    """The replies of a primary and its replicas to the same commands, run at the same replication offset. An
    error reply is stored as None."""

    primary: Replies
    replicas: Mapping[NodeId, Replies]


class Members(Protocol):
    """The interface through which the consistency check reads from a shard's primary and replicas."""

    @property
    def primary(self) -> NodeId: ...

    @property
    def has_field_expiry(self) -> bool:
        """Whether the engine has HPEXPIRETIME."""
        ...

    @property
    def has_modules(self) -> bool:
        """Whether the engine may hold values of the JSON or Bloom modules."""
        ...

    async def read_primary(self, database: int, commands: Sequence[Command]) -> Replies:
        """Run `commands` on the primary only and return the full replies."""
        ...

    async def read_all(self, database: int, commands: Sequence[Command]) -> Readings:
        """Run `commands` on the primary and all replicas at the same replication offset, and return their
        replies. A replica that fails to do so is omitted."""
        ...

    async def scan_replica(self, replica: NodeId, database: int, cursor: bytes) -> tuple[bytes, list[bytes]]:
        """Run one SCAN on `replica`. Return the next cursor and the keys."""
        ...

    async def wait_before_recheck(self) -> None:
        """Sleep briefly before a mismatched key is compared again. This gives the engine time to remove hash
        fields that have just expired."""
        ...


class Comparison:
    """One comparison of all keys of a shard between its primary and its replicas."""

    def __init__(
        self,
        members: Members,
        on_compared: Callable[[int, Mismatch | None], None],
        *,
        on_demand: bool,
    ) -> None:
        """`on_compared(count, mismatch)` receives a number of equal keys with None, or 1 with a mismatch.
        `on_demand` is True for a check that an operator requested, and False for the background check."""
        self._members = members
        self._on_compared = on_compared
        self._on_demand = on_demand
        self._batch_keys = ON_DEMAND_BATCH_KEYS if on_demand else BATCH_KEYS
        self._reads_key_expiry = on_demand
        self._reads_field_expiry = on_demand and members.has_field_expiry

    async def compare_databases(self, databases: Sequence[int]) -> None:
        """Compare all keys in `databases` between primary and replicas, including keys that only a replica
        has."""
        if self._on_demand:
            await self._skip_unused_expiry()
        for database in databases:
            suspects = await self._compare_primary_keys(database)
            sizes = await self._members.read_all(database, [(b"DBSIZE",)])
            for replica, size in sizes.replicas.items():
                # Equal sizes hide an extra key only if the replica lacks another one.
                if size != sizes.primary or replica in suspects:
                    await self._compare_extra_keys(database, replica)

    async def _skip_unused_expiry(self) -> None:
        """Omit the reads of the expiry times of keys, or of hash fields, if no member has any. They are then
        equal on all members at this offset."""
        found = await self._members.read_all(0, [KEYSPACE])
        texts = [text for (text,) in (found.primary, *found.replicas.values())]
        if all(texts):
            lines = re.findall(rb"^db\d+:.*", b"\n".join(texts), re.MULTILINE)
            self._reads_key_expiry = not all(b",expires=0," in line for line in lines)
            self._reads_field_expiry &= not all(map(_NO_FIELD_EXPIRES.search, lines))

    async def _compare_extra_keys(self, database: int, replica: NodeId) -> None:
        """Scan `replica` for keys that the primary lacks, and report each as a mismatch."""
        cursor = None
        while cursor != b"0":
            cursor, keys = await self._members.scan_replica(replica, database, cursor or b"0")
            sizes = await self._read_each(database, b"MEMORY USAGE", keys)
            for key, size in zip(keys, sizes, strict=True):
                if size is None and (mismatch := await self.compare_key(database, key)) is not None:
                    self._on_compared(1, mismatch)

    async def _read_each(self, database: int, command: bytes, keys: Sequence[bytes]) -> Replies:
        """Run `command` for each of `keys` on the primary, and return the replies."""
        return (await self._members.read_primary(database, [(FOR_EACH, command, *keys)]))[0] if keys else []

    async def _read_page(self, database: int, cursor: bytes) -> tuple[bytes, list[_Batch], list[bytes]]:
        """Scan the next keys of the primary. Return the next cursor, batches of the small keys, and the keys
        to compare by content."""
        scan = (b"SCAN", cursor, b"COUNT", b"%d" % self._batch_keys)
        typed = [(*scan, b"TYPE", kind.name) for kind in (STREAM, STRING)[: 1 + self._on_demand]]
        (cursor, keys), (_, streams), *more = await self._members.read_primary(database, [scan, *typed])
        strings, batches, by_content = more[0][1] if more else [], list[_Batch](), list[bytes]()
        others = [] if strings == keys else sorted(set(keys).difference(strings, streams))
        for names, kind in ((strings, STRING), (streams, STREAM), (others, None)):
            are_strings = kind is STRING
            sizes = await self._read_each(database, b"STRLEN" if are_strings else b"MEMORY USAGE", names)
            free_bytes, bytes_max = 0, BATCH_BYTES * (MGET_SPEEDUP if are_strings else 1)
            for key, size in zip(names, sizes, strict=True):
                if type(size) is not int or size > BATCH_BYTES:  # it may be missing or have another type now
                    by_content.append(key)
                elif (free_bytes := free_bytes - size - len(key)) > 0:
                    batches[-1][0].append(key)
                else:
                    batches.append(([key], kind))
                    free_bytes = bytes_max - size - len(key)
        return cursor, batches, by_content

    async def _compare_primary_keys(self, database: int) -> set[NodeId]:
        """Compare the keys that the primary has, and return the replicas that have a mismatch. A check on
        demand reads the next page while the members read the batches of this one."""
        differing: set[NodeId] = set()
        cursor, ahead = b"0", None
        try:
            while True:
                cursor, batches, by_content = await (ahead or self._read_page(database, cursor))
                # Comparing by content may take so long that the sizes in the next page would be outdated.
                reads_ahead = self._on_demand and cursor != b"0" and not by_content
                ahead = asyncio.create_task(self._read_page(database, cursor)) if reads_ahead else None
                for batch, kind in batches:
                    suspects = batch
                    if kind is not STREAM:
                        suspects = sorted(await self._suspects_in(database, batch, kind is STRING))
                    suspects = await self._suspects_by_content(database, suspects)
                    self._on_compared(len(batch) - len(suspects), None)
                    by_content += suspects
                for key in by_content:
                    mismatch = await self.compare_key(database, key)
                    differing.update(() if mismatch is None else mismatch.replicas)
                    self._on_compared(1, mismatch)
                if cursor == b"0":
                    return differing
        finally:
            if ahead is not None:
                ahead.cancel()

    async def _suspects_in(self, database: int, keys: list[bytes], are_strings: bool) -> set[bytes]:
        """Read the small `keys` on all members at once, and return those that are not known to be equal."""
        others = [] if are_strings else keys
        lists = [(b"MGET", *keys) if are_strings else (b"DEBUG", b"DIGEST-VALUE", *keys)]
        if self._reads_key_expiry:
            lists.append((FOR_EACH, b"PEXPIRETIME", *keys))
        more = await self._field_expiry_commands(database, others) if self._reads_field_expiry else []
        reads = await self._module_reads(database, others) if self._members.has_modules else {}
        more += without_compression(list(reads))
        found = await self._members.read_all(database, [*lists, *more])

        suspects: set[bytes] = set()
        for at in range(len(lists)):
            # None stands for an error, or for a key that is no longer a string.
            ours = found.primary[at] or [None] * len(keys)
            for theirs in (replies[at] or [None] * len(keys) for replies in found.replicas.values()):
                if ours != theirs or None in ours:
                    pairs = zip(keys, ours, theirs, strict=True)
                    suspects.update(key for key, one, other in pairs if one is None or one != other)
        ours = found.primary[len(lists) :]
        for theirs in (replies[len(lists) :] for replies in found.replicas.values()):
            for words, one, other in zip(more, ours, theirs, strict=True) if reads or ours != theirs else ():
                if reads[words].differs([one], [other], 0) if words in reads else one != other:
                    suspects.add(words[1])
        return suspects and suspects.intersection(keys)

    async def _suspects_by_content(self, database: int, keys: list[bytes]) -> list[bytes]:
        """Compare the windows of the small `keys`, with one read for a step of many keys. Return the keys
        with a window that differs."""
        suspects: list[bytes] = []
        for some in batched(keys, BATCH_KEYS, strict=False):
            walks = {key: self._steps(key) for key in some}
            steps = {key: next_step(walk) for key, walk in walks.items()}
            while any(steps.values()):
                if reads := {key: step.commands for key, step in steps.items() if isinstance(step, Read)}:
                    commands = [words for each in reads.values() for words in each]
                    replies = iter(await self._members.read_primary(database, commands))
                    for key, each in reads.items():
                        steps[key] = next_step(walks[key], list(islice(replies, len(each))))
                    continue
                windows = {key: step for key, step in steps.items() if isinstance(step, Window)}
                differing = await self._compare_windows(database, windows)
                suspects += differing
                steps = {key: next_step(walks[key]) for key in windows if key not in differing}
        return suspects

    async def _field_expiry_commands(self, database: int, keys: list[bytes]) -> list[Command]:
        """Return the commands that read the expiry times of the hash fields in `keys`, which digests omit."""
        kinds = await self._read_each(database, b"TYPE", keys)
        hashes = [key for key, kind in zip(keys, kinds, strict=True) if kind == HASH.name]
        return [
            (b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(names), *names)
            for key, names in zip(hashes, await self._read_each(database, b"HKEYS", hashes), strict=True)
            if isinstance(names, list) and names
        ]

    async def _module_reads(self, database: int, keys: list[bytes]) -> dict[Command, WholeRead]:
        """Return the commands that read those of `keys` whose values the engine's digest does not see, each
        with the comparison of its replies."""
        names = await self._read_each(database, b"TYPE", keys)
        return {
            kind.whole_read.command(key): kind.whole_read
            for key, kind in zip(keys, map(value_type, names), strict=True)
            if kind.content_hash and kind.whole_read
        }

    async def compare_key(self, database: int, key: bytes) -> Mismatch | None:
        """Compare the whole value of `key` between primary and replicas. Return the first difference, or None
        if there is none."""
        async for window in self._windows(database, key):
            if first := await self._compare_windows(database, {key: window}):
                await self._members.wait_before_recheck()
                what, again = (await self._compare_windows(database, {key: window})).get(key, ("", set()))
                if confirmed := first[key][1] & again:
                    return Mismatch(database, key, self._members.primary, tuple(sorted(confirmed)), what)
        return None

    async def _compare_windows(
        self, database: int, windows: Mapping[bytes, Window]
    ) -> dict[bytes, tuple[str, set[NodeId]]]:
        """Compare one window of each key between primary and replicas, and the key's type and expiry time.

        Returns the keys that differ, each with a label for the difference, such as "type", and the set of
        mismatching replicas.
        """
        commands: list[Command] = []
        spans: dict[bytes, slice] = {}
        for key, window in windows.items():
            start = len(commands)
            commands += [(b"TIME",), (b"TYPE", key), (b"PEXPIRETIME", key), *window.commands]
            spans[key] = slice(start, len(commands))
        found = await self._members.read_all(database, commands)
        differing = {}
        for key, window in windows.items():
            clock, kind, expiry_ms, *ours = found.primary[spans[key]]
            what, replicas = window.what, set()
            for replica, replies in found.replicas.items():
                their_clock, their_kind, their_expiry_ms, *theirs = replies[spans[key]]
                now_ms = max(_ms(clock), _ms(their_clock))
                if is_expiring(now_ms, expiry_ms, their_expiry_ms):
                    continue
                if kind != their_kind:
                    what = "value" if b"none" in (kind, their_kind) else "type"
                elif expiry_ms != their_expiry_ms:
                    what = "expiry time"
                elif not window.differs(ours, theirs, now_ms):
                    continue
                replicas.add(replica)
            if replicas:
                differing[key] = what, replicas
        return differing

    def _steps(self, key: bytes) -> Steps:
        return compare_value(key, Scope(BATCH_BYTES, self._members.has_field_expiry, is_replica=True))

    async def _windows(self, database: int, key: bytes) -> AsyncIterator[Window]:
        """Yield the windows that compare the value of `key`. The primary's copy determines them."""
        steps, replies = self._steps(key), None
        while (step := next_step(steps, replies)) is not None:
            replies = None
            if isinstance(step, Read):
                replies = await self._members.read_primary(database, step.commands)
            else:
                yield step


def _ms(clock: Sequence[bytes]) -> int:
    """Convert a reply of TIME to milliseconds."""
    return int(clock[0]) * 1000 + int(clock[1]) // 1000
