"""Converts the RDB file of a full copy to the commands that the node applies."""

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

from azimuth.cluster.errors import EngineError
from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.migration.process.connection import CannotFollow, SourceError
from azimuth.cluster.rdb.commands import RESTORE_BYTES_MAX, CommandReader, KeyCommands
from azimuth.cluster.rdb.encoding import RdbError, quoted
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT, EngineFormat
from azimuth.cluster.rdb.parser import Aux, Library, ModuleData, Refused
from azimuth.cluster.runtime.valkey.index_records import (
    RECORD_TYPES,
    LoadedIndexes,
    RefusedIndex,
    UnreadableRecords,
    has_definitions,
)
from azimuth.cluster.search.queries.definitions import Definitions

BATCH_BYTES: Final = 256 << 10  # of commands; a compressed value can be far larger than its part of the file
# A large stream is rebuilt by commands, which cannot set everything (rdb/large_values.py).
LARGE_STREAM_OMISSION: Final = (
    f"in streams above {RESTORE_BYTES_MAX >> 20} MB, the consumers' idle times and the pending entries that "
    "were already deleted from the stream"
)

LoadIndexes = Callable[[Sequence[ModuleData]], LoadedIndexes]


class CopyDecoder:
    """The decoder of one RDB file, which is fed with chunks."""

    def __init__(
        self,
        wants: Callable[[bytes], bool],
        module_types: Container[str],
        load_indexes: LoadIndexes | None = None,
        engine: EngineFormat = DEFAULT_FORMAT,
    ) -> None:
        """`wants(key)` selects the keys. `module_types` names the data types of this cluster's modules.
        `load_indexes` is None if the file's index definitions are not wanted."""
        self.keys = 0  # read so far, wanted or not
        self.libraries: list[bytes] = []
        self.database = 0  # selected at the beginning of the stream that follows the file
        self.index_records: list[ModuleData] = []  # only wanted ones that define something
        self._wants = wants
        self._load_indexes = load_indexes
        self._reader = CommandReader(module_types, wants=wants, engine=engine)
        self._omissions: set[str] = set()

    @property
    def omissions(self) -> list[str]:
        """Descriptions of the data that are left out, although no key is refused for them."""
        return sorted({*self._reader.parser.omissions, *self._omissions})

    def feed(self, chunk: bytes) -> Iterator[list[CopyCommand]]:
        """Yield the commands that `chunk` completes, in batches; the last one may be empty. One batch can
        take seconds, for example to decompress a large string. Raises CannotFollow if the file or a wanted
        key cannot be converted."""
        batch: list[CopyCommand] = []
        size = 0
        try:
            for event in self._reader.feed(chunk):
                if not isinstance(event, KeyCommands):
                    self._on_other(event)
                    continue
                self.keys += event.is_last
                for words in event.commands:
                    batch.append(CopyCommand(event.database, event.key, words))
                    size += batch[-1].cost
                    if words[0] == b"XGROUP" and words[1] == b"CREATECONSUMER":
                        self._omissions.add(LARGE_STREAM_OMISSION)
                if size >= BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        except RdbError as error:
            raise CannotFollow(f"the source's snapshot cannot be read: {error}") from None
        yield batch

    def finish(self) -> None:
        """Raise SourceError unless the whole file was read and its checksum is right."""
        if not self._reader.parser.is_complete:
            raise SourceError("the source's snapshot is incomplete")

    def read_indexes(self) -> Definitions:
        """Return the definitions in `index_records`, or none if the modules cannot read them, which is an
        omission. This blocks. Raises SourceError, or CannotFollow for an index that is refused."""
        assert self._load_indexes is not None, "the records were wanted"
        try:
            return self._load_indexes(self.index_records).definitions
        except UnreadableRecords as error:
            self._omissions.add(f"the search indexes, because {error}")
            return Definitions()
        except RefusedIndex as error:
            raise CannotFollow(
                f"{error}. Drop it on the source, then run `azimuth replication start` again"
            ) from None
        except (EngineError, OSError) as error:
            raise SourceError(f"the source's index definitions were not read: {error}") from None

    def _on_other(self, event: Aux | Library | ModuleData | Refused) -> None:
        match event:
            case Aux(b"repl-stream-db", value) if value.isdigit():
                self.database = int(value)
            case Library(code):
                self.libraries.append(code)
            case ModuleData(module_type) if module_type in RECORD_TYPES:
                if self._load_indexes is not None and has_definitions(event):
                    self.index_records.append(event)
            case ModuleData(module_type):
                self._omissions.add(f"the data of module type {module_type} outside of keys")
            case Refused(_, key, reason):
                self.keys += 1
                if self._wants(key):
                    raise CannotFollow(
                        f"key {quoted(key)} cannot be copied: {reason}. Change or delete it on the source, "
                        "then run `azimuth replication start` again"
                    )
