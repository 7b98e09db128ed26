"""The record that identifies a shard's history, and holds the versions that must never decrease in it. Pure.

A history begins when the shard forms, and ends only with the loss of all its disks. The first committed id
stays, and the highest of each other value wins. So replaying an old entry changes nothing, and a snapshot may
hold a record that is newer than its index. node/history.py writes the record.

Disks that were put back from older copies keep the history id, and then log other effects at the same
offsets. So a history is divided into *branches*, of which the record holds the newest.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgpack

TAG: Final = "history"  # of its envelope
Version = tuple[int, int]  # a sequencer's term and number (sequencer.py)
NO_VERSION: Final[Version] = (0, 0)
BRANCHES_MAX: Final = 256
_BRANCH_SUBJECT: Final = "branch."  # followed by the branch's number modulo `BRANCHES_MAX`
_RANDOM_BITS: Final = 40


class Branch(NamedTuple):
    """A part of the effect stream, up to the start of the next branch. It is stored as a version."""

    id: int  # the branch's number, followed by random bits
    start: int  # an offset

    @property
    def number(self) -> int:
        """The position among the branches of the history, counted from 1."""
        return self.id >> _RANDOM_BITS


@dataclass(frozen=True, slots=True)
class HistoryRecord:
    """A shard's history id and versions, or a change of some of them."""

    history_id: int = 0  # 0 until one is committed
    members_epoch: int = 0  # see routing/member_directory.py
    versions: Mapping[str, Version] = field(default_factory=dict)  # of each sequencer, and its bases
    precedes_data: bool = False  # the id was logged before the first write, and not by an upgrade

    @property
    def origin_id(self) -> int:
        """The history id if the log has had it from its start, and otherwise 0. An upgrade does not change
        this value, so replication ids and backups use it to tell histories apart."""
        return self.history_id if self.precedes_data else 0

    def version(self, subject: str) -> Version:
        return self.versions.get(subject, NO_VERSION)

    @property
    def branches(self) -> list[Branch]:
        """The newest branches, oldest first."""
        return sorted(Branch(*it) for name, it in self.versions.items() if name.startswith(_BRANCH_SUBJECT))

    def next_branch(self, start: int, random_id: int) -> HistoryRecord:
        """Return the change that begins a branch at the offset `start`."""
        number = max((it.number for it in self.branches), default=0) + 1
        version = (number << _RANDOM_BITS | random_id % (1 << _RANDOM_BITS), start)
        return HistoryRecord(versions={f"{_BRANCH_SUBJECT}{number % BRANCHES_MAX}": version})

    def merged(self, later: HistoryRecord) -> HistoryRecord:
        """Return this record with the changes of a `later` one."""
        raised = {name: max(version, self.version(name)) for name, version in later.versions.items()}
        epoch = max(self.members_epoch, later.members_epoch)
        first = self if self.history_id else later
        return HistoryRecord(first.history_id, epoch, {**self.versions, **raised}, first.precedes_data)

    def encode(self) -> bytes:
        versions = sorted(self.versions.items())
        return bytes(msgpack.packb([self.history_id, self.members_epoch, versions, self.precedes_data]))


def decode(data: bytes) -> HistoryRecord:
    """Decode a history record. Raises ValueError if it is malformed."""
    try:
        history_id, epoch, rows, precedes_data = msgpack.unpackb(data)
        versions = {str(name): (int(term), int(number)) for name, (term, number) in rows}
        return HistoryRecord(int(history_id), int(epoch), versions, bool(precedes_data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a history record: {error}") from None
