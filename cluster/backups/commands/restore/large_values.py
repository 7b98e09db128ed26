"""Writes and verifies the values of a restore that are too large for one command.

A value can grow over many commands, so a single RESTORE of it may exceed `command_bytes_max`. Such a value is
built under a temporary name in the same slot and renamed when it is complete (key_writer.py).
rdb/large_values.py splits it into commands, which are made idempotent here: if a repeat returns an error, the
first attempt was executed. A module's value has no elements, so its DUMP payload is built as a string, which
a script then restores.

Left out: single elements that are too large for a command, which only scripts can create; and what commands
cannot set in a stream.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from azimuth.cluster.backups.commands.restore.shard_link import Words, ask_raw
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX, Command, LargeValue, TooLarge, string_commands
from azimuth.cluster.rdb.payload import payload_sections
from azimuth.cluster.rdb.values import NO_EXPIRY
from azimuth.cluster.value_types.comparison import Read, Replies, Scope, Window, next_step
from azimuth.cluster.value_types.table import LIST, STRING, compare_value, value_type

PART_BYTES: Final = 512 << 10  # half of the smallest command size limit that a cluster may have
_PUSH: Final = load_lua(__file__, "push_once.lua").decode()
_RESTORE_IN_PLACE: Final = load_lua(__file__, "restore_in_place.lua").decode()


def is_written_as_payload(client: Any, key: bytes) -> bool:
    """Return whether no command adds to the value of `key`, so that it is written and compared as its DUMP
    payload."""
    return not value_type(client.type(key)).add_command


def write_commands(client: Any, key: bytes, name: bytes) -> Iterator[list[Words]]:
    """Yield batches of idempotent commands that build the value of `key` under the temporary key `name`.

    The value is read through `client`. Raises ConfigError if commands cannot carry it.
    """
    is_payload, payload = is_written_as_payload(client, key), client.dump(key)
    if payload is None:  # its last hash field has expired
        return
    try:
        if is_payload:
            yield from _idempotent(_payload_commands(name, payload))
            yield [("EVAL", _RESTORE_IN_PLACE, 1, name)]
        else:
            yield from _idempotent(_element_commands(name, payload))
    except (TooLarge, RdbError) as error:
        raise ConfigError(
            f"the key {shown(key.decode(errors='backslashreplace'))} cannot be written key by key, because "
            f"{error}: leave --no-pause out, or restore into a new cluster"
        ) from None


def _payload_commands(name: bytes, payload: bytes) -> Iterator[list[Command]]:
    if len(payload) > VALUE_BYTES_MAX:
        raise TooLarge(f"its module value is larger than {VALUE_BYTES_MAX >> 20} MB")
    return ([command] for command in string_commands(name, payload, PART_BYTES))


def _element_commands(name: bytes, payload: bytes) -> Iterator[list[Command]]:
    encoding, sections = payload_sections(payload)
    value = LargeValue(name, encoding, NO_EXPIRY, batch_bytes=PART_BYTES, replaces=False)
    for section in sections:
        yield from value.add(section)
    yield from value.finish()


def _idempotent(batches: Iterator[list[Command]]) -> Iterator[list[Words]]:
    """Yield the `batches` of one value, with each command that appends replaced by one that names its
    position."""
    length = 0
    for batch in filter(None, batches):
        writes: list[Words] = []
        for command, name, *words in batch:
            if command == STRING.add_command:
                writes.append(("SETRANGE", name, length, *words))
                length += len(words[0])
            elif command == LIST.add_command:
                writes.append(("EVAL", _PUSH, 1, name, length, *words))
                length += len(words)
            else:
                writes.append((command.decode(), name, *words))
        yield writes


def has_same_elements(client: Any, key: bytes, read_copy: Callable[[list[Words]], list[Any]]) -> bool:
    """Return whether a copy has the value of `key`, which is read through `client`. `read_copy` runs commands
    on the copy, and returns their raw replies. The value must not be one that is written as a payload."""

    def is_same(window: Window) -> bool:
        # Repeat while the original changes, which it does when hash fields expire.
        commands, previous = [tuple(words) for words in window.commands], None
        while (original := read_original(client, commands)) != previous:
            copied = [None if isinstance(reply, Exception) else reply for reply in read_copy([*commands])]
            if not window.differs(original, copied, round(time.time() * 1000)):
                return True
            previous = original
        return False

    return all(map(is_same, read_windows(client, key)))


def read_windows(client: Any, key: bytes) -> Iterator[Window]:
    """Yield the windows that compare a restored value with the original, which is read through `client`. The
    value must not be one that is written as a payload."""
    (field_expiry,) = read_original(client, [(b"COMMAND", b"INFO", b"HPEXPIRETIME")])[0]
    steps = compare_value(key, Scope(PART_BYTES, has_field_expiry=field_expiry is not None, is_replica=False))
    replies = None
    while (step := next_step(steps, replies)) is not None:
        replies = None
        if isinstance(step, Read):
            replies = read_original(client, step.commands)
        else:
            yield step


def read_original(client: Any, commands: Sequence[Sequence[bytes]]) -> Replies:
    """Run `commands` through `client`, and return the raw replies. Raises the first error among them."""
    with client.client() as single:
        replies = ask_raw(single, [tuple(words) for words in commands])
    if errors := [reply for reply in replies if isinstance(reply, Exception)]:
        raise errors[0]
    return replies
