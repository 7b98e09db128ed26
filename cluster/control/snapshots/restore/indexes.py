"""Restores the index definitions of a search module: indexes, aliases, synonyms and dictionaries.

A shard that gets a whole file already finds the first source's definitions in it (new_cluster.py). After the
keys, whatever the cluster lacks is created with ordinary commands. Aliases and dictionaries are always sent,
so that the cluster records the names of those that were created outside Azimuth.

An index that the target already has is kept, if the source's index of that name has the same fields.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import redis

from azimuth.cluster.control.snapshots.catalog import Report
from azimuth.cluster.control.snapshots.restore.key_writer import RestoreFailed, Target, printable
from azimuth.cluster.control.snapshots.restore.new_cluster import Source
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.front.search.definitions import Definitions, Index
from azimuth.cluster.front.search.plan import Words
from azimuth.cluster.front.search.replies import as_map
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.module_data import read_module_data
from azimuth.cluster.rdb.parser import ModuleData
from azimuth.cluster.runtime.valkey.binary import find_engine
from azimuth.cluster.runtime.valkey.index_records import (
    RECORD_TYPES,
    RefusedIndex,
    UnreadableRecords,
    load_index_records,
)

TERMS_AT_ONCE: Final = 5_000


class IndexRestore:
    """The index definitions of a restore's sources, and their transfer to the target."""

    def __init__(self, target: Target, sources: Sequence[Source], report: Report) -> None:
        """Read the definitions. Raises AzimuthError if they cannot be restored into `target`."""
        self._target = target
        self._indexes: dict[bytes, Index] = {}
        self._aliases: dict[bytes, bytes] = {}
        self._dictionaries: dict[bytes, frozenset[bytes]] = {}
        self._schemas: dict[bytes, object] = {}
        self._existing = self._list_indexes() if target.module_files else None
        if self._existing is None:
            return
        # The first shard of a snapshot has the cluster's definitions. Other files may be of different
        # servers.
        for source in sources[:1] if sources[0].manifest else sources:
            self._read(source, report)
        for name in sorted(self._existing & self._indexes.keys()):
            if self._schema_in_target(name) != self._schemas[name]:
                raise ConfigError(
                    f"the cluster has an index {printable(name)} with other prefixes or fields than the one "
                    "to restore: drop it with FT.DROPINDEX"
                )

    @property
    def target_has_indexes(self) -> bool:
        """Whether the target had indexes before the restore. Loading whole files would remove them."""
        return bool(self._existing)

    def _read(self, source: Source, report: Report) -> None:
        try:
            with source.open(report) as file:
                found = read_module_data(file.pieces())
        except RdbError as error:
            raise SnapshotInvalid(f"{source.label}: {error}") from None
        records = [one for one in found if one.module_type in RECORD_TYPES]
        if not records:
            return
        definitions, schemas = self._load(source.label, records)
        for name, index in definitions.indexes.items():
            if self._schemas.setdefault(name, schemas[name]) != schemas[name]:
                raise SnapshotInvalid(
                    f"{source.label}: the index {printable(name)} differs from another file's"
                )
            self._indexes.setdefault(name, index)
        self._aliases = {**definitions.aliases, **self._aliases}
        for name, terms in definitions.dictionaries.items():
            self._dictionaries[name] = terms | self._dictionaries.get(name, frozenset())

    def _load(self, label: str, records: Sequence[ModuleData]) -> tuple[Definitions, dict[bytes, object]]:
        """Load only the module's `records` into an engine. Returns its definitions, and each index's
        schema."""
        binary = find_engine(self._target.config.engine_path)
        try:
            definitions, infos = load_index_records(binary, self._target.module_files, records)
        except UnreadableRecords as error:
            raise SnapshotInvalid(f"{label}: it has index definitions, and {error}") from None
        except RefusedIndex as error:
            raise SnapshotInvalid(f"{label}: {error}: drop it on the source, and save again") from None
        return definitions, {name: _schema(info) for name, info in infos.items()}

    def finish(self) -> None:
        """Create what the target lacks, and verify that all shards have every index. Raises RestoreFailed."""
        wanted = Definitions(self._indexes, self._aliases, self._dictionaries)
        if not wanted:
            return
        present = {
            name: self._indexes[name]._replace(synonyms=self._synonyms(name) & self._indexes[name].synonyms)
            for name in (self._list_indexes() or set()) & self._indexes.keys()
        }
        for change in Definitions(present).changes_to(wanted):
            for words in _in_parts(change.words):
                self._ask(words, tolerated="Index already exists")  # it was sent again after a failover
        for name, schema in self._schemas.items():
            if self._schema_in_target(name) != schema:
                raise RestoreFailed(f"the index {printable(name)} differs from the one that was restored")

    def _list_indexes(self) -> set[bytes] | None:
        """Return the names of the target's indexes, or None if it has no search module."""
        names = self._ask((b"FT._LIST",), tolerated="unknown command")
        return None if names is None else set(names)

    def _synonyms(self, name: bytes) -> frozenset[tuple[bytes, bytes]]:
        groups_of = as_map(self._ask((b"FT.SYNDUMP", name)))
        return frozenset((group, term) for term, groups in groups_of.items() for group in groups)

    def _schema_in_target(self, name: bytes) -> object:
        return _schema(self._ask((b"FT.INFO", name)))

    def _ask(self, words: Words, tolerated: str = "") -> Any:
        """Run a command in the target. Returns None for an error that contains `tolerated`, and raises
        RestoreFailed for any other."""
        reply = self._target.ask_first_shard(words)
        if not isinstance(reply, redis.exceptions.ResponseError):
            return reply
        if tolerated and tolerated in str(reply):
            return None
        raise RestoreFailed(f"the cluster refused {b' '.join(words[:2]).decode(errors='replace')}: {reply}")


def _in_parts(words: Words) -> Iterator[Words]:
    """Split an FT.DICTADD into commands of a limited size. Any other command stays whole."""
    if words[0] != b"FT.DICTADD":
        yield words
        return
    for at in range(2, len(words), TERMS_AT_ONCE):
        yield *words[:2], *words[at : at + TERMS_AT_ONCE]


def _schema(info: Any) -> object:
    """Return the key type, the prefixes and the fields in a reply to FT.INFO, in RESP2 or RESP3."""
    info = as_map(info)
    rule = as_map(info[b"index_definition"])
    fields = [
        [as_map(one)[part] for part in (b"identifier", b"attribute", b"type")] for one in info[b"attributes"]
    ]
    return rule[b"key_type"], rule.get(b"prefixes"), fields
