"""Describes which RDB data the engine of an import's target cluster reads."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import redis

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.imports.inputs import AOF_ADVICE, InputFile
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, RdbError
from azimuth.cluster.rdb.parser import Event, Parser
from azimuth.cluster.rdb.values import Edit
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.system.valkey.trial import probe_format


@contextmanager
def empty_engine(binary: Path, modules: Sequence[ModuleFile]) -> Iterator[Scratch]:
    """Start a temporary engine without data, and yield a client for it."""
    with tempfile.NamedTemporaryFile(prefix="azimuth-import-") as empty:
        Path(empty.name).write_bytes(b"REDIS0004\xff")
        with loaded(binary, DataFile(Path(empty.name)), "an empty file", modules=modules) as scratch:
            yield scratch


class ModuleTypes:
    """The set of data types that some modules define. An engine is asked about each name once."""

    def __init__(self, binary: Path, modules: Sequence[ModuleFile]) -> None:
        self._binary = binary
        self._modules = modules
        self._known: dict[object, bool] = {}

    def __contains__(self, name: object) -> bool:
        if name not in self._known:
            self._known[name] = bool(self._modules) and self._ask(str(name))
        return self._known[name]

    def _ask(self, name: str) -> bool:
        """Return whether an engine with the modules accepts `name` in SCAN … TYPE. No command lists types."""
        with empty_engine(self._binary, self._modules) as scratch:
            try:
                scratch.client.scan(_type=name)
            except redis.exceptions.ResponseError:
                return False
        return True


class TargetEngine:
    """The engine and the modules of the cluster that an import fills."""

    def __init__(self, binary: Path, modules: Sequence[ModuleFile]) -> None:
        self.binary = binary
        self.modules = modules
        self._module_types = ModuleTypes(binary, modules)
        self.format = probe_format(binary)

    def make_parser(self, on_edit: Callable[[Edit], object] = lambda edit: None) -> Parser:
        return Parser(self._module_types, form=self.format.form, on_edit=on_edit)

    def needs_other_types(self, parser: Parser) -> bool:
        """Return whether the engine cannot load the types or the version of the file in `parser`."""
        if self.format.has_redis_types:
            return parser.version >= VALKEY_VERSION
        is_own = parser.version == VALKEY_VERSION <= self.format.version
        return (
            parser.has_converted or bool(parser.omissions) or not (is_own or parser.version <= COMMON_VERSION)
        )


def read_events(file: InputFile, parser: Parser, step: str, report: Report) -> Iterator[Event]:
    """Parse a whole file, and report the progress as `step`. Raises SnapshotInvalid if the file is damaged or
    cannot be read."""
    done = 0
    try:
        for piece in DataFile(file.path).pieces():
            yield from parser.feed(piece)
            done += len(piece)
            report(step, min(done, file.size), file.size)
            if parser.is_complete and parser.rest:
                break
        parser.finish()
    except RdbError as error:
        raise SnapshotInvalid(f"{file.label}: {error}") from None
    except OSError as error:
        raise SnapshotInvalid(f"{file.label}: {error.strerror}") from None
    if parser.rest.startswith((b"*", b"#TS:")):
        raise SnapshotInvalid(
            f"{file.label}: it is an append-only file, with commands at its end; {AOF_ADVICE}"
        )
    if parser.rest.startswith((b"REDIS", b"VALKEY")):
        raise SnapshotInvalid(f"{file.label}: it is several RDB files in one; import them as separate files")
