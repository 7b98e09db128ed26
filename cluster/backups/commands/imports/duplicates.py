"""Finds keys that are in more than one file of an import, with bounded memory.

Files without a common slot, such as the shards of one cluster, are not read again. Otherwise a 64-bit hash of
each key goes into one of several temporary files, each small enough to be searched in memory. Keys with a
repeated hash are then compared by name.
"""

import tempfile
from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Final

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.imports.engine import TargetEngine, read_events
from azimuth.cluster.backups.commands.imports.survey import FileSurvey, KeyList, complete_keys, scaled
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.rdb.parser import LargeRecord, Records

PARTITION_KEYS: Final = 500_000
PARTITIONS_MAX: Final = 200  # each is an open file
CANDIDATES_MAX: Final = 1000


def check_no_duplicates(surveys: Sequence[FileSurvey], engine: TargetEngine, report: Report) -> None:
    """Raise ConfigError, naming keys and files, if a key is in the same database of two files."""
    files = [
        one for one in surveys if any(it is not one and not it.slots.isdisjoint(one.slots) for it in surveys)
    ]
    if not files:
        return
    try:
        candidates, count = _repeated_hashes(files, engine, report)
    except OSError as error:
        raise ConfigError(
            f"{tempfile.gettempdir()}: {error.strerror}; set TMPDIR to another directory"
        ) from None
    if not candidates:
        return
    places: defaultdict[tuple[int, bytes], list[str]] = defaultdict(list)
    for label, database, keys in _keys(files, engine, "naming duplicate keys", report):
        for key in keys:
            if hash((database, key)) in candidates:
                places[database, key].append(label)
    duplicates = KeyList()
    for (_, key), labels in places.items():
        if len(labels) > 1:
            duplicates.add(key, f"({' and '.join(labels[:2])})")
    if duplicates.count:
        duplicates.count += count - len(candidates)
        raise ConfigError(
            f"some keys are in more than one file, so nothing was written: {duplicates}. Give one file for "
            "each shard of the source, not also its replica's, and save them while no slots move"
        )


def _repeated_hashes(
    files: Sequence[FileSurvey], engine: TargetEngine, report: Report
) -> tuple[set[int], int]:
    """Return up to CANDIDATES_MAX of the key hashes that occur more than once, and the number of all."""
    count = min(PARTITIONS_MAX, sum(file.keys.total() for file in files) // PARTITION_KEYS + 1)
    candidates, total = set[int](), 0
    with ExitStack() as stack:
        partitions = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(count)]
        for _, database, keys in _keys(files, engine, "looking for duplicate keys", report):
            batches: defaultdict[int, array[int]] = defaultdict(lambda: array("q"))
            for key in keys:
                number = hash((database, key))
                batches[number % count].append(number)
            for place, batch in batches.items():
                partitions[place].write(batch)
        for partition in partitions:
            partition.seek(0)
            seen, repeated = set[int](), set[int]()
            for number in array("q", partition.read()):
                (repeated if number in seen else seen).add(number)
            total += len(repeated)
            candidates.update(list(repeated)[: CANDIDATES_MAX - len(candidates)])
    return candidates, total


def _keys(
    files: Sequence[FileSurvey], engine: TargetEngine, step: str, report: Report
) -> Iterator[tuple[str, int, list[bytes]]]:
    """Yield the keys of `files` in batches of (file's label, database, keys)."""
    total, before = sum(it.file.size for it in files), 0
    for file in (it.file for it in files):
        for event in read_events(file, engine.make_parser(), step, scaled(report, before, total)):
            if isinstance(event, Records | LargeRecord):
                yield file.label, event.database, complete_keys(event)
        before += file.size
