"""Converts an RDB file that arrives in chunks to commands that re-create its keys in the engine.

A key is normally one RESTORE or SET. A large value is built by several commands (large_values.py). Either way
the commands replace an existing key, and all times in them are absolute. Expired keys are included.
"""

from collections.abc import Callable, Container, Iterator
from typing import Final, NamedTuple

from azimuth.cluster.rdb.encoding import RdbError, quoted, read_string
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT, EngineFormat
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX, Command, LargeValue, TooLarge, restore_command
from azimuth.cluster.rdb.parser import (
    Aux,
    LargeRecord,
    Library,
    ModuleData,
    Parser,
    Records,
    Refused,
    as_large,
    split_record,
)
from azimuth.cluster.rdb.values import NO_EXPIRY, Type

RESTORE_BYTES_MAX: Final = 4 << 20
_COMPRESSED: Final = b"\xc3"


class KeyCommands(NamedTuple):
    """Commands for one key. A large value has several consecutive KeyCommands."""

    database: int
    key: bytes
    expire_ms: int  # Unix time, or NO_EXPIRY; the last command sets it
    commands: list[Command]
    is_last: bool = True  # the key is complete after these commands


Event = Aux | Library | ModuleData | KeyCommands | Refused


class CommandReader:
    """An incremental converter of one RDB file. `parser` has the file's version, completeness and
    omissions."""

    def __init__(
        self,
        module_types: Container[str] = (),
        restore_bytes_max: int = RESTORE_BYTES_MAX,
        wants: Callable[[bytes], bool] = lambda key: True,
        engine: EngineFormat = DEFAULT_FORMAT,
    ) -> None:
        """`module_types` are the names of the data types of the cluster's modules. A value that takes more
        than `restore_bytes_max` in the file is built by several commands. A key that `wants` rejects is
        reported once, without commands. Values are converted for `engine`."""
        self._wants, self._engine = wants, engine
        self.parser = Parser(
            module_types,
            record_bytes_max=restore_bytes_max,
            element_bytes_max=VALUE_BYTES_MAX,
            form=engine.form,
        )
        self._large: LargeValue | None = None  # None also while the rest of a refused value is skipped

    def feed(self, chunk: bytes) -> Iterator[Event]:
        """Parse the next bytes of the file, and yield what they complete. The caller must exhaust the
        iterator before it feeds more. Raises RdbError if the file cannot be parsed."""
        for event in self.parser.feed(chunk):
            if isinstance(event, Records):
                for key, record in zip(event.keys, event.records, strict=True):
                    if not self._wants(key):
                        yield KeyCommands(event.database, key, NO_EXPIRY, [])
                        continue
                    expire_ms, value_type, value = split_record(record)
                    if value_type is Type.HASH_EXPIRING and self._engine.has_redis_types:
                        yield from self._large_part(as_large(event.database, key, record))
                        continue
                    command = _single_command(key, expire_ms, value_type, value)
                    yield KeyCommands(event.database, key, expire_ms, [command])
            elif not isinstance(event, LargeRecord):
                yield event
            elif self._wants(event.key):
                yield from self._large_part(event)
            elif event.is_last:
                yield KeyCommands(event.database, event.key, NO_EXPIRY, [])

    def _large_part(self, part: LargeRecord) -> Iterator[Event]:
        if part.is_first:
            expire_ms, value_type, _ = split_record(part.head)
            self._large = LargeValue(part.key, value_type, expire_ms)
        if (large := self._large) is None:
            return
        try:
            for commands in large.add(part.section):
                yield KeyCommands(part.database, part.key, large.expire_ms, commands, is_last=False)
            if part.is_last:
                *batches, last = large.finish()
                for commands in batches:
                    yield KeyCommands(part.database, part.key, large.expire_ms, commands, is_last=False)
                yield KeyCommands(part.database, part.key, large.expire_ms, last)
                self._large = None
        except TooLarge as error:
            self._large = None
            yield Refused(part.database, part.key, str(error))
        except RdbError as error:
            raise RdbError(f"key {quoted(part.key)}: {error}") from None


def _single_command(key: bytes, expire_ms: int, value_type: Type, value: bytes) -> Command:
    if value_type is not Type.STRING or value.startswith(_COMPRESSED):
        return restore_command(key, expire_ms, value_type, value)
    command = [b"SET", key, read_string(value, 0)[0]]
    return command if expire_ms == NO_EXPIRY else [*command, b"PXAT", b"%d" % max(expire_ms, 1)]
