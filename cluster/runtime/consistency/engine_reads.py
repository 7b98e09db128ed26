"""Runs the read commands of the consistency check on the node's own engine, at a known offset."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import batched, chain, islice
from typing import Any, Final

import hiredis

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.slow_log import OWN_CLIENT_NAME
from azimuth.cluster.runtime.consistency import index_definitions, libraries
from azimuth.cluster.runtime.consistency.compare import FOR_EACH, KEYSPACE, VERBATIM_BYTES_MAX
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.types import Offset
from azimuth.cluster.value_types.comparison import COMPRESSION_OFF, COMPRESSION_ON, DOCUMENT, DUMP, Command

OFFSET_POLL_S: Final = 0.002
READ_BYTES: Final = 256 << 10
WRITE_BYTES: Final = 256 << 10
# Valkey prefetches the memory of at most so many keys of a command. In a large shard, a longer MGET takes
# three times as long for each key.
MGET_KEYS_MAX: Final = 16
_INCOMPLETE: Final = object()  # the default, False, equals the reply 0
_STOPPED: Final = "its engine has stopped"
# A peer chooses the commands that a replica runs, so they are limited to these.
ALLOWED: Final = frozenset(
    b"DBSIZE GETRANGE HLEN HMGET HPEXPIRETIME LLEN LRANGE MGET PEXPIRETIME SCAN SCARD SMISMEMBER STRLEN TIME "
    b"TYPE XINFO XLEN XPENDING XRANGE ZCARD ZRANGE BF.SCANDUMP CF.DEBUG CF.SCANDUMP DUMP JSON.GET "
    b"FT._LIST FT.DICTDUMP FT.INFO FT.SYNDUMP".split()
)
_ALLOWED_PAIRS: Final = ((b"DEBUG", b"DIGEST-VALUE"), (FOR_EACH, b"PEXPIRETIME"))


class ReadFailed(AzimuthError):
    """The error when a node could not run the reads of a consistency check at the required replication
    offset. It does not mean that the node's data differs."""


def is_allowed(words: Command) -> bool:
    """Return whether the consistency check may run the command `words` on a replica. Only certain read-only
    commands are allowed."""
    if words and (words[0] in ALLOWED or tuple(words[:2]) in _ALLOWED_PAIRS):
        return True
    return tuple(words) in (COMPRESSION_OFF, COMPRESSION_ON, KEYSPACE, libraries.LIST)


async def comparable(commands: Sequence[Command], replies: Sequence[object]) -> list[Any]:
    """Return the `replies` to `commands` in a short form that does not depend on the member."""
    if any(words[0] == DOCUMENT.name for words in commands):  # a summary may take seconds
        return await asyncio.to_thread(_comparable, commands, replies)
    return _comparable(commands, replies)


def _comparable(commands: Sequence[Command], replies: Sequence[object]) -> list[Any]:
    found: list[Any] = []
    for words, reply in zip(commands, replies, strict=True):
        if isinstance(reply, int) or (words[0] == b"INFO" and isinstance(reply, bytes)):
            found.append(reply)
        elif words[0] == DOCUMENT.name and isinstance(reply, bytes):
            found.append(DOCUMENT.summary(reply))
        elif words[0].startswith(b"FT."):
            found.append(index_definitions.defining_part(words[0], reply))
        elif words[0] == b"FUNCTION":
            found.append(libraries.code_hashes(reply))
        elif words[0] == DUMP.name and isinstance(reply, bytes):
            found.append(condensed(DUMP.summary(reply)))
        else:
            found.append(condensed(reply))
    return found


def condensed(reply: object) -> Any:
    """Return `reply` with long strings replaced by their SHA-256, and errors by None."""
    if isinstance(reply, bytes):
        return hashlib.sha256(reply).digest() if len(reply) > VERBATIM_BYTES_MAX else reply
    if isinstance(reply, list):
        types = set(map(type, reply))
        is_short = types == {int} or (types == {bytes} and max(map(len, reply)) <= VERBATIM_BYTES_MAX)
        return reply if is_short else list(map(condensed, reply))
    return None if isinstance(reply, hiredis.ReplyError) else reply


def _encoded(commands: Sequence[Command]) -> Iterator[bytes]:
    """Yield `commands` in the engine's protocol, in small pieces. `FOR_EACH` and MGET are split."""
    for words in commands:
        if words[0] == FOR_EACH:
            form = encode_command([*words[1].split(), b""]).replace(b"$0\r\n", b"$%d\r\n%b")
            for keys in batched(words[2:], 16, strict=False):
                yield b"".join([form % (len(key), key) for key in keys])
        elif words[0] == b"MGET":
            for keys in batched(words[1:], MGET_KEYS_MAX, strict=False):
                yield hiredis.pack_command((b"MGET", *keys))  # type: ignore[arg-type]
        else:
            yield hiredis.pack_command(tuple(words))  # type: ignore[arg-type]


def _reply_count(words: Command) -> int:
    """Return how many commands `_encoded` makes of `words`."""
    if words[0] == FOR_EACH:
        return len(words) - 2
    return len(range(1, len(words), MGET_KEYS_MAX)) if words[0] == b"MGET" else 1


def _grouped(commands: Sequence[Command], replies: Sequence[Any]) -> list[Any]:
    """Return one reply for each of `commands`, from the engine's `replies` to their encoded form."""
    rest, grouped = iter(replies), list[Any]()
    for words in commands:
        parts = list(islice(rest, _reply_count(words)))
        if words[0] == FOR_EACH:
            grouped.append(parts)
        elif words[0] == b"MGET":
            others = [it for it in parts if type(it) is not list]  # errors, or QUEUED in a transaction
            grouped.append(others[0] if others else list(chain.from_iterable(parts)))
        else:
            grouped += parts
    return grouped


class EngineReader:
    """A connection on which the consistency check reads from the local engine. Every method raises ReadFailed
    if the engine has stopped or is busy."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._parser = hiredis.Reader(notEnoughData=_INCOMPLETE)
        self._lock = asyncio.Lock()

    async def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Run `commands` and return their replies. An error reply is a `hiredis.ReplyError` in the list."""
        replies: list[Any] = []
        count = sum(map(_reply_count, commands))
        async with self._lock:
            await self._send(commands)
            while True:
                replies += islice(iter(self._parser.gets, _INCOMPLETE), count - len(replies))
                if len(replies) == count:
                    break
                self._parser.feed(await self._receive())
        # All replies are read first, because the next call would take the remaining ones for its own.
        if hiredis.ReplyError in set(map(type, replies)) and any(
            isinstance(it, hiredis.ReplyError) and str(it).startswith(("BUSY ", "LOADING ")) for it in replies
        ):
            raise ReadFailed("its engine runs a long script or loads data")
        return _grouped(commands, replies)

    async def _send(self, commands: Sequence[Command]) -> None:
        """Send `commands` in parts, so that a batch of long key names does not block the event loop."""
        part = bytearray()
        for piece in _encoded(commands):
            if len(part) >= WRITE_BYTES:
                self._write(part)
                part.clear()
                await asyncio.sleep(0)  # `drain` returns at once if the engine keeps up
                try:
                    await self._writer.drain()
                except OSError:
                    raise ReadFailed(_STOPPED) from None
            part += piece
        self._write(part)

    def _write(self, data: bytearray) -> None:
        if self._writer.is_closing():  # uvloop would raise RuntimeError
            raise ReadFailed(_STOPPED)
        self._writer.write(bytes(data))

    async def _receive(self) -> bytes:
        try:
            data = await self._reader.read(READ_BYTES)
        except OSError:
            data = b""
        if not data:
            raise ReadFailed(_STOPPED)
        return data

    async def read(self, database: int, commands: Sequence[Command]) -> list[Any]:
        """Run `commands` in `database` and return their replies."""
        return (await self.pipeline([(b"SELECT", b"%d" % database), *commands]))[1:]

    async def read_as_primary(self, database: int, commands: Sequence[Command]) -> tuple[Offset, list[Any]]:
        """Run `commands` on the primary's engine with no write between them. Return the replication offset at
        which they ran, and the replies."""
        replies = await self.read(database, [(b"MULTI",), (b"ROLE",), *commands, (b"EXEC",)])
        if isinstance(replies[-1], list):
            role, *results = _grouped([(b"ROLE",), *commands], replies[-1])
        else:  # An engine at `maxmemory` refuses all transactions. It refuses most writes as well.
            role, *results, role_after = await self.read(database, [(b"ROLE",), *commands, (b"ROLE",)])
            if role[:2] != role_after[:2]:
                raise ReadFailed("its engine is out of memory, and clients keep changing keys")
        if role[0] != b"master":
            raise ReadFailed("it is no longer the primary")
        return Offset(role[1]), results

    async def wait_for_offset(self, offset: Offset, before_poll: Callable[[], None]) -> None:
        """Wait until the replica's engine has reached exactly the replication offset `offset`.

        The caller must pause replication at that offset. The `before_poll` callback runs before each poll of
        the engine, and may raise to abort the wait.
        """
        while True:
            before_poll()
            match (await self.pipeline([(b"ROLE",)]))[0]:
                case [b"slave", _, _, b"connected", int(applied)] if applied == offset:
                    return
                case [b"slave", _, _, b"connected", int(applied)] if applied < offset:
                    await asyncio.sleep(OFFSET_POLL_S)
                case _:
                    raise ReadFailed("its engine is past the offset, or is no longer a replica")


@asynccontextmanager
async def connect(engine: ValkeyEngine) -> AsyncIterator[EngineReader]:
    """Open a connection to `engine` whose reads do not update the keys' LRU and LFU statistics. Raises
    ReadFailed."""
    try:
        reader, writer = await asyncio.open_unix_connection(sock=engine.connect())
    except OSError:
        raise ReadFailed("it has no engine") from None
    try:
        connection = EngineReader(reader, writer)
        await connection.pipeline([(b"CLIENT", b"SETNAME", OWN_CLIENT_NAME), (b"CLIENT", b"NO-TOUCH", b"ON")])
        yield connection
    finally:
        writer.transport.abort()
