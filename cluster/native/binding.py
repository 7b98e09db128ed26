"""The core in C as a Python object: `Core` of cluster/front/express.py.

Bytes and numbers go in and out. The core keeps no object of Python's, and no pointer to a client or to a
buffer's bytes is used outside the data thread's lock. The headers say what each field and function is for.
"""

import _ssl
import ctypes
import os
import threading
from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeAlias, TypeVar

from azimuth.cluster.native._native import ffi, lib

Pointer: TypeAlias = Any
P = ParamSpec("P")
R = TypeVar("R")

NEWS_MAX = 64  # clients at a time: the event loop has others to serve
NO_OFFSET = (1 << 64) - 1
LAST_US = (1 << 63) - 1
_faults: list[Pointer] = []  # keeps alive what C points to
# These two wait for the disk. Called through a pointer, they let go of the interpreter's lock.
_disk_let_go, _thread_stop = ffi.addressof(lib, "disk_let_go"), ffi.addressof(lib, "thread_stop")


def _find_openssl() -> bool:
    """Fills in openssl.h. False: this Python hides its OpenSSL."""
    try:
        library = ctypes.CDLL(getattr(_ssl, "__file__", None))
        for name, field in ffi.typeof("OpenSsl").fields:
            address = ctypes.cast(library[name], ctypes.c_void_p).value
            setattr(lib.openssl, name, ffi.cast(field.type, address))
    except (OSError, AttributeError):
        return False
    return True


HAS_OPENSSL = _find_openssl()
lib.crc32c_prepare()


def inject_faults(
    write_at: Callable[[int, bytes, int, bool], int], count: memoryview, ring: memoryview
) -> None:
    """Fills in faults.h, for the rest of this process's life."""

    def write(file: int, data: Pointer, size: int, position: int, syncs: bool) -> int:
        try:
            return write_at(file, ffi.unpack(data, size), position, syncs)
        except OSError as error:
            ffi.errno = error.errno
            return -1

    callback = ffi.callback(ffi.typeof(lib.faults.write_at), write, error=-1)
    _faults[:] = callback, ffi.from_buffer("int64_t[]", count), ffi.from_buffer("ClockChange[]", ring)
    lib.faults = _faults


def _wire(socket: int, tls: object) -> tuple[int, Pointer]:
    """Since Python 3.7 OpenSSL's connection is the second field of the ssl module's object."""
    if tls is None:
        return socket, ffi.NULL
    if HAS_OPENSSL and type(tls) is vars(_ssl)["_SSLSocket"]:
        found = ffi.cast("void **", id(tls) + object.__basicsize__)[1]
        if found and lib.openssl.SSL_get_ex_data(found, 0) == ffi.cast("void *", id(tls)):
            return socket, found
    raise TypeError("no object of the ssl module")


def _slice(data: bytes) -> tuple[Pointer, int]:
    return ffi.from_buffer(data), len(data)


def _size(buffer: Pointer) -> int:
    return int(buffer.end - buffer.begin)


def _append(buffer: Pointer, data: bytes) -> bool:
    return bool(lib.buffer_append(ffi.addressof(buffer), *_slice(data)))


def _take(buffer: Pointer, size: int | None = None) -> bytes:
    """Its first bytes, or all of them."""
    if size is None:
        size = buffer.end - buffer.begin
    if not size:
        return b""
    data: bytes = ffi.unpack(buffer.data + buffer.begin, size)
    lib.buffer_take(ffi.addressof(buffer), size)
    return data


def _take_unread(client: Pointer) -> bytes | None:
    """What the core has not read of a client that it has just lent to Python; else None."""
    if client.holder != lib.LENT or client.told:
        return None
    client.told = True
    return _take(client.input)


def _locked(method: Callable[Concatenate["Front", P], R]) -> Callable[Concatenate["Front", P], R]:
    @wraps(method)
    def locked(self: "Front", /, *args: P.args, **options: P.kwargs) -> R:
        with self._caller:
            try:
                lib.thread_lock(self._thread)
                return method(self, *args, **options)
            finally:
                lib.thread_unlock(self._thread)

    return locked


class Front:
    def __init__(self, command_bytes_max: int) -> None:
        # A second Python thread must wait here: in C it would keep the interpreter's lock from the first.
        self._caller = threading.RLock()
        self._thread = ffi.new("DataThread *")
        lib.thread_init(self._thread)
        self._stops_it = ffi.gc(self._thread, _thread_stop)
        self._hangups = 0  # of which `take_news` has told
        self._front = ffi.addressof(self._thread, "front")
        self._log = ffi.addressof(self._thread, "log")
        self._disk = ffi.addressof(self._thread, "disk")
        self._uncommitted = ffi.addressof(self._front, "uncommitted")
        self._replies = self._front.replies
        self._front.command_bytes_max = command_bytes_max

    # -- terms of service --------------------------------------------------------------------------------

    @_locked
    def learn(self, name: bytes, arity: int, first_key: int, last_key: int, step: int, flags: int) -> bool:
        """False: there are too many commands."""
        if not 1 <= len(name) <= lib.COMMAND_NAME_MAX or step < 1 or first_key < 0:
            raise ValueError("no such command can be")
        table = ffi.addressof(self._front, "table")
        place = lib.table_place(table, name, len(name))
        if not table.places[place].name_size:
            if table.count >= lib.COMMANDS_MAX // 2:
                return False
            table.count += 1
        table.places[place] = name, len(name), arity, first_key, last_key, step, flags
        return True

    @_locked
    def own(self, slots: bytes) -> None:
        """One bit for each slot."""
        ffi.buffer(self._front.slots)[:] = slots

    @_locked
    def reset(self, offset: int) -> None:
        lib.uncommitted_reset(self._uncommitted, offset)
        self._front.boundary = self._thread.boundary_told = offset

    @_locked
    def serve(self, engine: int = -1) -> None:
        """`engine`: a socket, which the thread owns from now on."""
        self._front.serves = True
        self._thread.engine = engine
        lib.thread_wake(self._thread)

    @_locked
    def hold(self, held: bool) -> None:
        self._front.held = bool(held)

    @_locked
    def lose(self, in_doubt: bytes, try_again: bytes) -> list[int]:
        """Returns the clients that waited for a reply."""
        front = self._front
        clients = front.clients[0 : front.clients_capacity] if front.clients else ()
        waited = [client.id for client in clients if client and client.inflight]
        lib.thread_disconnect(self._thread)
        lib.front_lose(front, _slice(in_doubt), _slice(try_again))
        lib.thread_wake(self._thread)
        return waited

    @_locked
    def advance(self, committed: int, lease_until_us: int, proven: int) -> None:
        lib.front_committed(self._front, committed)
        self._front.lease_until_us, self._front.proven = lease_until_us, proven
        if self._replies.left < self._replies.stamped:
            lib.thread_wake(self._thread)

    @_locked
    def effects(self, data: bytes) -> None:
        lib.front_effects(self._front, *_slice(data))
        if self._replies.looked_at < self._replies.stamped:
            lib.thread_wake(self._thread)

    @_locked
    def ask_role(self) -> None:
        lib.front_ask_role(self._front)
        lib.thread_wake(self._thread)

    @_locked
    def standing(self) -> tuple[int, int, int, int, bool, bool, bool]:
        front, replies = self._front, self._replies
        self._thread.boundary_told = boundary = front.boundary
        slow = _size(front.slow) > 0
        return boundary, replies.sent, replies.answered, replies.left, front.role_refused, front.broken, slow

    @_locked
    def note_slow_from(self, slow_us: int) -> None:
        self._front.slow_us = slow_us

    @_locked
    def take_slow(self) -> bytes:
        return _take(self._front.slow)

    def waiting_bytes(self) -> int:
        """Without the lock: it is asked often, and a moment too early or too late does not matter."""
        return max(0, _size(self._front.heard))

    def counters(self) -> tuple[int, int, int]:
        return self._front.commands, self._front.waited, self._front.waited_us

    # -- clients -----------------------------------------------------------------------------------------

    def _client(self, number: int) -> Pointer:
        client = lib.client_find(self._front, number)
        if not client:
            raise KeyError("no such client")
        return client

    @_locked
    def adopt(self, socket: int = -1, tls: object = None) -> int:
        """A new client, which is lent. The thread owns its socket from now on."""
        wire = _wire(socket, tls)
        client = lib.client_open(self._front) if socket < 0 else lib.thread_adopt(self._thread, wire)
        if not client:
            raise MemoryError
        return int(client.id)

    @_locked
    def close(self, number: int) -> None:
        lib.thread_close_client(self._thread, self._client(number))

    @_locked
    def taken(self, number: int) -> tuple[int, bytes, int, int, int]:
        client = self._client(number)
        last = ffi.string(client.last_command.name) if client.last_command else b""
        return client.commands, last, client.bytes_in, client.bytes_out, client.heard_us

    @_locked
    def receive(self, number: int, data: bytes) -> None:
        """The core takes these bytes of a client, and from now on its others."""
        client = self._client(number)
        if client.holder == lib.LENT:
            client.holder = lib.HERE
        _append(client.input, data)
        lib.front_take_commands(self._front, client)
        self._read_on(client)

    def _read_on(self, client: Pointer, may_block: bool = False) -> None:
        client.told, client.may_block = False, may_block
        lib.client_has_news(self._front, client)
        lib.thread_wake(self._thread)

    @_locked
    def introduce(self, number: int, greeting: bytes) -> None:
        client = self._client(number)
        _take(client.greeting)
        _append(client.greeting, greeting)

    @_locked
    def sweep(self) -> None:
        lib.front_sweep(self._front)
        lib.thread_wake(self._thread)

    @_locked
    def lose_client(self, number: int, in_doubt: bytes, try_again: bytes) -> None:
        lib.front_lose_replies(self._front, self._client(number), _slice(in_doubt), _slice(try_again))

    # -- without a thread, and so without its lock: bytes in, bytes out ----------------------------------

    def choke(self, number: int, choked: bool) -> None:
        client = self._client(number)
        client.choked = bool(choked)
        lib.client_has_news(self._front, client)

    def end(self, number: int) -> None:
        client = self._client(number)
        client.ended = True
        lib.front_take_commands(self._front, client)

    def hear_engine(self, data: bytes, now_us: int) -> None:
        if _append(self._front.heard, data):
            lib.front_heard(self._front, now_us)
        else:
            self._front.broken = True

    def turn(self, now_us: int) -> tuple[bytes, list[tuple[int, bytes, bytes | None]]]:
        """Bytes for the engine, and for each client its replies and, if it is lent, its unread bytes."""
        front, for_engine, news = self._front, self._thread.for_engine, []
        lib.front_release(front, now_us)
        while client := lib.front_next_news(front):
            lib.front_take_commands(front, client)
            replies, unread = _take(client.out), _take_unread(client)
            if replies or unread is not None:
                news.append((client.id, replies, unread))
        lib.front_flush(front, ffi.addressof(for_engine), now_us)
        return _take(for_engine), news

    def hear_for_log(self, peer: int, data: bytes, now_us: int) -> None:
        """From a peer, or with -1 from the engine."""
        log = self._log
        if 0 <= peer < log.peers_count:
            _append(log.peers[peer].input, data)
            lib.log_hear(log, log.peers + peer, now_us)
        elif log.leads:
            _append(log.effects, data)
            lib.front_effects(self._front, *_slice(data))

    def turn_log(self, written: bool, now_us: int) -> tuple[int, bytes, list[bytes], int]:
        """Where to write, what, bytes for each peer, and when the next turn is due. `written`: the last batch
        is durable."""
        log, batch, position = self._log, ffi.new("Slice *"), ffi.new("uint64_t *")
        if written:
            lib.log_written(log)
        lib.thread_turn_log(self._thread, now_us)
        writes = not log.stops and lib.log_write(log, batch, position)
        said = [_take(peer.out) for peer in log.peers[0 : log.peers_count]]
        return position[0], ffi.unpack(batch.data, batch.size) if writes else b"", said, lib.log_due_us(log)

    # -- with a thread -----------------------------------------------------------------------------------

    def start(self) -> int:
        """Returns a descriptor that becomes readable when there is news."""
        if not lib.thread_start(self._thread):
            raise OSError(ffi.errno, os.strerror(ffi.errno))
        return int(self._thread.wakes_python)

    @_locked
    def write(self, number: int, data: bytes) -> None:
        lib.thread_write(self._thread, self._client(number), *_slice(data))

    @_locked
    def has_unread(self, number: int) -> bool:
        return bool(lib.client_has_unread(self._client(number)))

    @_locked
    def read_on(self, number: int, may_block: bool = False) -> None:
        self._read_on(self._client(number), may_block)

    @_locked
    def finish(self, number: int, at_once: bool) -> None:
        lib.thread_finish(self._thread, self._client(number), at_once)

    @_locked
    def take_news(self) -> list[tuple[int, bytes | None, bool, bool, bool]]:
        news: list[tuple[int, bytes | None, bool, bool, bool]] = []
        noted = ffi.addressof(self._thread.noted)
        while len(news) < NEWS_MAX and (client := lib.client_next(self._front, noted)):
            client.noted = False
            news.append((client.id, _take_unread(client), client.choked, client.ended, client.lost))
        if not _size(self._thread.noted):
            self._hangups = self._thread.hangups
        lib.thread_heard(self._thread)
        return news

    def end_news(self) -> None:
        """All that `take_news` gave has been acted on."""
        if self._thread.hangups_told != self._hangups:  # only we write them
            self._tell_hangups()

    @_locked
    def _tell_hangups(self) -> None:
        self._thread.hangups_told = self._hangups
        lib.thread_wake(self._thread)

    # -- the log: see cluster/node/lending.py ------------------------------------------------------------

    def use_key(self, key: bytes, seed: int) -> bool:
        """Before `lend_log`, with an empty key for a plain log. False: there is no cipher."""
        disk = self._disk
        lib.seal_end(disk.seal)  # it has nothing to write now
        disk.seal = lib.seal_begin(key) if HAS_OPENSSL and len(key) == lib.SEAL_KEY_BYTES else ffi.NULL
        disk.seed = seed
        return not key or bool(disk.seal)

    @_locked
    def lend_log(self, *terms: Any) -> None:
        log = ffi.new("Log *")
        log.leads, log.term, log.last, log.committed, log.round = terms[:5]
        log.heard_us, log.heartbeat_us, log.lease_us = terms[5:8]
        log.seed, log.position, zeroed, log.segment_end, file = terms[8:13]
        peers, tap, log.proposed, log.crc, log.series, effects, boundary = terms[13:]
        for number, (socket, tls, *numbers) in enumerate(peers):
            peer = log.peers[number]
            peer.wire = _wire(socket, tls)
            peer.stream, peer.session, peer.frames_said, peer.frames_heard = numbers[:4]
            peer.call_window, peer.connection_window, peer.match, peer.round, peer.sent_us = numbers[4:]
        log.runs, log.has_room, log.peers_count = True, bool(self._disk.seal), len(peers)
        lib.log_begin(log)
        _append(log.effects, effects)
        lib.log_boundary(log, boundary)
        self._thread.log, self._thread.tap = log[0], tap
        lib.disk_use(self._disk, file, log.position, zeroed, log.segment_end)
        lib.thread_wake(self._thread)

    @_locked
    def fetch_log(self, is_over: bool, now_us: int) -> tuple[Any, ...]:
        """What has become durable since the last time. `is_over`: all the rest, too, and then the log is
        Python's."""
        log, written, others = self._log, ffi.new("uint64_t[2]"), b""
        if is_over:
            lib.log_end(log, now_us)  # first: its heartbeat goes back with what is unsent
            unwritten = lib.log_unwritten(log)
            others = ffi.unpack(unwritten.data, unwritten.size)
        lib.disk_count(self._disk, written, written + 1)
        tapped = log.proposed + _size(log.effects)
        told = (
            "a large entry" if log.is_stuck else ffi.string(log.stops).decode() if log.stops else None,
            *(log.committed, log.round, log.heard_us),
            *(log.position, _take(log.records, log.durable), others),
            _take(log.effects) if is_over else b"",
            *(tapped, log.boundaries[log.boundaries_count - 1] if log.boundaries_count else 0, log.crc),
            *(_take(log.passed), log.bytes_said, log.bytes_heard, *written),
            [_tell_peer(peer, is_over) for peer in log.peers[0 : log.peers_count]],
        )
        log.position += log.durable
        log.writing -= log.durable
        log.durable = log.bytes_said = log.bytes_heard = 0
        log.fetched, log.fetched_us = min(log.committed, log.stable), now_us
        if log.committed_offset >= self._thread.wanted:
            self._thread.wanted = NO_OFFSET
        if is_over:
            lib.thread_return_log(self._thread)
        return told

    def log_calls(self) -> bool:
        """Without the lock: after a no, Python is woken again. Commits that would wake it later count
        now, since it may be awake for a client who reads from this replica."""
        return bool(lib.thread_log_calls(self._thread, LAST_US))

    def log_lease(self) -> int:
        return int(self._log.lease_until_us)

    @_locked
    def is_clean(self, key: bytes, offset: int) -> bool:
        """As in shard/uncommitted.py, of the effects that the core reads in its place."""
        known = self._uncommitted
        return bool(offset <= known.tapped and lib.uncommitted_is_clean(known, lib.key_hash(*_slice(key))))

    @_locked
    def say_to_peer(self, peer: int, message: bytes) -> None:
        if 0 <= peer < self._log.peers_count:
            lib.log_say(self._log, self._log.peers + peer, _slice(message))
        lib.thread_wake(self._thread)

    def held_bytes(self) -> int:
        """Of replies and effects, which may be copied in one piece. Without the lock, as `waiting_bytes`."""
        return _size(self._front.heard) + _size(self._log.effects)

    @_locked
    def note_boundary(self, boundary: int) -> None:
        """Commands end there, and Python wants to hear when that is committed."""
        lib.log_boundary(self._log, boundary)
        self._thread.wanted = boundary
        lib.thread_wake(self._thread)

    def let_disk_go(self) -> int:
        zeroed = ffi.new("uint64_t *")
        if error := _disk_let_go(self._disk, zeroed):
            raise OSError(error, os.strerror(error))
        return int(zeroed[0])


def _tell_peer(peer: Pointer, is_over: bool) -> tuple[int | bytes, ...]:
    stream = peer.frames_said, peer.frames_heard, peer.call_window, peer.connection_window, peer.taken
    rest = (_take(peer.input), _take(peer.out)) if is_over else (b"", b"")
    return peer.match, peer.round, peer.sent_us, *stream, *rest
