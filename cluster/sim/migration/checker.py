"""Checks a shard's committed effects against the history of the sources that it followed.

The effects are replayed as a replica would apply them. At each position marker, the shard must hold exactly
the source's keys of its slots, with the values and expiry times that they had at that position. This finds a
command that was applied twice or skipped, a key that expired early, half a transaction, and keys that an
interrupted copy left behind, even if a later copy repaired the damage.

While a new copy replaces the old one, a key that the source has always had must never be missing, because the
source could be lost at that moment.
"""

from collections.abc import Callable, Sequence

import msgpack

from azimuth.cluster.migration.record import CHANNEL_PREFIX, Position
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.migration.source import Data, SimSource, data_of
from azimuth.cluster.sim.model import data
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.parser import cut_whole

MIGRATION_DIFFERS = "migration_differs"


def check_effects(
    effects: bytes, sources: Sequence[SimSource], owns: Callable[[bytes], bool], *, has_caught_up: bool
) -> Violation | None:
    """Return the first violation in the committed `effects` of a shard, or None.

    `owns` returns whether a key is in the shard's slots. If `has_caught_up`, the shard must in the end hold
    the sources' current data, except for keys that may have expired since the promotion.
    """
    db = Keyspace(lambda members, wanted: members[:wanted])
    db.fed = True
    db.newer = True  # after an upgrade, a slot move restores the newer engine's dumps
    last: dict[int, Data] = {}  # the shard's keys of each source at its last marker
    lasting: dict[int, set[tuple[int, bytes]]] = {}  # for each source whose copy is being replaced
    for words, _ in cut_whole(effects) or ():
        name = words[0].lower()
        if name == b"spublish" and words[1].startswith(CHANNEL_PREFIX) and b"/" not in words[1]:
            number, fields = msgpack.unpackb(words[2], use_list=False)
            source, position = sources[number], Position(*fields)
            last[number] = _part(data_of(db), source.has_key)
            if position.replication_id:
                lasting.pop(number, None)
            elif has_caught_up:  # a cancelled migration deletes all keys
                lasting[number] = set(last[number]).intersection(*filter(None, source.history.values()))
            wanted = source.history.get((position.replication_id, position.offset))
            where = f"at offset {position.offset} of {source.spec.name}"
            if position.replication_id and wanted is None:
                return Violation(MIGRATION_DIFFERS, "", f"no command or transaction ends {where}")
            if wanted is not None and (found := _compare(last[number], _part(wanted, owns), where)):
                return found
        elif name == b"select":
            db.select(int(words[1]))
        elif name == b"msetex":  # the newer model engine's form of SET
            data.HANDLERS[b"set"](db, [b"SET", *words[2:]])
        elif name in data.HANDLERS:
            data.HANDLERS[name](db, words)
            if lasting and (lost := set[tuple[int, bytes]]().union(*lasting.values()) - data_of(db).keys()):
                return Violation(MIGRATION_DIFFERS, min(lost)[1].decode(), "it is missing during a new copy")
    for number, source in enumerate(sources) if has_caught_up else ():
        if found := _compare(last.get(number, {}), _part(source.data, owns), "at the promotion"):
            return found
    return None


def check_final_data(held: Data, sources: Sequence[SimSource]) -> Violation | None:
    """Compare the keys that all shards' primaries hold at the end of a run with the sources' keys. Keys with
    an expiry time are left out, because the promoted cluster expires them."""
    wanted = {place: value for source in sources for place, value in source.data.items()}
    return _compare(_without_expiry(held), _without_expiry(wanted), "at the end")


def _without_expiry(content: Data) -> Data:
    return {place: value for place, value in content.items() if value[0] is None}


def _part(content: Data, keeps: Callable[[bytes], bool]) -> Data:
    return {place: value for place, value in content.items() if keeps(place[1])}


def _compare(held: Data, wanted: Data, where: str) -> Violation | None:
    for database, key in sorted({*held, *wanted}):
        ours, theirs = held.get((database, key)), wanted.get((database, key))
        if ours != theirs:
            text = f"{where}, database {database} has {_shown(ours)}, and the source {_shown(theirs)}"
            return Violation(MIGRATION_DIFFERS, key.decode(), text)
    return None


def _shown(value: tuple[int | None, bytes] | None) -> str:
    if value is None:
        return "no such key"
    return f"{msgpack.unpackb(value[1])[1]}" + ("" if value[0] is None else f" until {value[0]}")
