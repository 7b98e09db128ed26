"""Reads the files of an import before anything is written, and finds every reason to refuse them."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.imports.engine import TargetEngine, read_events
from azimuth.cluster.backups.commands.imports.inputs import InputFile
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import ConfigError, SnapshotInvalid, counted
from azimuth.cluster.front.protocol.lua import as_written
from azimuth.cluster.rdb.buffer import RUN_BYTES
from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, quoted
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX
from azimuth.cluster.rdb.parser import Aux, LargeRecord, Library, ModuleData, Records, Refused, split_record
from azimuth.cluster.rdb.values import Edit, Type
from azimuth.cluster.shard.routing.slots import key_slots

NAMED_KEYS_MAX: Final = 10  # for each reason
_LIBRARY_NAME: Final = re.compile(rb"\bname=[\"']?(\w+)", re.IGNORECASE)


class KeyList:
    """A count of keys, and the first few of them for a message."""

    def __init__(self) -> None:
        self.count = 0
        self._named: list[str] = []

    def add(self, key: bytes, remark: str = "") -> None:
        self.count += 1
        if len(self._named) < NAMED_KEYS_MAX:
            self._named.append(f"{quoted(key)} {remark}".rstrip())

    def __str__(self) -> str:
        more = self.count - len(self._named)
        return ", ".join(self._named) + (f" and {more:,} more" if more else "")


@dataclass(slots=True)
class FileSurvey:
    """What is known about one file after it was read."""

    file: InputFile
    keys: Counter[int] = field(default_factory=Counter)  # by database
    slots: set[int] = field(default_factory=set)  # of its keys; collected only if there are several files
    module_data: list[ModuleData] = field(default_factory=list)  # such as index definitions
    needs_other_types: bool = False
    needs_edits: bool = False  # see rdb/file_conversion.py
    has_expiring_fields: bool = False
    has_own_format: bool = False  # its version is one that the engine writes, and nothing follows its end

    @property
    def needs_conversion(self) -> bool:
        return self.needs_other_types or self.needs_edits

    def on_edit(self, edit: Edit) -> None:
        self.needs_edits = True


class Survey:
    """The result of reading all files of an import."""

    def __init__(self, engine: TargetEngine, *, plain: bool, command_bytes_max: int | None) -> None:
        """`command_bytes_max` is the cluster's limit if the keys will be written with commands, else None."""
        self.files: list[FileSurvey] = []
        self.functions: dict[str, bytes] = {}
        self.warnings: list[str] = []
        self._engine = engine
        self._plain = plain
        self._command_bytes_max = command_bytes_max
        self._refused: defaultdict[str, KeyList] = defaultdict(KeyList)  # by reason
        self._large_bytes = 0  # of the current large value so far; negative once it is refused

    def read(self, files: Sequence[InputFile], report: Report) -> None:
        """Read `files`. Raises AzimuthError if one is damaged, or has a key that cannot be imported."""
        total, before = sum(file.size for file in files), 0
        for file in files:
            self._read_file(file, len(files) > 1, scaled(report, before, total))
            before += file.size
        if self._refused:
            count = sum(keys.count for keys in self._refused.values())
            reasons = "; ".join(f"{keys}: {reason}" for reason, keys in self._refused.items())
            raise ConfigError(
                f"{counted(count, 'key')} cannot be imported, so nothing was written: {reasons}. Delete or "
                "change such keys on the source and save it again, or give the cluster what they need"
            )

    def _read_file(self, file: InputFile, is_one_of_several: bool, report: Report) -> None:
        found = FileSurvey(file)
        parser = self._engine.make_parser(found.on_edit)
        where = f"in {file.label}" if is_one_of_several else ""
        for event in read_events(file, parser, "checking the keys", report):
            keys = complete_keys(event)
            if isinstance(event, Records | LargeRecord) and keys:
                found.keys[event.database] += len(keys)
                if is_one_of_several:
                    found.slots.update(key_slots(keys))
            if isinstance(event, Refused):
                self._refused[event.reason].add(event.key, where)
            elif isinstance(event, LargeRecord):
                self._check_size(event, where)
            elif isinstance(event, Library):
                self._add_library(file, as_written(event.code))
            elif isinstance(event, ModuleData):
                found.module_data.append(event)
            elif event == Aux(b"aof-base", b"1"):
                self.warnings.append(
                    f"{file.label} is the base of an append-only file: later writes are in its .aof files, "
                    "which are not imported"
                )
        self._check_databases(found)
        found.needs_other_types = self._engine.needs_other_types(parser)
        found.has_expiring_fields = parser.has_expiring_fields
        found.has_own_format = (
            parser.version in (COMMON_VERSION, VALKEY_VERSION) and parser.position == file.size
        )
        if found.needs_other_types:
            self.warnings += [f"{file.label}: not imported: {what}" for what in parser.omissions]
        self.files.append(found)

    def _check_size(self, part: LargeRecord, where: str) -> None:
        """Refuse a key that must be written with commands, if it has a part that no command can carry."""
        if self._command_bytes_max is None or (self._large_bytes < 0 and not part.is_first):
            return
        self._large_bytes = len(part.section.data) + (0 if part.is_first else self._large_bytes)
        size, bytes_max = {
            Type.STRING: (self._large_bytes - RUN_BYTES, VALUE_BYTES_MAX),
            Type.MODULE: (self._large_bytes, VALUE_BYTES_MAX),
        }.get(split_record(part.head)[1], (len(part.section.data) - RUN_BYTES, self._command_bytes_max))
        if size > bytes_max:
            reason = "it is too large for the commands of a running cluster (a new cluster can take it)"
            self._refused[reason].add(part.key, where)
            self._large_bytes = -1

    def _add_library(self, file: InputFile, code: bytes) -> None:
        found = _LIBRARY_NAME.search(code.partition(b"\n")[0])
        if found is None:
            raise SnapshotInvalid(f"{file.label}: damaged: a function library has no name")
        if self.functions.setdefault(name := found[1].decode(), code) != code:
            raise ConfigError(
                f"{file.label}: the function library {name!r} differs from that in another file"
            )

    def _check_databases(self, found: FileSurvey) -> None:
        others = sorted(found.keys.keys() - {0})
        if others and not self._plain:
            raise ConfigError(
                f"{found.file.label}: has keys in {', '.join(f'db{it}' for it in others[:NAMED_KEYS_MAX])}; "
                "a cluster has database 0 only, unless it is a plain one (--plain)"
            )
        if others and others[-1] >= DATABASES:
            raise ConfigError(
                f"{found.file.label}: has keys in db{others[-1]}; a plain cluster has {DATABASES} databases"
            )


def complete_keys(event: object) -> list[bytes]:
    """Return the keys whose records a parser's `event` completes."""
    if isinstance(event, LargeRecord):
        return [event.key] if event.is_last else []
    return event.keys if isinstance(event, Records) else []


def scaled(report: Report, before: int, total: int) -> Report:
    """Return a callback that reports the progress in one file as progress in all. The earlier files have
    `before` bytes, and all have `total`."""
    return lambda step, done, _: report(step, before + done, total)
