"""Reads the index definitions that RediSearch keeps in an RDB file, outside of keys.

Only the module knows the format of its records. So a temporary engine loads them, without the file's keys,
and is asked for the definitions. The records go through a named pipe, and are never written to disk.
"""

import errno
import os
import select
import socket
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.errors import AzimuthError, EngineError
from azimuth.cluster.rdb.encoding import quoted
from azimuth.cluster.rdb.module_data import read_items
from azimuth.cluster.rdb.parser import END, ModuleData
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD
from azimuth.cluster.search.queries.definition_store import command_to_read, read_definitions
from azimuth.cluster.search.queries.definitions import Definitions, find_refused_index
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.system.valkey.trial import (
    IDENTIFY_TIMEOUT_S,
    POLL_S,
    ask,
    connect,
    receive,
    trial_engine,
)

RECORD_TYPES: Final = ("ft_index0", "scdtype00")  # of indexes, and of dictionaries
_TEMPORARY: Final = 0x200  # in the flags that follow an index's name in its record


class UnreadableRecords(AzimuthError):
    """The modules do not load the records, for example because a newer version has written them."""


class RefusedIndex(AzimuthError):
    """A definition that a client could not create, for example an index that is TEMPORARY."""


class LoadedIndexes(NamedTuple):
    definitions: Definitions
    infos: Mapping[bytes, Any]  # the reply to FT.INFO for each index


def has_definitions(record: ModuleData) -> bool:
    """Return whether one of RediSearch's records defines anything. It also writes records that are empty."""
    return any(isinstance(item, bytes) for item in read_items(record.record)[0])


def load_index_records(
    binary: Path, modules: Sequence[ModuleFile], records: Sequence[ModuleData]
) -> LoadedIndexes:
    """Return the definitions in `records`, whose types are among `RECORD_TYPES`. This starts an engine, and
    blocks for about 0.2 s. Raises UnreadableRecords, RefusedIndex, or EngineError if the engine fails."""
    items = [item for one in records for item in read_items(one.record)[0]]
    # The module cannot list aliases and dictionaries, but their names are among the strings.
    strings = {item.removesuffix(b"\0") for item in items if isinstance(item, bytes)}
    command = command_to_read(sorted(strings))
    with trial_engine(binary, IDENTIFY_TIMEOUT_S, modules) as socket_path:
        _load(
            socket_path, [COMMON_HEAD, *(one.record for one in records), bytes([END]), bytes(CHECKSUM_BYTES)]
        )
        if isinstance(reply := ask(socket_path, *command), hiredis.ReplyError):
            raise EngineError(f"the engine does not list the indexes: {reply}")
        definitions = read_definitions(reply)
        infos = {name: ask(socket_path, b"FT.INFO", name) for name in definitions.indexes}
    for name, flags in pairwise(items):
        if isinstance(flags, int) and flags & _TEMPORARY and isinstance(name, bytes) and name[:-1] in infos:
            raise RefusedIndex(f"the index {quoted(name[:-1])} is TEMPORARY, which replicas cannot follow")
    if refusal := find_refused_index(definitions):
        raise RefusedIndex(refusal)
    return LoadedIndexes(definitions, infos)


def _load(socket_path: Path, pieces: Iterable[bytes]) -> None:
    """Make the engine load the RDB file `pieces`. An engine may exit if it cannot."""
    pipe = socket_path.with_name("dump.rdb")
    try:
        os.mkfifo(pipe, 0o600)
        with connect(socket_path) as link:
            link.sendall(b"DEBUG RELOAD NOSAVE\r\n")
            with os.fdopen(_open_when_read(pipe, link), "wb") as file:
                file.writelines(pieces)
            is_loaded = receive(link) == b"OK"
    except BrokenPipeError, ConnectionResetError:
        is_loaded = False
    except OSError as error:
        raise EngineError(f"the index definitions cannot be sent to an engine: {error}") from None
    if not is_loaded:
        raise UnreadableRecords("this cluster's modules cannot read them")


def _open_when_read(pipe: Path, link: socket.socket) -> int:
    """Return a descriptor for writing to `pipe` once the engine reads it. Raises OSError if the engine
    replies on `link` instead."""
    while True:
        try:
            descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO or select.select([link], [], [], POLL_S)[0]:
                raise
        else:
            pipe.unlink()  # the engine opens the path again after the load, and must not block then
            os.set_blocking(descriptor, True)
            return descriptor
