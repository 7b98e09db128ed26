"""Decides whether a log that was set aside (`wal.bad`) may become the node's log again, and puts it back.

Such a log can be intact: release 0.3.0 sets a log with newer records aside, and any release does so while the
snapshots that the log continues are missing. If that happens on a majority, the shard cannot recover.

A node that takes its log back must equal a node that was merely stopped, or it could contradict a vote or an
acknowledgement. So all of these must hold:

1. The log is intact, belongs to this node, and continues the newest snapshot.
2. The node has been recovering ever since it set the log aside. The marker `recovering` is created before the
   log is moved. If the marker is missing or younger, it does not belong to that move, and the node has lost a
   later log.
3. The log that replaced it is unused: it has no entry, no vote, and no term beyond that of its snapshot. Raft
   stores these before it sends anything that depends on them.
4. The file `wal.bad/outdated` does not exist. A node creates it before it first uses the replacement, so that
   the loss of the replacement cannot make the old log look current.

The node may have been recovering from an earlier loss when the log was set aside. Recovery ends with a stored
vote, so the node stops recovering only if the log holds a vote. Otherwise it recovers with that log.
"""

from collections.abc import Sequence
from contextlib import closing
from typing import Final

from azimuth.cluster.errors import ConfigError, NewerFormat, WalCorrupt
from azimuth.cluster.node.data_directory.files import (
    BAD_NAME,
    RECOVERING_NAME,
    TOP,
    WAL_NAME,
    DataFiles,
    mark,
    segment_names,
    unmark,
)
from azimuth.cluster.node.data_directory.newer_data import check_log
from azimuth.cluster.node.stored_formats import check_entry
from azimuth.cluster.raft.messages import HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.snapshot.manifest import Snapshot, newest
from azimuth.cluster.types import Index, Log, Term
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory, segment_numbers
from azimuth.cluster.wal.recovery import Recovered, Recovery

OUTDATED_PATH: Final = f"{BAD_NAME}/outdated"
TIMESTAMP_RESOLUTION_US: Final = 2_000_000  # of the coarsest file systems


def has_set_aside_log(files: DataFiles) -> bool:
    """Return whether the data directory has a log that was set aside and has any segment."""
    return bool(segment_names(files, BAD_NAME))


def may_be_current(files: DataFiles) -> bool:
    """Return whether a log was set aside, and no marker shows that a later log was used."""
    if not has_set_aside_log(files) or files.exists(OUTDATED_PATH) or not files.exists(RECOVERING_NAME):
        return False
    return files.modified_us(RECOVERING_NAME) <= files.renamed_us(BAD_NAME) + TIMESTAMP_RESOLUTION_US


def mark_outdated(files: DataFiles) -> None:
    """Record durably that the log that was set aside, if any, must never be taken back."""
    if has_set_aside_log(files):
        mark(files, OUTDATED_PATH)


def maybe_take_back(
    files: DataFiles,
    identity: str,
    keys: FileKeys | None,
    bad_keys: FileKeys | None,
    snapshots: Sequence[Snapshot],
    log: Log,
) -> bool:
    """Replace the node's WAL with the log that was set aside, if that is safe, and return whether it was.

    `keys` open the WAL and `bad_keys` the other log; each is None if that log is not encrypted. Raises
    NewerFormat, before any change, if a newer release has written either log.
    """
    if not may_be_current(files):
        return False
    with closing(files.open_directory(WAL_NAME)) as current:
        try:
            replacement = _read(current, identity, keys)
        except WalCorrupt:
            return False
        if replacement is not None and _is_used(replacement):
            mark_outdated(files)
            return False
        found = _read_set_aside(files, identity, bad_keys)
        if found is None or not _continues(found, snapshots, replacement):
            return False
        for name in reversed(current.list()):  # after a crash, the remaining segments are still a log
            current.unlink(name)
            current.sync_dir()
        files.rename_directory(BAD_NAME, WAL_NAME)
        files.sync(TOP)
    if found.has_voted:
        unmark(files, RECOVERING_NAME)
    log.warning("log_taken_back", last_index=found.positions.last_index, recovering=not found.has_voted)
    return True


def is_use(hard_state: HardState | None, has_entries: bool, last_term: Term) -> bool:
    """Return whether a log that ends in `last_term` takes part in Raft by storing `hard_state` or entries. A
    node adopts the term of its own snapshot without a message from a peer, so that does not count."""
    if hard_state is None:
        return has_entries
    return has_entries or hard_state.vote is not None or hard_state.term > last_term


def _is_used(found: Recovered) -> bool:
    positions = found.positions
    has_entries = positions.last_index >= positions.first_index
    return found.has_voted or is_use(found.hard_state, has_entries, positions.term(positions.last_index))


def _read(directory: Directory, identity: str, keys: FileKeys | None) -> Recovered | None:
    """Validate the log in `directory` without changing it. Returns None if it has no segment."""
    numbers = segment_numbers(directory)
    return Recovery(directory, identity, None, keys, check_entry).run(numbers) if numbers else None


def _read_set_aside(files: DataFiles, identity: str, keys: FileKeys | None) -> Recovered | None:
    """Validate the log that was set aside without changing it. Returns None if this node cannot use it."""
    try:
        with closing(files.open_directory(BAD_NAME)) as directory:
            return _read(directory, identity, keys)
    except NewerFormat:
        raise
    except WalCorrupt:
        check_log(files, BAD_NAME, identity, keys)
        return None
    except ConfigError, OSError:
        return None


def _continues(found: Recovered, snapshots: Sequence[Snapshot], replacement: Recovered | None) -> bool:
    """Return whether the log `found` continues the newest of `snapshots`, and also holds the snapshot that
    its `replacement` has recorded. A later snapshot came from a leader, and was acknowledged."""
    positions, start = found.positions, newest(snapshots)
    if replacement is not None and replacement.snapshot and not positions.holds(replacement.snapshot):
        return False
    if start is None:
        return positions.first_index == 1
    end = SnapshotMark(Index(start.index), Term(start.term))
    return start.index >= positions.first_index - 1 and positions.holds(end)
