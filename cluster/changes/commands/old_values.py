"""The old values of an undo, which a temporary engine holds, and their comparison with a cluster's."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Any, Final, NamedTuple

from azimuth.cluster.archive.commands.scratch_data import SCAN_KEYS, ScratchData
from azimuth.cluster.backups.commands.restore.shard_link import Words
from azimuth.cluster.backups.commands.scratch_engine import BATCH_BYTES, Scratch
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.encoding import read_string
from azimuth.cluster.rdb.large_values import LargeValue
from azimuth.cluster.rdb.payload import (
    has_expiring_fields,
    last_field_expiry,
    payload_module_type,
    payload_sections,
)
from azimuth.cluster.rdb.values import NO_EXPIRY, Type
from azimuth.cluster.value_types.comparison import is_expiring
from azimuth.cluster.value_types.table import HASH, VALUE_TYPES

SHORT_BYTES: Final = 256  # Python decodes such a string faster than it can ask an engine
_READ: Final = load_lua(__file__, "read_keys.lua")


class KeyState(NamedTuple):
    """A key at one moment, as key_state.lua reports it."""

    kind: bytes = b"none"  # as TYPE reports it
    expiry_text: bytes = b"-2"  # the reply to PEXPIRETIME, which Lua rounds above 2^53
    payload: bytes = b""  # of DUMP; empty if the key is absent, or too large to be read
    stream_details: bytes = b""
    field_count: int = 0  # of a hash

    @property
    def exists(self) -> bool:
        return self.kind != b"none"


class OldValue(NamedTuple):
    """A key at the time to which an undo returns."""

    name: bytes
    state: KeyState
    expiry_ms: int  # negative if it has none
    memory_bytes: int

    @property
    def end_ms(self) -> int | None:
        """The time at which the key or the last field of its hash expires, or None if that never happens."""
        last_ms = last_field_expiry(self.state.payload) if self.state.exists else None
        return min((it for it in (self.expiry_ms, last_ms) if it is not None and it >= 0), default=None)

    def has_expired(self, margin_ms: int = 0) -> bool:
        return (end_ms := self.end_ms) is not None and end_ms <= now_ms() + margin_ms

    def expiry_times(self) -> dict[bytes | None, int]:
        """Return the time at which each hash field expires, and under None that of the whole key."""
        fields = hash_fields(self.state.payload) if self.state.kind == HASH.name else {}
        times: dict[bytes | None, int] = {name: at_ms for name, (_, at_ms) in fields.items() if at_ms >= 0}
        return times if (end_ms := self.end_ms) is None else {**times, None: end_ms}


class OldValues:
    """One database of a replay. Only `are_equal` and `scratch.client` are thread-safe."""

    def __init__(self, scratch: Scratch, data: ScratchData, database: int) -> None:
        self.scratch, self._data, self.database = scratch, data, database
        scratch.select(database)

    def names(self) -> Iterable[bytes]:
        names: Iterable[bytes] = self.scratch.client.scan_iter(count=SCAN_KEYS)
        return names

    def read(self, names: Iterable[bytes]) -> Iterator[OldValue]:
        """Yield the value of each key in order, also if it has expired since. Only a few are in memory."""
        for batch in batched(names, SCAN_KEYS, strict=False):
            sizes = [it or 0 for it in self._ask([("MEMORY", "USAGE", it, "SAMPLES", 0) for it in batch])]
            first = total = 0
            for end, size in enumerate(sizes, start=1):
                if (total := total + size) >= BATCH_BYTES or end == len(sizes):
                    some = batch[first:end]
                    commands = [("PEXPIRETIME", name) for name in some]
                    *times, states = self._ask([*commands, read_command(some, [-1] * len(some))])
                    states = map(KeyState._make, states)
                    yield from map(OldValue, some, states, times, sizes[first:end], strict=True)
                    first, total = end, 0

    def _ask(self, commands: Sequence[Words]) -> list[Any]:
        return self._data.ask(self.database, commands)

    def are_equal(
        self, olds: Sequence[KeyState], news: Sequence[KeyState], are_copies: Sequence[bool]
    ) -> list[bool]:
        """Return for each old state whether the new one has the same value and expiry time.

        The engine's digest may ignore the content of an unknown module's value, and its payloads may differ
        without a change. So it is equal only if they are identical, or if an undo has written the new one.
        """
        pairs = list(zip(olds, news, strict=True))
        verdicts = [_compare(*pair, is_copy=it) for pair, it in zip(pairs, are_copies, strict=True)]
        undecided = [
            (old.payload, new.payload) for (old, new), it in zip(pairs, verdicts, strict=True) if it is None
        ]
        answers = iter(self.scratch.compare_payloads(undecided) if undecided else ())
        return [next(answers) if verdict is None else verdict for verdict in verdicts]


def _compare(old: KeyState, new: KeyState, *, is_copy: bool) -> bool | None:
    """Return whether two states are equal, or None if an engine must compare their payloads."""
    if old == new:
        return True
    if not has_same_metadata(old, new) or not new.payload:
        return False
    if all(it.payload[0] == Type.STRING and len(it.payload) <= SHORT_BYTES for it in (old, new)):
        return read_string(old.payload, 1)[0] == read_string(new.payload, 1)[0]
    if has_expiring_fields(old.payload) or has_expiring_fields(new.payload):
        at_ms = now_ms()
        return lasting_fields(old.payload, at_ms) == lasting_fields(new.payload, at_ms)
    return None if is_copy or old.kind in VALUE_TYPES or not payload_module_type(old.payload) else False


def has_same_metadata(old: KeyState, new: KeyState) -> bool:
    return (old.kind, old.expiry_text, old.stream_details) == (new.kind, new.expiry_text, new.stream_details)


def hash_fields(payload: bytes) -> dict[bytes, tuple[bytes, int]]:
    """Return the value and the expiry time, or -1, of each field in the payload of a hash."""
    encoding, sections = payload_sections(payload)
    value, fields = LargeValue(b"", encoding, NO_EXPIRY, replaces=False), dict[bytes, tuple[bytes, int]]()
    for batch in [*(batch for section in sections for batch in value.add(section)), *value.finish()]:
        for command, _, *words in batch:
            if command == HASH.add_command:
                fields.update((name, (text, -1)) for name, text in batched(words, 2, strict=True))
            else:  # HPEXPIREAT, with one field
                fields[words[-1]] = fields[words[-1]][0], int(words[0])
    return fields


def lasting_fields(payload: bytes, at_ms: int) -> dict[bytes, tuple[bytes, int]]:
    """Return `hash_fields` without those that have expired by `at_ms`, or are about to."""
    return {name: it for name, it in hash_fields(payload).items() if not is_expiring(at_ms, it[1])}


def read_command(names: Sequence[bytes], bytes_max: Sequence[int]) -> Words:
    """Return the command that reads a `KeyState` of each key. It leaves out the payload of a key that needs
    more memory than its entry in `bytes_max`, unless that is negative."""
    return ("EVAL", _READ, len(names), *names, *bytes_max)
