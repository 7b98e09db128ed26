"""The C extension without threads, on the system calls in memory of include/memory_system.h.

The owner runs the same turns that the data thread and the disk thread run on a real node, and it is the other
end of every socket. inline_io.py schedules the data thread's turns, and the simulator those of the disk
thread.
"""

import errno
import random
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.binding import Front
from azimuth.cluster.native.calls import Pointer, contents, take
from azimuth.cluster.types import Subscribers


class BlockingFile(Protocol):
    """The WAL segment that the disk thread writes. Its calls return at once, but take simulated time. They
    may raise OSError."""

    def write(self, position: int, data: bytes, *, syncs: bool) -> int:
        """Write some or all of `data`, and return how many bytes that were."""
        ...

    def sync(self) -> None: ...

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call `callback` at the time when all calls so far would have returned."""
        ...


class MemorySocket:
    """The owner's end of a socket of the C extension. `on_data` gets what C sends, and `on_closed` is called
    once when C has closed the socket. Input for a closed socket is dropped."""

    def __init__(
        self, core: InlineCore, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> None:
        self._core, self._system = core, core.system
        self._socket: Pointer | None = lib.memory_open(core.system)  # None once it is released
        self.descriptor: int = self._socket.descriptor
        self.on_data, self.on_closed = on_data, on_closed
        self.is_reading = True
        self._has_reported_end = False
        self._on_read: Callable[[], None] | None = None

    def put(self, data: bytes) -> None:
        if self._socket is not None:
            lib.memory_put(self._system, self._socket, data, len(data))
            self._core.on_ready.notify()

    def end(self) -> None:
        """End the input. C can still write."""
        self._set("has_ended")

    def reset(self) -> None:
        """Break the connection, so that C's writes fail."""
        self._set("is_reset")

    def _set(self, flag: str) -> None:
        if self._socket is not None:
            setattr(self._socket, flag, True)
            lib.memory_changed(self._system, self._socket)
            self._core.on_ready.notify()

    @property
    def unread_bytes(self) -> int:
        """The size of the input that C has not read."""
        return 0 if self._socket is None else int(self._socket.incoming.end - self._socket.incoming.begin)

    def when_read(self, callback: Callable[[], None]) -> None:
        """Call `callback` when C has read all input. Some must be unread."""
        assert self._socket is not None, "a closed socket has no unread input"
        self._on_read, self._socket.reports_read = callback, True

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume the calls of `on_data`. The socket fills up meanwhile."""
        self.is_reading = is_reading
        if is_reading and self._socket is not None:
            self._pass_output(self._socket)
            self._core.on_ready.notify()

    def withdraw(self) -> bytes:
        """Close a socket that C has stopped using without closing it, and return the input that it has not
        read. `on_data` gets the remaining output, and `on_closed` is not called."""
        assert self._socket is not None, "C has left it open"
        unread, self._has_reported_end = take(self._socket.incoming), True
        self._pass_output(self._socket)
        self._core.close_socket(self.descriptor)
        return unread

    def _pass_output(self, socket: Pointer) -> None:
        outgoing = socket.outgoing
        if size := outgoing.end - outgoing.begin:
            data = ffi.unpack(outgoing.data + outgoing.begin, size)
            lib.memory_drain(self._system, socket)
            self.on_data(data)

    def handle_news(self) -> None:
        """Call the callbacks for what C has done with the socket."""
        socket = self._socket
        assert socket is not None, "a released socket has no news"
        is_shut = socket.is_shut
        if self.is_reading or is_shut:
            self._pass_output(socket)
        if self._on_read is not None and not self.unread_bytes:
            on_read, self._on_read, socket.reports_read = self._on_read, None, False
            on_read()
        if is_shut:
            if socket.is_closed and not socket.has_news:
                self._socket = None
                self._core.release_socket(socket)
            if not self._has_reported_end:
                self._has_reported_end = True
                self.on_closed()


class InlineCore(Front):
    """The C extension's state with the system calls in memory. `on_ready` is notified whenever a thread may
    have something to do."""

    def __init__(
        self,
        command_bytes_max: int,
        now_us: Callable[[], int],
        rng: random.Random,
        split_percent: float = 0,
        wall_us: Callable[[], int] = lambda: time.time_ns() // 1000,
    ) -> None:
        """Create the state. `split_percent` of the reads and writes on sockets are cut short."""
        super().__init__(command_bytes_max)
        self._now_us = now_us
        self._wall_us = wall_us
        self._random_bits = rng.getrandbits
        self._handle = ffi.new_handle(self)
        self.system = ffi.new("MemorySystem *")
        self.system.call_owner, self.system.owner = lib.call_inline_core, self._handle
        self.system.random, self.system.split_percent = rng.getrandbits(64), round(split_percent)
        lib.memory_attach(self.system, self._thread)
        self._signalled = self.system.is_signalled
        self._sockets: dict[int, MemorySocket] = {}
        self._is_passing_news = False
        self.file: BlockingFile | None = None  # needed only if the log is handed off
        self._disk_state = self._disk.state  # as the disk thread has last set it
        self._withheld = 0  # changes of that state that the data thread cannot see yet
        self._disk_releases = 0
        self._error: BaseException | None = None  # that a callback from C has raised
        self.on_ready = Subscribers[[]]()
        self._on_news.add(self.pass_news)

    def __del__(self) -> None:
        self._is_passing_news = True  # the other ends belong to a node that has ended
        super().__del__()
        lib.memory_free(self.system)

    def start(self) -> int:
        raise OSError(errno.EINVAL, "the owner runs this core's turns")

    # -- sockets -------------------------------------------------------------------------------------------

    def open_socket(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> MemorySocket:
        socket = MemorySocket(self, on_data, on_closed)
        self._sockets[socket.descriptor] = socket
        return socket

    def socket(self, descriptor: int) -> MemorySocket:
        return self._sockets[descriptor]

    def release_socket(self, socket: Pointer) -> None:
        del self._sockets[socket.descriptor]
        lib.memory_release(self.system, socket)

    def pass_news(self) -> None:
        """Call the callbacks of the sockets that C has used, in the order of its first use."""
        if self._is_passing_news:
            return
        self._is_passing_news = True
        try:
            while socket := lib.memory_next_news(self.system):
                self._sockets[socket.descriptor].handle_news()
        finally:
            self._is_passing_news = False
        self.on_ready.notify()

    # -- the data thread -----------------------------------------------------------------------------------

    def poll(self) -> bool:
        """Return whether the data thread's wait has ended because of an event. The next `turn` sees the
        events that exist now. Also sets `timeout_ms`."""
        return bool(lib.memory_poll(self.system, self._now_us()))

    @property
    def timeout_ms(self) -> int:
        """How long the data thread waits without an event, or -1 for no limit."""
        return int(self.system.timeout_ms)

    def turn(self) -> None:
        """Run one turn of the data thread. The caller must call `pass_news` afterwards."""
        lib.memory_turn(self.system, self._now_us())

    @property
    def wakes_python(self) -> bool:
        return bool(self._signalled[lib.WAKES_PYTHON])

    @property
    def log_indexes(self) -> tuple[int, int, int]:
        """C's last, stable and commit index, of which Python may not know yet. They are 0 unless the log is
        handed off."""
        log = self._log
        return log.last, log.stable, log.committed

    @property
    def tapped_offset(self) -> int:
        """The offset up to which C has received the effect stream."""
        return int(self._uncommitted.tapped)

    def counts_as_changed(self, key: bytes) -> bool:
        """Return whether C makes a read of `key` wait for a commit. Unlike `is_clean`, this takes no lock,
        whose release would pass on the output of a turn."""
        return not lib.uncommitted_is_clean(self._uncommitted, lib.key_hash(key, len(key)))

    # -- the disk thread -----------------------------------------------------------------------------------

    @property
    def wakes_disk_thread(self) -> bool:
        return bool(self._signalled[lib.WAKES_DISK_THREAD])

    def due_batch(self) -> tuple[int, bytes]:
        """Return the position and the unencrypted records of the batch that waits for the disk thread."""
        disk = self._disk
        return disk.position, contents(disk.batch) if disk.state == lib.BATCH_IS_DUE else b""

    def disk_turn(self) -> None:
        """Run one turn of the disk thread on `file`.

        The turn runs at once, although its writes take time. So what it tells the data thread, which is the
        batch's state and a signal, is withheld until the calls before it would have returned.
        """
        before = self._disk_state = self._disk.state
        lib.memory_disk_turn(self.system)
        self._publish_disk_state()
        self._disk.state = before
        self._raise_error()

    def release_disk(self) -> int:
        self._disk_releases += 1  # the release waits for the disk thread, and then resets its state
        if self._withheld:
            self._disk.state, self._withheld = self._disk_state, 0
        try:
            return super().release_disk()
        finally:
            self._raise_error()

    def _publish_disk_state(self) -> None:
        assert self.file is not None, "the log is handed off"
        if self._disk.state != self._disk_state:
            self._disk_state = self._disk.state
            self._withheld += 1
            self.file.when_done(partial(self._set_disk_state, self._disk_releases, self._disk_state))

    def _set_disk_state(self, releases: int, state: int) -> None:
        if releases == self._disk_releases:
            self._withheld -= 1
            self._disk.state = state

    def _signal(self, event: int) -> None:
        self._signalled[event] = True
        self.on_ready.notify()

    def _raise_error(self) -> None:
        error, self._error = self._error, None
        if error is not None:
            raise error

    def handle_call(self, call: int, data: Pointer, size: int, position: int) -> int:
        """Execute an `OwnerCall` of C, and return its result or a negated errno."""
        if call == lib.OWNER_CLOCK:
            return self._now_us()
        if call == lib.OWNER_WALL_OFFSET:
            return self._wall_us() - self._now_us()
        try:
            assert self.file is not None, "the log is handed off"
            if self.system.is_in_disk_turn:
                self._publish_disk_state()
            if call == lib.OWNER_SIGNAL:
                self.file.when_done(partial(self._signal, position))
            elif call == lib.OWNER_SYNC:
                self.file.sync()
            else:
                return self.file.write(position, ffi.unpack(data, size), syncs=call == lib.OWNER_WRITE_DSYNC)
        except OSError as error:
            return -(error.errno or errno.EIO)
        except BaseException as error:  # it cannot pass through C
            self._error = error
            return -errno.EIO
        return size


@ffi.def_extern()  # type: ignore[untyped-decorator]
def call_inline_core(owner: Pointer, call: int, data: Pointer, size: int, position: int) -> int:
    core: InlineCore = ffi.from_handle(owner)
    return core.handle_call(call, data, size, position)
