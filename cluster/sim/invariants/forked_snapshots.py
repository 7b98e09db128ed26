"""Invariant 19, **a fork equals the log**: a snapshot from a fork holds exactly the data of the committed log
up to its index, and its manifest has the offset, slots and members of that index."""

import hashlib
from collections.abc import Sequence

from azimuth.cluster.errors import EngineError
from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode_load
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.replay import replayed


class ForkedSnapshots:
    """The checker of one shard's forked snapshots."""

    def __init__(self) -> None:
        self._written: dict[str, bytes] = {}  # by SHA-256
        self._checked: dict[int, tuple[bytes, int]] = {0: (b"", 0)}  # index -> a correct file and its offset

    def on_written(self, file: bytes) -> None:
        self._written[hashlib.sha256(file).hexdigest()] = file

    def check(self, node: str, snapshot: Snapshot, log: Sequence[Entry]) -> None:
        """Raise AssertionError if `snapshot` is from a fork and differs from the committed `log`."""
        file = self._written.get(snapshot.sha256)
        if file is None:
            return
        text = f"{node}: the snapshot of entry {snapshot.index} has"
        base, effects, offset = self._history(log, snapshot.index)
        assert snapshot.offset == offset, f"{text} offset {snapshot.offset}, not {offset} (19)"
        assert _rows(file) == replayed(base, effects), f"{text} other data than the log (19)"
        self._checked[snapshot.index] = file, offset
        last = {entry.kind: entry for entry in log[: snapshot.index]}
        slots, members = last.get(EntryKind.SLOTS), last.get(EntryKind.MEMBERSHIP)
        version = decode_record(bytes.fromhex(snapshot.moves)).version if snapshot.moves else 0
        assert version == (decode_record(slots.payload).version if slots else 0), f"{text} other slots (19)"
        membership = decode_membership(bytes.fromhex(snapshot.members)) if snapshot.members else None
        assert membership == (members and decode_membership(members.payload)), f"{text} other members (19)"

    def _history(self, log: Sequence[Entry], index: int) -> tuple[bytes, bytes, int]:
        """Return a correct file from before the entry `index`, the effects from there up to that entry, and
        the offset after them."""
        start = max(checked for checked in self._checked if checked <= index)
        (file, offset), effects = self._checked[start], bytearray()
        for entry in log[start:index]:
            if entry.kind is EntryKind.EFFECTS:
                effects += entry.payload[HEADER_BYTES:]
            elif entry.kind is EntryKind.LOAD:
                first, manifest = decode_load(entry.payload)
                file = b"".join(piece.payload for piece in log[first - 1 : entry.index - 1])
                effects, offset = bytearray(), manifest.offset
        return file, bytes(effects), offset + len(effects)


def _rows(file: bytes) -> list[list[object]] | None:
    """Return the data in `file`, or None if it is damaged."""
    data = Keyspace(lambda members, count: members[:count])
    try:
        model_snapshot.load(data, file, newer=True)
    except EngineError:
        return None
    return list(model_snapshot.rows(data))
