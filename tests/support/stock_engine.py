"""A real, unmodified engine on a Unix socket, for the tests of the front."""

import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import hiredis

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import MODULE_SETTINGS

STARTED_WITHIN_S = 30.0
ANSWERED_WITHIN_S = 20.0


class StockEngine:
    """A running valkey-server or redis-server."""

    def __init__(self, path: str, process: subprocess.Popen[bytes]) -> None:
        self._path = path
        self._process = process

    def connect(self) -> Connection:
        return Connection(self._path)


class Connection:
    """A connection to a stock engine that returns replies as hiredis parses them."""

    def __init__(self, address: str | tuple[str, int], tls: ssl.SSLContext | None = None) -> None:
        self._socket = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self._socket.settimeout(ANSWERED_WITHIN_S)
        self._socket.connect(address)
        if tls is not None:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket = tls.wrap_socket(self._socket, server_hostname=address[0])
        self._reader = hiredis.Reader(notEnoughData=...)  # False is a reply in RESP3

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def end(self) -> None:
        """Close the sending side. The engine then answers the commands that it has received and
        disconnects."""
        self._socket.shutdown(socket.SHUT_WR)

    def receive_all(self) -> bytes:
        """Return all bytes received until the engine closes the connection."""
        chunks = []
        try:
            while chunk := self._socket.recv(65536):
                chunks.append(chunk)
        except ConnectionError:
            pass  # the engine closed with input unread; its earlier replies have arrived
        return b"".join(chunks)

    def call(self, *args: bytes) -> object:
        """Send one command and return its reply; an error reply is returned, not raised."""
        self.send(encode_command(args))
        return self.receive()

    def receive(self) -> object:
        """Return the next reply or message."""
        while (reply := self._reader.gets()) is ...:
            chunk = self._socket.recv(65536)
            if not chunk:
                raise ConnectionError("the engine closed the connection")
            self._reader.feed(chunk)
        return reply


@contextmanager
def stock_engine(binary: str, *options: str) -> Iterator[StockEngine]:
    directory = Path(tempfile.mkdtemp(prefix="azimuth-test-"))
    path = str(directory / "s")
    command = [binary, "--port", "0", "--unixsocket", path, "--dir", str(directory), "--save", ""]
    if "--loadmodule" in options:
        command += [word for name, value in MODULE_SETTINGS.items() for word in (f"--{name}", value)]
    command += options
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
    try:
        _wait_for(path, process, directory / "log")
        yield StockEngine(path, process)
    finally:
        process.kill()
        process.wait()
        shutil.rmtree(directory, ignore_errors=True)


def _wait_for(path: str, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTED_WITHIN_S
    while True:
        try:
            with Connection(path) as connection:
                if connection.call(b"PING") in (b"PONG", "PONG"):
                    return
        except OSError, ConnectionError:
            pass
        if process.poll() is not None or time.monotonic() > deadline:
            raise AssertionError(
                f"the engine did not start: {log.read_text(encoding='utf-8', errors='replace')[-500:]}"
            )
        time.sleep(0.01)


def valkey_binary() -> str:
    return str(find_engine(None))


def conda_valkey_binary() -> str | None:
    """Return the path of the Valkey server that `make valkey` installs, or None if it is not installed."""
    path = Path(sys.prefix) / "valkey" / "bin" / "valkey-server"
    return str(path) if path.exists() else None


def valkey90_binary() -> str | None:
    """Return the path of the Valkey 9.0 that `make valkey90` installs, or None if it is not installed."""
    path = Path(sys.prefix) / "valkey90" / "bin" / "valkey-server"
    return str(path) if path.exists() else None


def redis_binary() -> str | None:
    """Return the path of `redis-server` (Debian's Redis 7), or None if it is not installed."""
    return shutil.which("redis-server")


def redis8_binary() -> str | None:
    """Return the path of the Redis 8 server that `make redis8` installs, or None if it is not installed."""
    path = Path(sys.prefix) / "redis8" / "bin" / "redis-server"
    return str(path) if path.exists() else None
