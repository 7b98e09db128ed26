"""Decides whether the data of a following shard are incomplete. Status, snapshots and the archive all use
this rule.

The answer depends only on the committed record, so every member gives the same one for a log index. If a
migration ends with incomplete data, its record keeps the mark until the operator accepts them.
"""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.migration.record import Definition, Record, State, decode
from azimuth.cluster.shard.routing.slots import parse_slot_range

# The end of every reason to stop that is caused by a resharding. The record stores only the reason's text.
AFTER_RESHARDING: Final = "start a new migration after the resharding"
# The beginning of the reason in the record of a migration that has ended with incomplete data.
ENDED_INCOMPLETE: Final = "ended with incomplete data: "
UNFINISHED_RESTORE: Final = "a restore or import has not finished"  # a reason why data are incomplete


def why_incomplete(stop_reason: str, sources_without_copy: Iterable[str]) -> str:
    """Return why the data of an active migration are incomplete, or "" if they are complete."""
    if names := sorted(set(sources_without_copy)):
        return f"the copy of {', '.join(names)} is incomplete"
    if stop_reason.endswith(AFTER_RESHARDING):
        return "the source was resharded, so moved keys or their later writes may be missing"
    return ""


def restored_record(restore_id: str, reason: str) -> Record:
    """Return the record that marks a shard whose data were restored from an incomplete backup."""
    return Record(State.CANCELLED, Definition(restore_id, "", ()), reason=ENDED_INCOMPLETE + reason)


def why_ended_incomplete(reason: str) -> str:
    """Return why the data of an ended migration with `reason` in its record are incomplete, or ""."""
    return reason.removeprefix(ENDED_INCOMPLETE) if reason.startswith(ENDED_INCOMPLETE) else ""


def incomplete_reason_of(encoded: str, slots: Iterable[str]) -> str:
    """Return why the data of a node snapshot are incomplete, or "". `encoded` and `slots` are the fields
    `following` and `slots` of its manifest."""
    if not encoded:
        return ""
    if not (record := decode(bytes.fromhex(encoded))).is_active:
        return why_ended_incomplete(record.reason)
    own = [parse_slot_range(text) for text in slots]
    return why_incomplete(
        record.reason,
        (
            source.name
            for source, position in zip(record.definition.sources, record.positions, strict=True)
            if not position.replication_id
            and any(first <= it.last and it.first <= last for first, last in source.slots for it in own)
        ),
    )
