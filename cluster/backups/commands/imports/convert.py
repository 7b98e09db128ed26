"""Rewrites an RDB file in the engine's format."""

from collections.abc import Iterator

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import PIECE_BYTES, DataFile, writer
from azimuth.cluster.backups.commands.imports.engine import TargetEngine, read_events
from azimuth.cluster.backups.commands.imports.survey import FileSurvey
from azimuth.cluster.backups.commands.store import open_new
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.rdb.encoding import RdbError, crc64, encode_length, encode_string
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.parser import (
    END,
    FUNCTION,
    RESIZE,
    SELECT,
    Aux,
    LargeRecord,
    Library,
    ModuleData,
    Refused,
)
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, NEW_HEADS


def convert(survey: FileSurvey, engine: TargetEngine, target: DataFile, report: Report) -> None:
    """Write the surveyed file's data to the new file `target`. Raises AzimuthError on failure."""
    waiting, converted = bytearray(), _with_other_types if survey.needs_other_types else _with_edits
    try:
        with open_new(target.path) as descriptor:
            write = writer(descriptor, target.keys)
            for piece in converted(survey, engine, report):
                waiting += piece
                if len(waiting) >= PIECE_BYTES:
                    write(bytes(waiting))
                    waiting.clear()
            write(bytes(waiting))
    except OSError as error:
        raise ConfigError(
            f"{survey.file.label}: its converted copy cannot be written to {target.path.parent}: "
            f"{error.strerror}; set TMPDIR to another directory"
        ) from None


def _with_edits(survey: FileSurvey, engine: TargetEngine, report: Report) -> Iterator[bytes]:
    converter = FileConverter(engine.format.form)
    try:
        for piece in DataFile(survey.file.path).pieces():
            yield converter.feed(piece)
            report("converting", converter.parser.position, survey.file.size)
        yield converter.finish()
    except RdbError:
        raise SnapshotInvalid(f"{survey.file.label}: it changed while it was read") from None


def _with_other_types(survey: FileSurvey, engine: TargetEngine, report: Report) -> Iterator[bytes]:
    crc = 0
    for piece in _converted(survey, engine, report):
        crc = crc64(piece, crc)
        yield piece
    yield crc.to_bytes(CHECKSUM_BYTES, "little")


def _converted(survey: FileSurvey, engine: TargetEngine, report: Report) -> Iterator[bytes]:
    """Yield the bytes of the converted file, up to its checksum."""
    yield NEW_HEADS[-1] if survey.has_expiring_fields else COMMON_HEAD
    selected = None
    for event in read_events(survey.file, engine.make_parser(), "converting", report):
        if isinstance(event, Refused):
            raise SnapshotInvalid(f"{survey.file.label}: it changed while it was read")
        if isinstance(event, Library):
            yield bytes([FUNCTION]) + encode_string(event.code)
        elif isinstance(event, ModuleData):
            yield event.record
        elif not isinstance(event, Aux):
            if event.database != selected:
                selected = event.database
                yield bytes(
                    [SELECT, *encode_length(selected), RESIZE, *encode_length(survey.keys[selected]), 0]
                )
            if isinstance(event, LargeRecord):
                yield (event.head if event.is_first else b"") + event.section.data
            else:
                yield b"".join(event.records)
    yield bytes([END])
