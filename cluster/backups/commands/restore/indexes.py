"""Restores the index definitions of a search module: indexes, aliases, synonyms and dictionaries.

A shard that gets a whole file already finds the first source's definitions in it (new_cluster.py). After the
keys, whatever the cluster lacks is created with ordinary commands. Aliases and dictionaries are always sent,
so that the cluster records the names of those that were created outside Azimuth.

An index that the target already has is kept, if the source's index of that name has the same fields and
filter. An alias of the target is never moved to another index.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import redis

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed, Target, printable
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.module_data import read_module_data
from azimuth.cluster.rdb.parser import ModuleData
from azimuth.cluster.runtime.valkey.index_records import (
    RECORD_TYPES,
    RefusedIndex,
    UnreadableRecords,
    load_index_records,
)
from azimuth.cluster.search.queries import valkey_search
from azimuth.cluster.search.queries.definitions import Definitions, Index, parts_from_info, prefixes_to_create
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import ModuleFile

TERMS_AT_ONCE: Final = 5_000


class IndexCommand(NamedTuple):
    """A search command of a restore."""

    words: Words
    prefixes: list[bytes]  # of the index that it concerns; the user must be allowed to read these keys


class SourceIndexes:
    """The merged index definitions of source files. Reading and checking them needs no cluster."""

    def __init__(self, binary: Path, modules: Sequence[ModuleFile]) -> None:
        self.indexes: dict[bytes, Index] = {}
        self.aliases: dict[bytes, bytes] = {}
        self.dictionaries: dict[bytes, frozenset[bytes]] = {}
        self.schemas: dict[bytes, object] = {}
        self.has_valkey_search_indexes = False  # their definitions arrive only with a whole file
        self._shown_parts: dict[bytes, tuple[Words, ...]] = {}  # comparable, wherever an index was created
        self._binary = binary
        self._modules = modules

    def add_sources(self, sources: Sequence[Source], report: Report) -> None:
        """Add the definitions in `sources`. Raises AzimuthError if they cannot be read."""
        # The first shard of a snapshot has the cluster's definitions. Other files may be of any server.
        for source in sources[:1] if sources and sources[0].manifest else sources:
            try:
                with source.open(report) as file:
                    module_data = read_module_data(file.pieces())
            except RdbError as error:
                raise SnapshotInvalid(f"{source.label}: {error}") from None
            self.add(source.label, module_data)

    def add(self, label: str, module_data: Sequence[ModuleData]) -> None:
        """Add the definitions in the `module_data` of the file `label`. Raises SnapshotInvalid if they cannot
        be read, or if an index is refused or differs from an earlier file's."""
        types = {one.module_type for one in module_data}
        self.has_valkey_search_indexes |= valkey_search.RECORD_TYPE in types
        records = [one for one in module_data if one.module_type in RECORD_TYPES]
        if not records:
            return
        try:
            definitions, infos = load_index_records(self._binary, self._modules, records)
        except UnreadableRecords as error:
            raise SnapshotInvalid(f"{label}: it has index definitions, and {error}") from None
        except RefusedIndex as error:
            raise SnapshotInvalid(f"{label}: {error}: drop it on the source, and save again") from None
        self._check_meanings(label, definitions)
        for name, index in definitions.indexes.items():
            shown = parts_from_info(infos[name])
            if self._shown_parts.setdefault(name, shown) != shown:
                raise SnapshotInvalid(f"{label}: the index {printable(name)} differs from another file's")
            self.schemas[name] = _schema(infos[name])
            first = self.indexes.get(name, index)
            self.indexes[name] = first._replace(synonyms=first.synonyms | index.synonyms)
        self.aliases |= definitions.aliases
        for name, terms in definitions.dictionaries.items():
            self.dictionaries[name] = terms | self.dictionaries.get(name, frozenset())

    def _check_meanings(self, label: str, definitions: Definitions) -> None:
        """Raise SnapshotInvalid if a name in the file `label` means another index in an earlier file."""
        earlier = _index_of_each_name(self.indexes, self.aliases)
        for name, index in sorted(_index_of_each_name(definitions.indexes, definitions.aliases).items()):
            if earlier.get(name, index) != index:
                raise SnapshotInvalid(
                    f"{label}: it uses the name {printable(name)} for the index {printable(index)}, and "
                    f"another file uses it for {printable(earlier[name])}: remove the alias on one source, "
                    "and save again"
                )


def _index_of_each_name(indexes: Iterable[bytes], aliases: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    return {**aliases, **{name: name for name in indexes}}


def read_indexes(target: Target, sources: Sequence[Source], report: Report) -> SourceIndexes:
    """Return the definitions in `sources`, or none if `target` has no search module. Raises AzimuthError if
    they cannot be read."""
    found = SourceIndexes(find_engine(target.config.engine_path), target.module_files)
    if list_indexes(target) is not None:
        found.add_sources(sources, report)
    return found


class IndexRestore:
    """The transfer of index definitions to the target of a restore."""

    def __init__(self, target: Target, wanted: SourceIndexes) -> None:
        """Prepare the transfer. Raises ConfigError if `target` has a `wanted` index with another schema, or
        uses a `wanted` name for another index."""
        self._target, self._wanted = target, wanted
        existing = list_indexes(target) or set()
        self.target_has_indexes = bool(existing)  # loading whole files would remove them
        for name in sorted(existing & wanted.indexes.keys()):
            if self._schema_in_target(name) != wanted.schemas[name]:
                raise ConfigError(
                    f"the cluster has an index {printable(name)} with other prefixes or fields, or another "
                    "FILTER, than the one to restore: drop it with FT.DROPINDEX"
                )
        meanings = _index_of_each_name(wanted.indexes, wanted.aliases)
        for name, index in sorted(meanings.items()) if existing else ():
            info = _ask(target, (b"FT.INFO", name), tolerated="Unknown")
            if info is not None and (current := as_map(info)[b"index_name"]) != index:
                raise ConfigError(
                    f"the cluster uses the name {printable(name)} for its index {printable(current)}, and "
                    f"the data to restore use it for {printable(index)}: remove it with FT.ALIASDEL or "
                    "FT.DROPINDEX"
                )

    def commands(self) -> Iterator[IndexCommand]:
        """Yield the commands that `finish` may send, without changing the target."""
        indexes = self._wanted.indexes
        reads = [(command, name) for name in indexes for command in (b"FT.INFO", b"FT.SYNDUMP")]
        for words in (*self._changes(), *reads):
            if words[0] == b"FT.DICTADD":
                yield IndexCommand(words, [])
            else:
                name = words[2 if words[0] == b"FT.ALIASUPDATE" else 1]
                yield IndexCommand(words, prefixes_to_create((b"FT.CREATE", name, *indexes[name].parts[0])))

    def finish(self) -> None:
        """Create what the target lacks, and verify that all shards have every index. Raises RestoreFailed."""
        if self._wanted.has_valkey_search_indexes and self._lacks_valkey_search_indexes():
            raise RestoreFailed(
                "the data have indexes of valkey-search, which cannot be copied together with keys: create "
                "them with FT.CREATE, in a running cluster of one shard, before or after you restore into it"
            )
        for words in self._changes():
            _ask(self._target, words, tolerated="Index already exists")  # it was sent again after a failover
        for name, schema in self._wanted.schemas.items():
            if self._schema_in_target(name) != schema:
                raise RestoreFailed(f"the index {printable(name)} differs from the one that was restored")

    def _lacks_valkey_search_indexes(self) -> bool:
        """Return whether the target has valkey-search, which has no dictionaries, and no index."""
        if list_indexes(self._target) != set():
            return False
        reply = self._target.ask_first_shard((b"FT.DICTDUMP", b"any"))
        return isinstance(reply, redis.exceptions.ResponseError) and "unknown command" in str(reply)

    def _changes(self) -> Iterator[Words]:
        """Yield the commands that create what the target lacks."""
        indexes = self._wanted.indexes
        wanted = Definitions(indexes, self._wanted.aliases, self._wanted.dictionaries)
        if not wanted:
            return
        present = {
            name: indexes[name]._replace(synonyms=self._synonyms(name) & indexes[name].synonyms)
            for name in (list_indexes(self._target) or set()) & indexes.keys()
        }
        for change in Definitions(present).changes_to(wanted):
            yield from _in_parts(change.words)

    def _synonyms(self, name: bytes) -> frozenset[tuple[bytes, bytes]]:
        groups_of = as_map(_ask(self._target, (b"FT.SYNDUMP", name)))
        return frozenset((group, term) for term, groups in groups_of.items() for group in groups)

    def _schema_in_target(self, name: bytes) -> object:
        return _schema(_ask(self._target, (b"FT.INFO", name)))


def list_indexes(target: Target) -> set[bytes] | None:
    """Return the names of the target's indexes, or None if it has no search module."""
    names = _ask(target, (b"FT._LIST",), tolerated="unknown command") if target.module_files else None
    return None if names is None else set(names)


def _ask(target: Target, words: Words, tolerated: str = "") -> Any:
    """Run a command in the target. Returns None for an error that contains `tolerated`, and raises
    RestoreFailed for any other."""
    reply = target.ask_first_shard(words)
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
    """Return the key type, prefixes, filter and fields in a reply to FT.INFO, in RESP2 or RESP3."""
    info = as_map(info)
    rule = as_map(info[b"index_definition"])
    fields = [
        [as_map(one)[part] for part in (b"identifier", b"attribute", b"type")] for one in info[b"attributes"]
    ]
    return rule[b"key_type"], rule.get(b"prefixes"), rule.get(b"filter"), fields
