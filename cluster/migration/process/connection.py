"""One connection to a server of the source: TCP, TLS, login and commands.

Every failure is a `SourceError` whose message names the server, the cause and, if there is one, the remedy.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import hiredis

from azimuth.cluster.errors import AzimuthError, ConfigError, clipped, one_line
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.migration.completeness import AFTER_RESHARDING
from azimuth.cluster.migration.data_loss import DATA_KEPT
from azimuth.cluster.migration.process.config import Address, SourceConfig
from azimuth.cluster.node.psync.replication_id import OTHER_HISTORY

CONNECT_TIMEOUT_S: Final = 5.0
REPLY_TIMEOUT_S: Final = 5.0
READ_BYTES: Final = 64 << 10
BUFFER_BYTES: Final = 512 << 10  # asyncio stops reading from the socket at twice this much
REPLY_BYTES_MAX: Final = 8 << 20
ERROR_CHARS_MAX: Final = 160
PERMISSIONS: Final = "+psync +replconf +info +cluster|nodes"
_OTHER_PERMISSIONS: Final = {
    "CLIENT": "+client|pause +client|unpause",
    "CONFIG": "+config|get +config|set +config|rewrite",
}
_NAME_MISMATCH: Final = (62, 64)  # OpenSSL's verification errors for a host name and for an IP address
_TEMPORARY: Final = ("LOADING", "BUSY", "NOMASTERLINK", "MASTERDOWN", "TRYAGAIN", "CLUSTERDOWN")


class SourceError(AzimuthError):
    """A failure to reach or to use the source. A retry may succeed."""


class NotListening(SourceError):
    """A refused connection, which shows that no server runs at the address."""


class SourceRefused(SourceError):
    """An error reply of the source that lasts until somebody changes its configuration or ours."""


class CannotFollow(SourceRefused):
    """A state of the source in which following it would give wrong data. It stops the migration."""


class _NameMismatch(SourceError):
    """A trusted certificate that was issued for another host."""


class SourceConnection:
    """A logged-in connection. Create it with `connect`, and close it after any SourceError from a read."""

    def __init__(self, address: Address, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.address = address
        self._reader = reader
        self._writer = writer

    def close(self) -> None:
        self._writer.transport.abort()

    def send(self, *words: str | int) -> None:
        """Send a command without waiting for its reply. Does nothing if the connection is closed."""
        if not self._writer.is_closing():
            self._writer.write(encode_command(str(word).encode("utf-8", "surrogateescape") for word in words))

    async def call(self, *words: str | int) -> Any:
        """Send a command and return its reply. Raises SourceError, also for an error reply."""
        reply = await self.try_call(*words)
        if isinstance(reply, hiredis.ReplyError):
            name = " ".join(map(str, words[: 2 if words[0] in ("CLUSTER", "CLIENT", "CONFIG") else 1]))
            raise self.error_for(name, str(reply))
        return reply

    async def try_call(self, *words: str | int) -> Any:
        """Send a command and return its reply, which may be a `hiredis.ReplyError`. Raises SourceError."""
        self.send(*words)
        parser, size = hiredis.Reader(), 0
        async with self._reading(REPLY_TIMEOUT_S):
            while (reply := parser.gets()) is False:
                data = await self._reader.read(READ_BYTES)
                if not data:
                    raise EOFError
                if (size := size + len(data)) > REPLY_BYTES_MAX:
                    raise ValueError
                parser.feed(data)
        return reply

    async def read_line(self, timeout_s: float) -> bytes:
        """Return the next line without its ending. Raises SourceError."""
        async with self._reading(timeout_s):
            return (await self._reader.readuntil(b"\n")).rstrip(b"\r\n")

    async def read(self, timeout_s: float | None, bytes_max: int = READ_BYTES) -> bytes:
        """Return at least one byte. Raises SourceError."""
        async with self._reading(timeout_s):
            if data := await self._reader.read(bytes_max):
                return data
            raise EOFError

    @asynccontextmanager
    async def _reading(self, timeout_s: float | None) -> AsyncIterator[None]:
        """Limit the block to `timeout_s`, and convert the failures of a read to SourceError."""
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            raise SourceError(f"{self.address} did not answer in time") from None
        except EOFError, OSError:
            raise SourceError(f"{self.address} closed the connection") from None
        except hiredis.ProtocolError, asyncio.LimitOverrunError, ValueError:
            raise self.protocol_error() from None

    def protocol_error(self) -> SourceError:
        return SourceError(f"{self.address} does not answer like a Redis server")

    def error_for(self, command: str, reply: str) -> SourceError:
        """Return the error that explains why the server answered `command` with the error `reply`."""
        code, text = reply.partition(" ")[0], clipped(one_line(reply), ERROR_CHARS_MAX)
        if code == "NOAUTH":
            return SourceRefused(f"{self.address} requires a password: pass --password-file")
        if code == "NOPERM":
            needed = _OTHER_PERMISSIONS.get(command.partition(" ")[0], PERMISSIONS)
            also = ", and `~*` if the source is an Azimuth cluster" if command == "PSYNC" else ""
            return SourceRefused(
                f"the user may not run {command} on {self.address}: grant it `{needed}`{also}"
            )
        if code == "SLOTSMOVED":  # from an Azimuth cluster
            return CannotFollow(f"{self.address} is being resharded ({text}): {AFTER_RESHARDING}")
        if OTHER_HISTORY in reply:
            return CannotFollow(f"{OTHER_HISTORY} with older data or none. {DATA_KEPT}")
        if code == "DENIED":
            return SourceRefused(
                f"{self.address} is in protected mode and accepts only local clients: give it a password"
            )
        if code in _TEMPORARY or "max number of clients" in reply:
            return SourceError(f"{self.address} is not ready: {text}")
        if command in ("PSYNC", "REPLCONF"):
            return SourceRefused(
                f"{self.address} does not allow {command} ({text}). Managed services often disable "
                "replication: ask the provider to enable it, or use `azimuth snapshot import` with a backup"
            )
        return SourceRefused(f"{self.address} refuses {command}: {text}")


async def connect(config: SourceConfig, address: Address) -> SourceConnection:
    """Connect to the server at `address` and log in. Raises SourceError.

    Servers of a cluster often announce IP addresses and share one certificate. So a certificate is also
    accepted if it is valid for the host in the user's URL.
    """
    try:
        connection = await _open(config, address, config.server_name or address.host)
    except _NameMismatch:
        if config.server_name or address.host == config.address.host:
            raise
        connection = await _open(config, address, config.address.host)
    try:
        await _log_in(config, connection)
    except BaseException:
        connection.close()
        raise
    return connection


async def _open(config: SourceConfig, address: Address, server_name: str) -> SourceConnection:
    try:
        tls: dict[str, Any] = (
            {"ssl": config.tls_context, "server_hostname": server_name} if config.tls else {}
        )
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*address, limit=BUFFER_BYTES, **tls)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _NAME_MISMATCH:
            raise _NameMismatch(
                f"the certificate of {address} is not valid for {server_name}: put a name from the "
                "certificate into the URL, or pass it with --server-name"
            ) from None
        raise SourceError(
            f"the certificate of {address} is not trusted ({error.verify_message}): pass its CA with --cacert"
        ) from None
    except ssl.SSLError, ConnectionResetError:
        hint = "use redis:// if it has no TLS, or pass --cert and --key if it requires a client certificate"
        raise SourceError(f"the TLS handshake with {address} failed: {hint}") from None
    except TimeoutError:
        hint = ", and that it uses TLS on this port" if config.tls else ""
        raise SourceError(
            f"connecting to {address} timed out: check the address and firewalls{hint}"
        ) from None
    except socket.gaierror, UnicodeError:
        raise SourceError(f"the host name {address.host} is unknown") from None
    except OSError as error:
        reason = os.strerror(error.errno).lower() if error.errno else "no address of it can be reached"
        kind = NotListening if isinstance(error, ConnectionRefusedError) else SourceError
        raise kind(f"cannot connect to {address}: {reason}") from None
    except ConfigError as error:
        raise SourceRefused(str(error)) from None
    return SourceConnection(address, reader, writer)


async def _log_in(config: SourceConfig, connection: SourceConnection) -> None:
    """Send the first command, which is AUTH if there are credentials. Raises SourceError."""
    credentials = [config.user, config.password] if config.user else [config.password]
    try:
        # Any reply to PING will do: the user may lack the permission for it.
        reply = await connection.try_call(*(["AUTH", *credentials] if any(credentials) else ["PING"]))
    except SourceError as error:
        if not config.tls:
            raise SourceError(f"{error}; if it uses TLS, write rediss://") from None
        # With TLS 1.3, a server rejects the client's certificate only after the handshake.
        hint = "check that it trusts --cert" if config.certificate else "it may require --cert and --key"
        raise SourceError(f"{error}; {hint}") from None
    if not isinstance(reply, hiredis.ReplyError):
        return
    text = str(reply)
    if text.startswith("DENIED") or "max number of clients" in text:
        raise connection.error_for("AUTH", text)
    if not any(credentials):
        return
    # The reply is never quoted, because a server that does not know AUTH repeats the arguments.
    if "without any password" in text or "no password is set" in text:
        raise SourceRefused(
            f"{connection.address} has no password for its default user: leave the password out"
        )
    raise SourceRefused(f"{connection.address} rejects the user name or the password")
