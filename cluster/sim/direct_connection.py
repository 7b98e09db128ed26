"""A client's connection without delay, for checks that must hit an exact moment at a primary."""

from collections.abc import Callable

import hiredis

from azimuth.cluster.sim.client import LOGIN
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Subscribers


class DirectConnection:
    """A connection without delay to one process, which uses it as a `ClientTransport`."""

    def __init__(
        self, process: SimProcess, on_replies: Callable[[list[object]], None], address: str = "consumer:1"
    ) -> None:
        self.on_closed = Subscribers[[]]()
        self._process = process
        self._on_replies = on_replies
        self._reader = hiredis.Reader()
        self._replies: list[object] = []
        self._session = process.connect(self, address)
        self.send(LOGIN if process.sim.config.users else pack([b"PING"]))

    @property
    def is_open(self) -> bool:
        return self._session is not None

    def send(self, data: bytes) -> None:
        if self._session is not None:
            self._session.receive(data)

    def when_read(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the process has read all that was sent. Only the data thread reads later."""
        socket = getattr(self._session, "socket", None)
        if socket is not None and socket.unread_bytes:
            socket.when_read(callback)
        elif self._session is not None:
            callback()

    def shut(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            self.on_closed.notify()
            self._process.disconnect(session)

    def write(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
            self._on_replies(self._replies[1:])

    def close(self) -> None:
        self.on_closed.notify()
        self._process.call_soon(self.shut)

    abort = close

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def on_process_ended(self, *, reset: bool) -> None: ...
