"""The keys that an undo concerns, from hand-written feeds."""

import pytest

from azimuth.cluster.changes.changed_keys import ChangedKeys, Key
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.logs import TimePoint
from azimuth.cluster.shard.routing.slots import key_slot

ALL_SLOTS = set(range(16384))


def change(line: str, database: int = 0, time_ms: int = 10_000, slots=((0, 16383),)) -> Change:
    name, *arguments = line.encode().split()
    if name in (b"FLUSHALL", b"FLUSHDB", b"SWAPDB"):
        return Change("0001", "1", time_ms, database, name, arguments, (), slots=slots)
    return Change("0001", "1", time_ms, database, name, arguments, arguments[: 2 if name == b"RENAME" else 1])


def after(*changes: Change) -> ChangedKeys:
    keys = ChangedKeys(KeyFilter([b"k*"]).matches)
    for each in changes:
        keys.add(each)
    return keys


def test_only_matching_keys_count_also_in_the_database_that_a_command_names() -> None:
    keys = after(change("RENAME k1 other"), change("MOVE k2 3", 1), change("COPY k3 k4 DB 5 REPLACE", 2))
    assert keys.in_slots(ALL_SLOTS, list) == {0: {b"k1"}, 1: {b"k2"}, 3: {b"k2"}, 5: {b"k4"}}
    assert keys.in_slots({key_slot(b"k1")}, list) == {0: {b"k1"}}


def test_flush_changes_the_old_keys_of_its_slots_and_database() -> None:
    slot = key_slot(b"k1")
    keys = after(change("FLUSHDB", 2, slots=((slot, slot),)))
    assert keys.slots() == {slot}
    assert keys.in_slots(ALL_SLOTS, lambda database: [b"k1", b"k2", b"{k1}other"]) == {2: {b"k1"}}
    keys.add_later(change("SET k1 v", 2))
    assert keys.is_written_later(Key(2, b"k1")) and not keys.is_written_later(Key(0, b"k1"))


def test_swap_changes_the_keys_of_both_databases_in_both() -> None:
    keys, old = after(change("SET k-new v", 1), change("SWAPDB 1 2")), {1: [b"k1"], 2: [b"k2"]}
    names = {b"k-new", b"k1", b"k2"}
    assert keys.in_slots(ALL_SLOTS, old.get) == {1: names, 2: names}


def test_later_flush_is_a_write_to_every_key_that_it_covers() -> None:
    keys = after(change("SET k1 v"), change("SET k1 v", 1))
    keys.add_later(change("FLUSHDB", 1))
    assert [keys.is_written_later(Key(database, b"k1")) for database in (0, 1)] == [False, True]


@pytest.mark.parametrize(
    ("later", "expiry_ms", "is_written"),
    [
        (["UNLINK k"], {None: 10_500}, False),
        (["UNLINK k"], {None: 10_700}, True),
        (["UNLINK k"], {None: 20_000}, True),
        (["UNLINK k"], {}, True),
        (["HDEL k a", "UNLINK k"], {b"a": 9_000, None: 9_000}, False),
        (["HDEL k a b"], {b"a": 9_000, None: 9_000}, True),
        (["UNLINK k", "SET k v"], {None: 9_000}, True),
        (["DEL k"], {None: 9_000}, True),
    ],
)
def test_later_deletion_is_a_write_unless_it_was_due(later, expiry_ms, is_written) -> None:
    keys, key = after(change("SET k v")), Key(0, b"k")
    keys.add_times("0001", [TimePoint(1, 10_000), TimePoint(50, 10_600), TimePoint(90, 11_000)])
    for line in later:
        keys.add_later(change(line))
    assert keys.is_written_later(key)
    if key in keys.deletions:
        keys.discount_expiry(key, expiry_ms)
    assert keys.is_written_later(key) == is_written


def test_temporary_keys_of_an_undo_are_recorded_and_not_undone() -> None:
    name = "k:azimuth-undo-0123456789abcdef-77"
    keys = after(change(f"SADD {name} a"))
    assert (keys.slots(), keys.temporary) == (set(), {Key(0, name.encode()): Key(0, b"k")})
