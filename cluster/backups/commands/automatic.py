"""Takes the daily snapshot, and deletes the expired ones.

Automatic snapshots are taken once a day from `daily_at` (UTC) on, and are named `automatic.CLUSTER-DATE`. A
running cluster does this by itself (cluster/backups/process/daily_snapshot.py). Once today's exists and is
complete, one of the cluster's automatic snapshots expires if all of this holds:

1. It is older than `retention_days`.
2. There are that many newer ones, so that a wrong clock cannot expire them all at once.
3. Each of its shards is *superseded*: a complete and undamaged automatic snapshot has the same history of
   that shard at a later position, and has the older snapshot in its lineage (see below). So the last
   snapshot of a shard that was lost or removed stays, and so does that of each copy of the cluster.
"""

import re
import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from itertools import count
from typing import Final, Protocol

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.backups.commands.catalog import (
    Piece,
    Report,
    SnapshotSet,
    delete_set,
    fetched,
    list_sets,
    load_set,
)
from azimuth.cluster.backups.commands.create import ELECTED_S, STATUS_TIMEOUT_S, AsksNodes, Source, create_set
from azimuth.cluster.backups.commands.data_files import open_key
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.node.setting_names import DAILY_LINEAGE
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb.admin_pb2 import SettingsReply
from azimuth.cluster.shard.history import HistoryRecord, decode
from azimuth.cluster.shard.settings import decode_record
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import NodeId

DAY_CHARS: Final = len("2026-12-31")


@dataclass(frozen=True, slots=True)
class Automatic:
    """The outcome of an attempt to take the daily automatic snapshot. If no complete snapshot was taken,
    `why` holds the reason; otherwise it is empty."""

    name: str
    made: SnapshotSet | None
    why: str
    deleted: list[str]


def automatic_name(config: ClusterConfig, now: datetime, number: int = 0) -> str:
    """Return the name of the day's snapshot. `number` counts the names that others have taken: clusters with
    the same name, such as a restored one, or copies of this cluster."""
    topology = config.topology
    cluster = f"{topology.name[:40]}.{topology.cluster_id[:16]}" if number else topology.name
    suffix = f".{number}" if number > 1 else ""
    return f"automatic.{cluster}{suffix}-{now.astimezone(UTC):%Y-%m-%d}"


# The lineage tells apart the daily snapshots of two copies of a cluster, whose other ids are equal. Each
# daily snapshot gets a random id, which the cluster commits to its settings after the data were read. The
# last of these ids are the cluster's *lineage*, and the snapshot's manifest repeats them. A copy of the disks
# lacks the ids of all snapshots that the original takes afterwards, and the original lacks those of the copy.

IDS_MAX: Final = 64  # a snapshot whose id is dropped before the next one is stored never expires


class ChangesSettings(AsksNodes, Protocol):
    """The methods of `AdminClient` that taking a daily snapshot needs."""

    def settings(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, SettingsReply]: ...

    def change_settings(
        self, node: NodeId, changes: Mapping[str, tuple[int, str | None]], timeout_s: float = 6.0
    ) -> SettingsReply: ...


def read_lineage(admin: ChangesSettings, first: ShardSpec) -> set[str] | None:
    """Return the ids that the nodes of the `first` shard have, or None if none of them answers."""
    replies = admin.settings([node.id for node in first.nodes], STATUS_TIMEOUT_S)
    return {each for reply in replies.values() for each in _ids_in(reply)} if replies else None


def extend_lineage(admin: ChangesSettings, first: ShardSpec) -> tuple[str, ...]:
    """Commit a new id at the leader of the `first` shard, and return the lineage that ends with it. Returns
    () if the leader refuses the id. Raises Unreachable."""
    nodes = [node.id for node in first.nodes]
    waiter = Waiter(ELECTED_S * slowness(), poll_s=0.2, error=Unreachable, clock=time)
    while True:
        for node, reply in admin.settings(nodes, STATUS_TIMEOUT_S).items():
            if reply.accepts_changes:
                lineage = (*_ids_in(reply), secrets.token_hex(6))[-IDS_MAX:]
                change = decode_record(reply.record).version(DAILY_LINEAGE), " ".join(lineage)
                outcome = admin.change_settings(node, {DAILY_LINEAGE: change})
                if outcome.accepted or not outcome.may_retry:
                    return lineage if outcome.accepted else ()
        waiter.sleep_or_raise(f"shard {first.id} to commit the id of the snapshot")


def _ids_in(reply: SettingsReply) -> list[str]:
    return decode_record(reply.record).values.get(DAILY_LINEAGE, "").split()


def create_automatic(
    store: SnapshotRepository,
    source: Source,
    admin: ChangesSettings,
    report: Report,
    now: datetime,
    encryption: str = "",
) -> Automatic:
    """Take today's automatic snapshot if it is due and does not exist yet, then delete expired automatic
    snapshots. `encryption` overrides the key provider in cluster.toml.

    The call is idempotent. If the snapshot fails, raises AzimuthError without deleting any old snapshot.
    """
    config, settings = source.config, source.config.snapshots
    name = automatic_name(config, now)
    if settings.retention_days == 0:
        return Automatic(name, None, "off: retention_days is 0", [])
    if not settings.is_due(now):
        return Automatic(name, None, f"not due before {settings.daily_at} UTC", [])
    listing = list_sets(store)
    there = {each.name: each for each in listing.sets}
    first = config.topology.shards[0]

    def is_own(found: SnapshotSet) -> bool:
        lineage = read_lineage(admin, first) if found.lineage else None
        return found.cluster_id == config.topology.cluster_id and (
            lineage is None or found.lineage[-1] in lineage
        )

    names = (automatic_name(config, now, number) for number in count())
    name = next(each for each in names if each not in there or is_own(there[each]))
    made, why = None, "there already"
    if name not in there:
        commit_lineage = partial(extend_lineage, admin, first)
        made, why = create_set(store, name, source, admin, report, now, encryption, commit_lineage), ""
    if incomplete := (made or there[name]).incomplete:
        return Automatic(name, made, why or f"incomplete, so no older one is deleted ({incomplete})", [])

    @cache
    def is_undamaged(found: SnapshotSet) -> bool:
        return found == made or _has_its_checksums(store, found, encryption or config.encryption, report)

    return Automatic(name, made, why, _delete_expired(store, config, now, is_undamaged))


def _delete_expired(
    store: SnapshotRepository,
    config: ClusterConfig,
    now: datetime,
    is_undamaged: Callable[[SnapshotSet], bool],
) -> list[str]:
    """Delete this cluster's expired automatic snapshots, and return the deleted names. Also deletes automatic
    snapshots that were left unfinished before today."""
    there, days = list_sets(store), config.snapshots.retention_days
    oldest, cluster_id = now - timedelta(days=days), config.topology.cluster_id
    candidates, good = list(there.sets), _complete_automatic(there.sets, cluster_id)
    for name in _named_before(there.damaged, config, oldest):
        with suppress(SnapshotInvalid, ConfigError):  # without its manifest, its history is unknown
            candidates.append(load_set(store, name))
    old = [
        each.name
        for each in candidates
        if each.automatic and each.cluster_id == cluster_id
        if each.created_ms < oldest.timestamp() * 1000 and each not in good[:days]
        if not _shards_not_superseded(each, good, is_undamaged)
    ]
    # A snapshot of today, or one started just before midnight, may still be running.
    old += _named_before(there.unfinished, config, now - timedelta(days=1))
    deleted = []
    for name in sorted(old):
        with suppress(ConfigError):  # deleted or written meanwhile, or a user has put other files there
            delete_set(store, name, only_unfinished=name in there.unfinished)
            deleted.append(name)
    return deleted


def why_kept(found: SnapshotSet, sets: Sequence[SnapshotSet]) -> str:
    """Return why the automatic snapshot `found` does not expire at any age, or "" if it does. `sets` are all
    snapshots of its store, oldest first."""
    good = _complete_automatic(sets, found.cluster_id)
    if not (found.automatic and (shards := _shards_not_superseded(found, good))):
        return ""
    if not good or found.created_ms >= good[0].created_ms:
        return "it is the newest daily snapshot of its history"
    return (
        f"it is the last one of a history of shard {', '.join(shards)} that later snapshots do not continue"
    )


def may_end_earlier_history(
    found: SnapshotSet, sets: Sequence[SnapshotSet], current: Mapping[str, int], lineage: Sequence[str]
) -> bool:
    """Return whether `found` is the last snapshot of a history that its cluster is not known to continue.
    `sets` are all snapshots of that cluster, oldest first. `current` has the shards' known history ids,
    and `lineage` is that of this copy of the cluster."""
    if found.lineage and found.lineage[-1] not in lineage:  # manual snapshots do not tell copies apart
        return bool(_shards_not_superseded(found, _complete_automatic(sets, found.cluster_id)))
    shards = _shards_not_superseded(found, sets)
    saved = {piece.snapshot.shard: _history_of(piece).history_id for piece in found.pieces}
    return any(found != sets[-1] or saved[shard] != current.get(shard) for shard in shards)


def _complete_automatic(sets: Sequence[SnapshotSet], cluster_id: str) -> list[SnapshotSet]:
    """Return a cluster's complete automatic snapshots among `sets`, in reverse order."""
    return [it for it in reversed(sets) if it.automatic and it.cluster_id == cluster_id and not it.incomplete]


def _shards_not_superseded(
    found: SnapshotSet,
    others: Sequence[SnapshotSet],
    is_undamaged: Callable[[SnapshotSet], bool] = lambda other: True,
) -> list[str]:
    """Return the shards with data in `found` that none of `others` has at a later position of the same
    history. The clock orders only snapshots of the same position."""
    return [
        own.snapshot.shard
        for own in found.pieces
        if own.snapshot.slots and own.snapshot.offset
        if not any(
            _is_same_history(own, piece)
            and (own.snapshot.offset, found.created_ms) < (piece.snapshot.offset, other.created_ms)
            and is_undamaged(other)
            for other in others
            if not (found.lineage and other.automatic) or found.lineage[-1] in other.lineage
            for piece in other.pieces
        )
    ]


def _history_of(piece: Piece) -> HistoryRecord:
    return decode(bytes.fromhex(piece.history)) if piece.history else HistoryRecord()


def _is_same_history(one: Piece, other: Piece) -> bool:
    """Return whether two pieces are of the same log. One from before an upgrade has no history id."""
    if one.snapshot.shard != other.snapshot.shard:
        return False
    a, b = _history_of(one), _history_of(other)
    return a.history_id == b.history_id if a.history_id and b.history_id else a.origin_id == b.origin_id


def _has_its_checksums(store: SnapshotRepository, found: SnapshotSet, provider: str, report: Report) -> bool:
    """Read all files of a snapshot, and return whether they can be decrypted and match the manifest."""
    try:
        keys = open_key(found.name, found.key, provider)
        for piece in found.pieces:
            with fetched(store, found.name, piece, report, keys):
                pass
    except SnapshotInvalid:
        return False
    return True


def _named_before(names: Iterable[str], config: ClusterConfig, day: datetime) -> list[str]:
    """Filter `names` to this cluster's automatic snapshots that are dated before `day`. The cluster and the
    date are read from the name."""
    plain, with_id = (re.escape(automatic_name(config, day, it)[: -DAY_CHARS - 1]) for it in (0, 1))
    own, date = rf"({plain}|{with_id}(\.\d+)?)-", automatic_name(config, day)[-DAY_CHARS:]
    return [name for name in names if re.fullmatch(own, name[:-DAY_CHARS]) and name[-DAY_CHARS:] < date]
