"""Replays a base snapshot and the effects after it into a temporary engine, by acting as its primary.

The engine applies the effects as a replica, exactly as the shard's members did. So no key expires during the
replay, however late it runs. The data go from the store to the engine without being written to disk.
"""

import errno
import hmac
import os
import re
import secrets
import select
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final, Protocol

import hiredis
import redis

from azimuth.cluster.archive.layout import BaseHeader
from azimuth.cluster.backups.commands.restore.shard_link import ask_raw
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.rdb.engine_format import PROBE_KEY, probe_commands, probed_format
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.payload import payload_in_form
from azimuth.cluster.runtime.valkey.pipe_load import empty_rdb_like
from azimuth.cluster.runtime.valkey.rejections import Rejections
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.system.valkey.binary import last_words, version_in_info

CONNECT_S: Final = 30.0
POLL_S: Final = 0.01
REPLICATION_TIMEOUT_S: Final = 86_400  # the store may be slow
_RECEIVE_BYTES: Final = 1 << 16
_RESTORE: Final = re.compile(rb"\$7\r\n(?i:restore)\r\n")  # a quick filter; values can match too


class ReplaySource(Protocol):
    """A base snapshot and the effects after it, such as a `ReplayReader`."""

    @property
    def base(self) -> BaseHeader: ...
    def base_file(self) -> Iterable[bytes]: ...
    def effects(self) -> Iterable[bytes]: ...


def replay_into(client: Any, reader: ReplaySource, end: int, on_bytes: Callable[[int], None]) -> None:
    """Replace the data of the temporary engine behind `client` with the shard's data at offset `end`.

    `on_bytes` gets the size of each piece that was sent. Raises EngineError if the engine does not apply
    everything, and the errors of `reader`.
    """
    directory = Path(client.config_get("dir")["dir"])
    log, base, pieces = directory / "engine.log", reader.base, iter(reader.base_file())
    form = _probe_form(client)
    if base.size and base.engine_version != version_in_info(client.info("server")):
        pieces = FileConverter(form).convert(pieces)
    first = next(pieces, b"")
    with _connected_replica(client) as connection:
        try:
            empty = empty_rdb_like(first)
            connection.sendall(
                f"+FULLRESYNC {secrets.token_hex(20)} {base.offset}\r\n${len(empty)}\r\n".encode() + empty
            )
            _wait_for_offset(client, connection, base.offset)
            if first:
                pipe = directory / client.config_get("dbfilename")["dbfilename"]
                _load_through(pipe, client, _reported(chain([first], pieces), on_bytes))
            for piece in _reported(reader.effects(), on_bytes):
                connection.sendall(effects := _effects_in_form(piece, form))
                end += len(effects) - len(piece)
            _wait_for_offset(client, connection, end)
        except ConnectionError, redis.exceptions.RedisError:
            raise EngineError(f"the engine does not accept the archived data: {last_words(log)}") from None
    if name := Rejections(log, 0).first_command():
        raise EngineError(
            f"the engine could not apply an archived {name}: name the engine that wrote it with --engine"
        )


def _probe_form(client: Any) -> ListpackForm:
    with client.client() as single:
        *replies, _ = ask_raw(single, [*map(tuple, probe_commands()), (b"DEL", PROBE_KEY)])
    return probed_format(replies).form


def _effects_in_form(effects: bytes, form: ListpackForm) -> bytes:
    """Return the whole commands `effects`, with the listpacks in the payloads of RESTORE in `form`."""
    if not _RESTORE.search(effects):
        return effects
    commands, has_converted = list(commands_in(effects, 0)), False
    for words in commands:
        if words[0].upper() == b"RESTORE" and (payload := payload_in_form(words[3], form)) is not words[3]:
            words[3], has_converted = payload, True
    return b"".join(map(encode_command, commands)) if has_converted else effects


def _connected_replica(client: Any) -> socket.socket:
    """Make the engine a replica of this process, and return its connection once it has asked for data."""
    secret = secrets.token_hex(32)
    client.config_set("masterauth", secret, "repl-timeout", REPLICATION_TIMEOUT_S)
    client.config_set("repl-diskless-load", "on-empty-db")  # through a file, a sync ends up to a second late
    deadline = time.monotonic() + CONNECT_S * slowness()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client.execute_command("REPLICAOF", *listener.getsockname())
        while (left_s := deadline - time.monotonic()) > 0 and select.select([listener], [], [], left_s)[0]:
            connection, _ = listener.accept()
            connection.settimeout(left_s)
            with suppress(OSError, hiredis.ProtocolError):
                if _handshake(connection, secret.encode()):
                    connection.settimeout(None)
                    return connection
            connection.close()
    raise EngineError("the temporary engine did not connect to receive the archived data")


def _handshake(connection: socket.socket, secret: bytes) -> bool:
    """Answer a replica's handshake up to its PSYNC. Returns False if the peer does not know `secret`."""
    reader, is_trusted = hiredis.Reader(), False
    while data := connection.recv(_RECEIVE_BYTES):
        reader.feed(data)
        while (command := reader.gets()) is not False:
            match command:
                case [b"PSYNC", *_]:
                    return is_trusted
                case [b"AUTH", bytes(given)]:
                    is_trusted = hmac.compare_digest(given, secret)
            connection.sendall(b"+OK\r\n")
    return False


def _reported(pieces: Iterable[bytes], on_bytes: Callable[[int], None]) -> Iterator[bytes]:
    for piece in pieces:
        yield piece
        on_bytes(len(piece))


def _load_through(pipe: Path, client: Any, pieces: Iterable[bytes]) -> None:
    """Make the engine load the RDB file `pieces` from a named pipe in place of its own file. In a full sync,
    an engine with certain modules would first write the data to disk (runtime/valkey/pipe_load.py)."""
    pipe.unlink(missing_ok=True)
    os.mkfifo(pipe, 0o600)
    with client.client() as loader:
        loader.connection.send_command("DEBUG", "RELOAD", "NOSAVE")
        while (descriptor := _open_if_read(pipe)) is None:
            if loader.connection.can_read(POLL_S):
                raise ConnectionResetError
        pipe.unlink()  # the engine opens the path again after the load, and must not block then
        os.set_blocking(descriptor, True)
        with os.fdopen(descriptor, "wb") as file:
            file.writelines(pieces)
        loader.connection.read_response()


def _open_if_read(pipe: Path) -> int | None:
    """Open a named pipe for writing, or return None if no process reads it yet."""
    try:
        return os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return None


def _wait_for_offset(client: Any, connection: socket.socket, offset: int) -> None:
    """Wait until the engine has applied the stream up to `offset`. Raises ConnectionError if it closes the
    replication connection."""
    while client.execute_command("ROLE")[3:] != [b"connected", offset]:
        if select.select([connection], [], [], POLL_S)[0] and not connection.recv(_RECEIVE_BYTES):
            raise ConnectionResetError
