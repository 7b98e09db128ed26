"""Gives keys of a running cluster their old values, without overwriting a later write.

A transaction covers one slot, so many run side by side, each on its own connection. A round has three steps:

1. Each transaction watches its keys and reads them. A key that has its old value needs nothing, whoever wrote
   it. That is how an undo recognises its own writes after a lost reply, and those of another undo. Any other
   key that is known to have a later write is left alone.
2. The feed is read up to the present. It now has every write before the WATCH.
3. If the feed names none of its keys, the transaction writes them and reads them back. A write after the
   WATCH aborts it, as do a failover and a slot move. The script checks the consumer groups of streams, whose
   changes WATCH ignores.

A transaction that was not confirmed starts again in the next round. A value that is too large for a command
is built under a temporary name in step 1, and is renamed in step 3. That name begins with the key's, so that
it matches the same prefixes in access rules and in the patterns of a feed.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple

from azimuth.cluster.backups.commands.restore.key_writer import name_beside, printable
from azimuth.cluster.backups.commands.restore.large_values import has_same_elements, write_commands
from azimuth.cluster.backups.commands.restore.shard_link import PAUSE_S, RETRY_S, Login, Words
from azimuth.cluster.backups.commands.scratch_engine import BATCH_BYTES
from azimuth.cluster.changes.changed_keys import TEMPORARY_SUFFIX, ChangedKeys, Key
from azimuth.cluster.changes.commands.old_values import (
    KeyState,
    OldValue,
    OldValues,
    has_same_metadata,
    hash_fields,
    read_command,
)
from azimuth.cluster.changes.commands.undo_link import UndoLink
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.payload import has_expiring_fields
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.value_types.comparison import EXPIRY_MARGIN_MS
from azimuth.cluster.value_types.table import value_type

CONNECTIONS: Final = 128
TRANSACTION_KEYS: Final = 64  # a client's write to one of them delays all by a round
TRANSACTION_BYTES: Final = BATCH_BYTES // 4
ROUND_BYTES: Final = 16 * BATCH_BYTES
COMMAND_OVERHEAD_BYTES: Final = 8 << 10  # the script, and the encoding of its arguments
ATTEMPTS_MAX: Final = 10  # of a transaction that makes no progress, before its timeout counts
TEMPORARY_TTL_MS: Final = 3_600_000  # for the temporary key of an undo that is killed and never repeated
_WRITE: Final = load_lua(__file__, "write_keys.lua")
_ABSENT: Final = KeyState()


class UndoFailed(AzimuthError):
    """The cluster has refused an old value, or does not hold what was written."""


class Action(StrEnum):
    """What an undo does with a key."""

    RESTORE = "restore"
    DELETE = "delete"  # it did not exist
    EXPIRE = "expire"  # its old value has expired since, so it is or stays absent
    UNCHANGED = "unchanged"  # it already has its old value
    SKIP = "skip"  # it was written later


class Outcome(NamedTuple):
    key: Key
    action: Action
    replaces_later_write: bool = False


@dataclass(slots=True)
class _Transaction:
    """The keys of one slot that are written together."""

    values: list[OldValue]  # those that have no outcome yet
    goals: list[KeyState] = field(default_factory=list)  # for each value; absent if it has expired
    found: list[KeyState] = field(default_factory=list)  # for each value, in step 1
    temporary: bytes = b""  # the complete copy of the only value, if that is large
    sent: set[bytes] = field(default_factory=set)  # the keys that an attempt may have written
    attempts: int = 0  # since the last progress
    progress_s: float = field(default_factory=time.monotonic)
    problem: str = ""  # with the last attempt


class UndoWriter:
    """The connections and threads of an undo. Its methods raise AzimuthError. It must be closed."""

    def __init__(
        self,
        launcher: Launcher,
        login: Login | None,
        keys: ChangedKeys,
        catch_up: Callable[[], None],
        *,
        is_dry_run: bool,
        replaces: bool,
    ) -> None:
        """`catch_up` adds the feed's changes up to the present to `keys`, which nothing else may change."""
        self.outcomes: list[Outcome] = []
        self._keys, self._catch_up = keys, catch_up
        self._is_dry_run, self._replaces = is_dry_run, replaces
        self._is_plain = launcher.config.plain
        self._payload_bytes_max = launcher.config.limits.command_bytes_max - COMMAND_OVERHEAD_BYTES
        self._stopped = threading.Event()
        self._links = [UndoLink(launcher, login, self._stopped) for _ in range(CONNECTIONS)]
        self._threads = ThreadPoolExecutor(CONNECTIONS, thread_name_prefix="undo")
        self._cleaner = UndoLink(launcher, login, threading.Event())
        self._temporary: set[Key] = set()  # may exist

    def close(self) -> None:
        """Stop the transactions, and remove their temporary keys."""
        self._stopped.set()
        self._threads.shutdown(cancel_futures=True)
        for link in self._links:
            link.close()
        try:
            self.remove(self._temporary)
        finally:
            self._cleaner.close()

    def cluster_time_ms(self) -> int | None:
        """Return the time on a node, or None if the user may not ask for it."""
        (reply,) = self._cleaner.ask([("TIME",)])
        return None if isinstance(reply, Exception) else int(reply[0]) * 1000 + int(reply[1]) // 1000

    def remove(self, keys: Iterable[Key]) -> None:
        for database, name in sorted(keys):
            self._cleaner.select(database)
            _check(name, self._cleaner.ask([("UNLINK", name)]))

    def write(self, old: OldValues, names: Iterable[bytes], on_round: Callable[[], None]) -> None:
        """Give the keys `names` their values from `old`, and add the outcome of each to `outcomes`."""
        for link in self._links:
            link.select(old.database)
        self._catch_up()
        waiting, active = self._transactions(old.read(sorted(names, key=key_slot))), list[_Transaction]()
        while active := _filled(active, waiting):
            list(self._threads.map(self._prepare, self._links, active, [old] * len(active)))
            if any(transaction.values for transaction in active):
                if not self._replaces:
                    self._catch_up()
                list(self._threads.map(self._commit, self._links, active, [old] * len(active)))
            if self._temporary:
                self.remove(self._temporary)
                self._temporary.clear()
            active = [it for it in active if it.values]
            for transaction in active:
                _count_attempt(transaction)
            if any(transaction.attempts > 1 for transaction in active):
                time.sleep(PAUSE_S)
            on_round()

    def _transactions(self, values: Iterable[OldValue]) -> Iterator[_Transaction]:
        """Group `values`, which are ordered by slot. A value of `TRANSACTION_BYTES` or more is alone."""
        some, size, last_slot = list[OldValue](), 0, 0
        for value in values:
            slot = 0 if self._is_plain else key_slot(value.name)
            is_full = len(some) == TRANSACTION_KEYS or size + _size(value) > TRANSACTION_BYTES
            if some and (slot != last_slot or is_full):
                yield _Transaction(some)
                some, size = [], 0
            some.append(value)
            size, last_slot = size + _size(value), slot
        if some:
            yield _Transaction(some)

    def _is_large(self, value: OldValue) -> bool:
        return _size(value) > self._payload_bytes_max

    # -- step 1 --

    def _prepare(self, link: UndoLink, transaction: _Transaction, old: OldValues) -> None:
        """Watch and read the keys of `transaction`, and leave only those in it that are to be written."""
        values, is_large = transaction.values, self._is_large(transaction.values[0])
        names = [value.name for value in values]
        # A key that needs far more memory than its old value differs from it, and may be too large to read.
        limits = [0 if is_large else 8 * value.memory_bytes + (4 << 10) for value in values]
        watched = [] if self._is_dry_run or self._replaces else names
        found = list(map(KeyState._make, _check(names[0], link.begin(watched, read_command(names, limits)))))
        goals = [_ABSENT if value.has_expired() else value.state for value in values]
        is_large &= goals[0].exists
        if is_large:
            are_equal = [_has_large_value(link, old, values[0], found[0])]
        else:
            are_copies = [self._keys.was_restored_last(Key(old.database, name)) for name in names]
            are_equal = old.are_equal(goals, found, are_copies)
        transaction.values, transaction.goals, transaction.found = [], [], []
        for value, goal, state, is_equal in zip(values, goals, found, are_equal, strict=True):
            key = Key(old.database, value.name)
            if is_equal and value.name not in transaction.sent and goal is value.state:
                self.outcomes.append(Outcome(key, Action.UNCHANGED))
            elif is_equal:
                self.outcomes.append(Outcome(key, _action(value, goal)))
            elif self._keys.is_written_later(key) and not self._replaces:
                self.outcomes.append(Outcome(key, Action.SKIP))
            elif self._is_dry_run:
                self.outcomes.append(Outcome(key, _action(value, goal), self._keys.is_written_later(key)))
            else:
                transaction.values.append(value)
                transaction.goals.append(goal)
                transaction.found.append(state)
        if len(transaction.values) < len(values):
            transaction.attempts, transaction.progress_s = 0, time.monotonic()
        transaction.temporary, transaction.problem = b"", ""
        if transaction.values and is_large:
            self._build(link, transaction, old)

    def _build(self, link: UndoLink, transaction: _Transaction, old: OldValues) -> None:
        """Copy the large value of `transaction` to a new temporary key, and watch and verify the copy. A
        failure is retried, because a part may have been repeated, or another undo may have removed it."""
        (value,) = transaction.values
        name = name_beside(value.name, value.name + TEMPORARY_SUFFIX)
        self._temporary.add(Key(old.database, name))
        try:
            for writes in write_commands(old.scratch.client, value.name, name):
                _check(value.name, link.ask([*writes, ("PEXPIRE", name, TEMPORARY_TTL_MS)]))
            _check(value.name, link.ask([("WATCH", name)]))
            if not _has_same_content(link, old, value, name):
                raise UndoFailed(f"the copy of key {printable(value.name)} has another value")
            transaction.temporary = name
        except UndoFailed as error:
            transaction.problem = str(error)

    # -- step 3 --

    def _commit(self, link: UndoLink, transaction: _Transaction, old: OldValues) -> None:
        """Try to write the keys of a prepared transaction, and verify them. They stay in it if that is not
        confirmed. Raises UndoFailed if one is refused or wrong."""
        values, goals = transaction.values, transaction.goals
        keys = [Key(old.database, value.name) for value in values]
        are_later = list(map(self._keys.is_written_later, keys))
        if not values or transaction.problem or (any(are_later) and not self._replaces):
            return
        replies = link.commit(self._write_command(transaction))
        if replies is None:
            transaction.sent.update(key.name for key in keys)
        if replies is None or (result := _check(keys[0].name, replies)) is None:
            return
        if (states := _check(keys[0].name, result)) is None:
            return
        found = [KeyState._make(_check(key.name, [state])) for key, state in zip(keys, states, strict=True)]
        if transaction.temporary:
            are_equal = [(goals[0].kind, goals[0].expiry_text) == (found[0].kind, found[0].expiry_text)]
        else:
            are_equal = old.are_equal(goals, found, [True] * len(goals))
        for at, (key, value) in enumerate(zip(keys, values, strict=True)):
            if not are_equal[at] and (found[at].exists or not value.has_expired(EXPIRY_MARGIN_MS)):
                raise UndoFailed(f"key {printable(key.name)} was written, and has another value")
            self.outcomes.append(Outcome(key, _action(value, found[at]), are_later[at]))
        transaction.values = []

    def _write_command(self, transaction: _Transaction) -> Words:
        names, arguments = [value.name for value in transaction.values], list[bytes | int]()
        for value, goal, found in zip(transaction.values, transaction.goals, transaction.found, strict=True):
            details = b"" if self._replaces else found.stream_details
            arguments += details, max(0, value.expiry_ms), b"" if transaction.temporary else goal.payload
        names += [transaction.temporary] if transaction.temporary else []
        return ("EVAL", _WRITE, len(names), *names, *arguments)


def _size(value: OldValue) -> int:
    return len(value.name) + len(value.state.payload)


def _action(value: OldValue, state: KeyState) -> Action:
    """Return the action that leaves the key of `value` in `state`."""
    return Action.RESTORE if state.exists else Action.EXPIRE if value.state.exists else Action.DELETE


def _filled(active: list[_Transaction], waiting: Iterator[_Transaction]) -> list[_Transaction]:
    """Return `active`, with as many of the `waiting` transactions as fit into a round."""
    size = sum(_size(value) for transaction in active for value in transaction.values)
    while len(active) < CONNECTIONS and size < ROUND_BYTES and (transaction := next(waiting, None)):
        active.append(transaction)
        size += sum(map(_size, transaction.values))
    return active


def _count_attempt(transaction: _Transaction) -> None:
    """Count an attempt that has not written its keys. Raises UndoFailed if retrying seems useless."""
    transaction.attempts += 1
    is_overdue = time.monotonic() > transaction.progress_s + RETRY_S
    if transaction.attempts >= ATTEMPTS_MAX and (is_overdue or transaction.problem):
        name = printable(transaction.values[0].name)
        raise UndoFailed(transaction.problem or f"the write of key {name} keeps being aborted or unanswered")


def _check(name: bytes, replies: Sequence[Any]) -> Any:
    """Return the last of the `replies` about the key `name`. Raises UndoFailed if one is an error."""
    for reply in replies:
        if isinstance(reply, Exception):
            code = getattr(reply, "status_code", None)  # redis-py removes it from the text
            raise UndoFailed(f"key {printable(name)} was refused: {f'{code} ' if code else ''}{reply}")
    return replies[-1]


def _has_large_value(link: UndoLink, old: OldValues, value: OldValue, found: KeyState) -> bool:
    """Return whether the key of the large `value`, which is in the state `found`, has that value."""
    count_max = value.state.field_count
    if found.field_count and has_expiring_fields(value.state.payload):  # an engine removes those soon
        since_ms = now_ms() - EXPIRY_MARGIN_MS
        count_max = sum(not 0 <= at_ms < since_ms for _, at_ms in hash_fields(value.state.payload).values())
    return (
        has_same_metadata(value.state, found)
        and found.field_count <= count_max
        and _has_same_content(link, old, value, value.name)
    )


def _has_same_content(link: UndoLink, old: OldValues, value: OldValue, name: bytes) -> bool:
    """Return whether the key `name` has all elements of the large `value`, or its module's payload."""
    if value_type(value.state.kind).add_command:
        return has_same_elements(
            old.scratch.client, value.name, lambda reads: link.ask([(it[0], name, *it[2:]) for it in reads])
        )
    copy = value.state._replace(payload=_check(value.name, link.ask([("DUMP", name)])) or b"")
    return old.are_equal([value.state], [copy], [name != value.name])[0]
