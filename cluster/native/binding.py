"""The C extension as a Python object, implementing `Core` of cluster/front/engine/native_path.py.

C does the work for each command and entry. Work that happens once per process, connection or handoff is done
here, directly on the C structs, whose fields the headers document. The extension holds no Python objects, and
pointers into its buffers are used only under its thread's lock.
"""

import errno
import os
import select
import sys
from collections import deque
from socket import MSG_DONTWAIT, MSG_PEEK

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import (
    HAS_OPENSSL,
    HAS_TLS,
    Pointer,
    append,
    as_slice,
    as_wire,
    begin_encryption,
    clear,
    close_wire,
    create_tls,
    free,
    inject_faults,
    locked,
    size_of,
    take,
)
from azimuth.cluster.native.log_binding import LAST_US, HandoffLog

__all__ = ["HAS_OPENSSL", "HAS_TLS", "Front", "create_tls", "ffi", "inject_faults", "lib"]

EVENTS_MAX = 64  # clients per `take_events` call, so the event loop is not starved
PLACE_BITS = 32  # the low bits of a client id are its index in the client table


def _take_unread(client: Pointer) -> bytes | None:
    """Remove and return the unprocessed input of a client connection that is moving from the C extension to
    Python.

    Python continues parsing that input. Returns None if the connection has not just moved.
    """
    if client.holder != lib.HANDED_OFF or client.python_notified:
        return None
    client.python_notified = True
    return take(client.input)


class Front(HandoffLog):
    _stop_threads = ffi.addressof(lib, "thread_stop")  # called through a pointer, which releases the GIL

    def __init__(self, command_bytes_max: int) -> None:
        super().__init__()
        self._replies = self._front.replies
        self._front.command_bytes_max, self._front.slow_us = command_bytes_max, LAST_US
        self._thread.engine = -1
        self._descriptors: list[int] = []  # used by the threads
        self._hangups = 0  # disconnects of blocked clients that `take_events` has reported
        self._clients: dict[int, Pointer] = {}  # owns the clients' memory
        self._departed: deque[Pointer] = deque()  # closed clients, kept while a reply points to them
        self._client_tls: dict[int, object] = {}  # keeps alive what their wires point to
        self._places: Pointer = ffi.NULL  # the `clients` array of the C front
        self._free_places: list[int] = []
        self._opened = 0

    def __del__(self) -> None:
        if self._thread.runs:
            self._stop_threads(self._thread)
            self._thread.runs = False
        self.lose(b"", b"")
        for number in list(self._clients):
            self.close(number)
        self._end_handoff()
        begin_encryption(self._disk.encryptor, b"")
        free(self._thread.noted, self._front.with_events, self._uncommitted.unread, self._disk.batch)
        for descriptor in self._descriptors:
            lib.close(descriptor)

    # -- configuration and engine state --------------------------------------------------------------------

    @locked
    def learn(self, name: bytes, arity: int, first_key: int, last_key: int, step: int, flags: int) -> bool:
        """Add a Redis command to the C extension's command table. Returns False if the table is full."""
        if not 1 <= len(name) <= lib.COMMAND_NAME_MAX or step < 1 or first_key < 0:
            raise ValueError("invalid command name or key positions")
        table = ffi.addressof(self._front, "table")
        place = lib.table_place(table, name, len(name))
        if not table.places[place].name_size:
            if table.count >= lib.COMMANDS_MAX // 2:
                return False
            table.count += 1
        table.places[place] = name, len(name), arity, first_key, last_key, step, flags
        return True

    @locked
    def own(self, slots: bytes) -> None:
        """Set the slots that this node serves, as a bitmap with one bit per slot."""
        ffi.buffer(self._front.slots)[:] = slots

    @locked
    def reset(self, offset: int) -> None:
        known = self._uncommitted
        free(known.unread)
        clear(known)
        known.tapped = known.committed = known.all_until = offset
        self._front.boundary = self._thread.boundary_reported = offset

    @locked
    def serve(self, engine: int = -1) -> None:
        """Start handling client commands in the C extension. `engine` is the descriptor of a socket connected
        to the engine, and the extension takes ownership of it. Pass -1 if the extension runs without a
        thread."""
        self._front.serves = True
        self._thread.engine = engine
        lib.thread_wake(self._thread)

    @locked
    def hold(self, held: bool) -> None:
        self._front.held = bool(held)

    @locked
    def lose(self, in_doubt: bytes, try_again: bytes) -> list[int]:
        """Close the engine connection and fail all commands in flight. Commands that may have written get the
        error reply `in_doubt`, and the others get `try_again`. Returns the ids of the clients that were
        waiting for a reply."""
        front, thread = self._front, self._thread
        waited = [number for number, client in self._clients.items() if client.inflight]
        if thread.engine >= 0:
            lib.close(thread.engine)
        thread.engine = -1
        lib.front_lose_replies(front, ffi.NULL, as_slice(in_doubt), as_slice(try_again))
        free(thread.for_engine, front.gathered, front.greeting, front.last_batch, front.slow, front.received)
        free(self._replies.queue)
        clear(ffi.addressof(self._replies))
        clear(ffi.addressof(front.scan))
        front.commands_gathered = front.bytes_gathered = front.roles_gathered = front.roles_awaited = 0
        front.batch = front.batch_gathered = front.received_before = front.proven = front.lease_until_us = 0
        front.serves = front.broken = front.role_refused = False
        lib.thread_wake(thread)
        return waited

    @locked
    def advance(self, committed: int, lease_until_us: int, proven: int) -> None:
        self._uncommitted.committed = max(self._uncommitted.committed, committed)
        self._front.lease_until_us, self._front.proven = lease_until_us, proven
        if self._replies.left < self._replies.stamped:
            lib.thread_wake(self._thread)

    @locked
    def effects(self, data: bytes) -> None:
        lib.front_effects(self._front, *as_slice(data))
        if self._replies.checked < self._replies.stamped:
            lib.thread_wake(self._thread)

    @locked
    def ask_role(self) -> None:
        lib.front_ask_role(self._front)
        lib.thread_wake(self._thread)

    @locked
    def standing(self) -> tuple[int, int, int, int, bool, bool, bool]:
        front, replies = self._front, self._replies
        self._thread.boundary_reported = boundary = front.boundary
        slow = size_of(front.slow) > 0
        return boundary, replies.sent, replies.answered, replies.left, front.role_refused, front.broken, slow

    @locked
    def note_slow_from(self, slow_us: int) -> None:
        self._front.slow_us = slow_us

    @locked
    def take_slow(self) -> bytes:
        return take(self._front.slow)

    def waiting_bytes(self) -> int:
        """Return how many bytes of engine replies the C extension has buffered. The value may be slightly
        stale, because this frequent call takes no lock."""
        return max(0, size_of(self._front.received))

    def counters(self) -> tuple[int, int, int]:
        return self._front.commands, self._front.waited, self._front.waited_us

    # -- clients -----------------------------------------------------------------------------------------

    @locked
    def adopt(self, socket: int = -1, tls: object = None) -> int:
        """Register a new client connection with the C extension and return the client's id.

        The extension takes ownership of `socket`. Python handles the client's commands until it passes the
        client's input to `receive`.
        """
        client = ffi.new(
            "Client *", {"wire": as_wire(socket, tls), "holder": lib.HANDED_OFF, "python_notified": True}
        )
        if not self._free_places:
            self._add_places()
        self._opened = self._opened % (1 << PLACE_BITS - 1) + 1
        client.id = number = self._opened << PLACE_BITS | self._free_places[-1]
        if socket >= 0:
            client.received_us = lib.now_us()
            # Reserve the event queue now, because the thread could not recover from a failed allocation.
            space = lib.buffer_reserve(ffi.addressof(self._thread.noted), 8 * len(self._places))
            if not space or not lib.thread_watch(self._thread, client):
                raise MemoryError
        if tls is not None:
            self._client_tls[number] = tls
        self._clients[number] = self._places[self._free_places.pop()] = client
        return number

    def _add_places(self) -> None:
        before = self._front.clients_capacity
        places = ffi.new("Client *[]", max(64, 2 * before))
        ffi.memmove(places, self._places, before * ffi.sizeof("Client *"))
        self._places = self._front.clients = places
        self._front.clients_capacity = len(places)
        self._free_places += range(before, len(places))

    @locked
    def close(self, number: int) -> None:
        client, place = self._clients.pop(number), number % (1 << PLACE_BITS)
        client.gone = True
        close_wire(client.wire)
        self._client_tls.pop(number, None)
        free(client.input, client.out, client.greeting)
        self._places[place] = ffi.NULL
        self._free_places.append(place)
        self._departed.append(client)
        while self._departed and not self._departed[0].inflight:
            self._departed.popleft()

    @locked
    def taken(self, number: int) -> tuple[int, bytes, int, int, int]:
        client = self._clients[number]
        last = ffi.string(client.last_command.name) if client.last_command else b""
        return client.commands, last, client.bytes_in, client.bytes_out, client.received_us

    @locked
    def receive(self, number: int, data: bytes) -> None:
        """Pass input from the client with id `number` to the C extension. The extension handles this client's
        commands from now on, even if Python did before."""
        client = self._clients[number]
        if client.holder == lib.HANDED_OFF:
            client.holder = lib.HERE
        append(client.input, data)
        lib.front_take_commands(self._front, client)
        self._read_on(client)

    def _read_on(self, client: Pointer, may_block: bool = False) -> None:
        client.python_notified, client.may_block = False, may_block
        lib.client_has_events(self._front, client)
        lib.thread_wake(self._thread)

    @locked
    def introduce(self, number: int, greeting: bytes) -> None:
        client = self._clients[number]
        take(client.greeting)
        append(client.greeting, greeting)

    def sweep(self) -> None:
        """Move idle clients that have sent only part of a command from the C extension to Python. Only Python
        enforces the timeout for incomplete commands."""
        for client in self._clients.values():
            if client.input.end:  # checked without the lock: there may be thousands of clients
                self._hand_off_if_idle(client)

    @locked
    def _hand_off_if_idle(self, client: Pointer) -> None:
        if size_of(client.input) and client.holder == lib.HERE and not client.inflight:
            lib.client_hand_off(self._front, client)
            lib.thread_wake(self._thread)

    @locked
    def lose_client(self, number: int, in_doubt: bytes, try_again: bytes) -> None:
        lib.front_lose_replies(self._front, self._clients[number], as_slice(in_doubt), as_slice(try_again))

    # -- without the data thread, and so without its lock --------------------------------------------------

    def set_backpressure(self, number: int, backpressured: bool) -> None:
        client = self._clients[number]
        client.backpressured = bool(backpressured)
        lib.client_has_events(self._front, client)

    def end(self, number: int) -> None:
        client = self._clients[number]
        client.ended = True
        lib.front_take_commands(self._front, client)

    def receive_from_engine(self, data: bytes, now_us: int) -> None:
        if append(self._front.received, data):
            lib.front_on_replies(self._front, now_us)
        else:
            self._front.broken = True

    def turn(self, now_us: int) -> tuple[bytes, list[tuple[int, bytes, bytes | None]]]:
        """Run one iteration of the C extension's client handling, when the extension has no thread of its
        own.

        Returns `(bytes to send to the engine, events)`. Each event is `(client id, replies, unread input)`.
        The unread input is set only if Python must now take over that client's connection, and is None
        otherwise.
        """
        front, for_engine, events = self._front, self._thread.for_engine, []
        lib.front_release(front, now_us)
        while client := lib.front_next_event(front):
            lib.front_take_commands(front, client)
            replies, unread = take(client.out), _take_unread(client)
            if replies or unread is not None:
                events.append((client.id, replies, unread))
        lib.front_flush(front, ffi.addressof(for_engine), now_us)
        return take(for_engine), events

    # -- with the data thread ------------------------------------------------------------------------------

    def start(self) -> int:
        """Start the C extension's network thread and disk thread. Return a file descriptor that becomes
        readable when they have events for Python."""
        if sys.platform != "linux":
            raise OSError(errno.ENOSYS, "this system has no epoll")
        thread, disk, descriptors = self._thread, self._disk, self._descriptors
        with select.epoll() as epoll:
            descriptors.append(os.dup(epoll.fileno()))
        for waits in (os.EFD_NONBLOCK, os.EFD_NONBLOCK, 0):
            descriptors.append(os.eventfd(0, os.EFD_CLOEXEC | waits))
        thread.epoll, thread.wakes_us, thread.wakes_python, disk.wakes = descriptors
        disk.signals_done = thread.wakes_us
        if error := lib.thread_start(thread):
            raise OSError(error, os.strerror(error))
        thread.runs = True
        return int(thread.wakes_python)

    @locked
    def write(self, number: int, data: bytes) -> None:
        lib.thread_write(self._thread, self._clients[number], *as_slice(data))

    @locked
    def send_progress(self, number: int) -> tuple[int, int]:
        """Return (bytes sent, bytes still buffered) for the output to the client with id `number`."""
        client = self._clients[number]
        return client.bytes_out, size_of(client.out)

    @locked
    def has_unread(self, number: int) -> bool:
        client, first = self._clients[number], ffi.new("char *")
        return bool(
            size_of(client.input) or lib.recv(client.wire.socket, first, 1, MSG_PEEK | MSG_DONTWAIT) > 0
        )

    @locked
    def read_on(self, number: int, may_block: bool = False) -> None:
        self._read_on(self._clients[number], may_block)

    @locked
    def finish(self, number: int, at_once: bool) -> None:
        lib.thread_finish(self._thread, self._clients[number], at_once)

    @locked
    def take_events(self) -> list[tuple[int, bytes | None, bool, bool, bool]]:
        events: list[tuple[int, bytes | None, bool, bool, bool]] = []
        noted = ffi.addressof(self._thread.noted)
        while len(events) < EVENTS_MAX and (client := lib.client_next(self._front, noted)):
            client.noted = False
            events.append((client.id, _take_unread(client), client.backpressured, client.ended, client.lost))
        if not size_of(self._thread.noted):  # otherwise leave the eventfd signalled
            self._hangups = self._thread.hangups
            if lib.read(self._thread.wakes_python, ffi.new("uint64_t *"), 8) > 0:
                self._thread.python_is_woken = False
        return events

    def end_events(self) -> None:
        """Notify the C extension that Python has handled the client events from `take_events`.

        When a client disconnects during a blocking command such as BLPOP, the extension stops sending
        commands to the engine until Python has handled the disconnect. This call lets it resume.
        """
        if self._thread.hangups_reported != self._hangups:  # no lock needed: only Python writes these
            self._report_hangups()

    @locked
    def _report_hangups(self) -> None:
        self._thread.hangups_reported = self._hangups
        lib.thread_wake(self._thread)
