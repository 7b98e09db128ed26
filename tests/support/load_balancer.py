"""A TCP load balancer on loopback, in the role of a Kubernetes Service."""

import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice


class LoadBalancer:
    """A context manager that gives each new connection to the next of `backends` that accepts it."""

    def __init__(self, backends: Sequence[tuple[str, int]]) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = "{}:{}".format(*self._listener.getsockname())
        self.connections = 0
        self._backends, self._count = cycle(backends), len(backends)
        self._sockets = [self._listener]
        self._start(self._accept)

    def _start(self, target, *args) -> None:
        threading.Thread(target=target, args=args, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(outside := self._listener.accept()[0])
                self.connections += 1
                if (inside := self._connect()) is None:
                    outside.close()
                    continue
                self._sockets.append(inside)
                self._start(_copy, outside, inside)
                self._start(_copy, inside, outside)

    def _connect(self) -> socket.socket | None:
        for backend in islice(self._backends, self._count):
            with suppress(OSError):
                return socket.create_connection(backend)
        return None

    def __enter__(self) -> "LoadBalancer":
        return self

    def __exit__(self, *_: object) -> None:
        for one in self._sockets:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        for one in self._sockets:
            one.close()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
