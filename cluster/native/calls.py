"""Helpers for calling the C extension: buffers, sockets, the lock, and one-time setup of OpenSSL and fault
hooks."""

import _ssl
import ctypes
import os
import secrets
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Concatenate, NamedTuple, Protocol

import google_crc32c

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.types import Subscribers

type Pointer = Any

ALL_BITS = 0xFFFFFFFF
_faults: list[Pointer] = []  # keeps alive what C points to


def _find_openssl() -> bool:
    """Give the C extension the addresses of the OpenSSL functions that Python's `ssl` module uses. Returns
    False if this Python does not export them."""
    try:
        library = ctypes.CDLL(getattr(_ssl, "__file__", None))
        for name, field in ffi.typeof("OpenSsl").fields:
            address = ctypes.cast(library[name], ctypes.c_void_p).value
            setattr(lib.openssl, name, ffi.cast(field.type, address))
    except OSError, AttributeError:
        return False
    return True


class TlsConnection(NamedTuple):
    """A TLS connection that Python and the C extension both use, one at a time.

    `owner` is the Python SSL object, and `pointer` points to its OpenSSL struct. Garbage collection of
    `owner` frees that struct, so the caller must keep this tuple alive while C uses `pointer`. Python is
    responsible for shutting the connection down.
    """

    owner: ssl.SSLObject
    pointer: Pointer  # OpenSSL's SSL; NULL if OpenSSL did not report it


def create_tls(wrap_bio: Callable[[], ssl.SSLObject]) -> TlsConnection:
    """Create a TLS connection that the C extension can also use. `wrap_bio()` must create the
    `ssl.SSLObject`. Returns that object and a pointer to its OpenSSL `SSL` struct."""
    lib.tls_take_created()
    return TlsConnection(wrap_bio(), lib.tls_take_created())


def _can_share_tls() -> bool:
    """Return whether the C extension can use TLS connections that Python created. The check starts a
    handshake in memory, and verifies that C and Python see the same buffers."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connection = create_tls(partial(context.wrap_bio, incoming, outgoing, server_hostname="localhost"))
    if not connection.pointer:
        return False
    with suppress(ssl.SSLError):  # no server answers
        connection.owner.do_handshake()
    incoming.write(b"probe")
    openssl, scratch = lib.openssl, ffi.new("char[]", 1)
    for get_bio, memory in ((openssl.SSL_get_rbio, incoming), (openssl.SSL_get_wbio, outgoing)):
        before = memory.pending
        if openssl.BIO_read(get_bio(connection.pointer), scratch, 1) != 1 or memory.pending != before - 1:
            return False
    return True


HAS_OPENSSL = _find_openssl()
HAS_TLS = HAS_OPENSSL and bool(lib.tls_watch_creation()) and _can_share_tls()
lib.crc_of_byte = [google_crc32c.extend(ALL_BITS, bytes([byte])) ^ ALL_BITS for byte in range(256)]


class DiskObserver(Protocol):
    """A layer around the extension's writes and syncs. `call` makes the real system call. Both it and these
    methods raise OSError, which the C code receives as errno."""

    def observe_write(
        self, fd: int, position: int, size: int, flags: int, call: Callable[[], int]
    ) -> int: ...
    def observe_sync(self, fd: int, call: Callable[[], object]) -> None: ...


def inject_faults(disk: DiskObserver, count: memoryview, ring: memoryview, wall_back: memoryview) -> None:
    """Install fault injection in the C extension for the rest of this process.

    `disk` wraps the writes and syncs in the table of system calls. The others are shared memory for clock
    faults: the number of injected clock changes, their ring buffer, and the wall clock's steps back.
    """
    table = lib.system_calls

    def write(real: Pointer, file: int, data: Pointer, size: int, position: int, *flags: int) -> int:
        call = partial(_call_system, real, file, data, size, position, *flags)
        return disk.observe_write(file, position, size, flags[0] if flags else 0, call)

    def sync(real: Pointer, file: int) -> int:
        disk.observe_sync(file, partial(_call_system, real, file))
        return 0

    for name, wrapper in (("pwrite", write), ("pwritev2", write), ("fdatasync", sync)):
        real = getattr(table, name)
        _faults.append(ffi.callback(ffi.typeof(real), partial(_with_errno, wrapper, real), error=-1))
        setattr(table, name, _faults[-1])
    numbers = partial(ffi.from_buffer, "int64_t[]")
    clock = numbers(count), ffi.from_buffer("ClockChange[]", ring), numbers(wall_back)
    _faults.extend(clock)
    lib.faults = clock


def _call_system(function: Pointer, *arguments: object) -> int:
    """Call an entry of the table of system calls, and return its result. Raises OSError if it fails."""
    result: int = function(*arguments)
    if result < 0:
        raise OSError(ffi.errno, os.strerror(ffi.errno))
    return result


def _with_errno(function: Callable[..., int], *arguments: object) -> int:
    """Call `function`, and report an OSError as a system call does: with -1 and errno."""
    try:
        return function(*arguments)
    except OSError as error:
        ffi.errno = error.errno
        return -1


def as_wire(socket: int, tls: object) -> tuple[int, Pointer]:
    """Convert a socket and its optional TLS connection to the pair that the C extension stores for a
    connection.

    Returns `(socket, OpenSSL pointer)`. The pointer is NULL if `tls` is None. The caller must keep `tls`
    alive while C uses the pointer.
    """
    if tls is None:
        return socket, ffi.NULL
    if not (HAS_TLS and isinstance(tls, TlsConnection) and tls.pointer):
        raise TypeError("not a TLS connection that the core can use")
    return socket, tls.pointer


def as_slice(data: bytes) -> tuple[Pointer, int]:
    return ffi.from_buffer(data), len(data)


def as_optional_slice(data: bytes | None) -> tuple[Pointer, int]:
    return (ffi.NULL, 0) if data is None else as_slice(data)


def size_of(buffer: Pointer) -> int:
    return int(buffer.end - buffer.begin)


def append(buffer: Pointer, data: bytes) -> None:
    lib.buffer_append(ffi.addressof(buffer), *as_slice(data))


def add_received(client: Pointer, data: bytes) -> None:
    """Append `data` to the client's input, and count it as if C had read it from the socket."""
    append(client.input, data)
    client.order.input_end += len(data)
    client.record.bytes_in += len(data)


def take(buffer: Pointer, size: int | None = None) -> bytes:
    """Remove and return the first `size` bytes of a C buffer, or all of them by default."""
    if size is None:
        size = buffer.end - buffer.begin
    if not size:
        return b""
    data: bytes = ffi.unpack(buffer.data + buffer.begin, size)
    lib.buffer_take(ffi.addressof(buffer), size)
    return data


def contents(buffer: Pointer) -> bytes:
    """Return a copy of a C buffer's bytes."""
    data: bytes = ffi.unpack(lib.buffer_start(ffi.addressof(buffer)), size_of(buffer))
    return data


def free(*buffers: Pointer) -> None:
    for buffer in buffers:
        lib.buffer_free(ffi.addressof(buffer))


def clear(pointer: Pointer) -> None:
    """Zero the C struct at `pointer`. The caller must already have freed any memory that it owns."""
    memory = ffi.buffer(pointer)
    memory[:] = bytes(len(memory))


def close_wire(wire: Pointer) -> None:
    lib.wire_end(ffi.addressof(wire))
    wire.tls = ffi.NULL
    if wire.socket >= 0:
        lib.thread_close_socket(wire.socket)  # also removes it from epoll


def begin_encryption(encryptor: Pointer, key: bytes, random_bits: Callable[[int], int]) -> bool:
    """Set the encryptor's key, or disable encryption if `key` is empty. Returns False if the cipher is
    unavailable."""
    openssl = lib.openssl
    if encryptor.cipher:
        openssl.EVP_CIPHER_CTX_free(encryptor.cipher)
        encryptor.cipher = ffi.NULL
    if not HAS_OPENSSL or len(key) != lib.ENCRYPTION_KEY_BYTES:
        return not key
    encryptor.cipher, encryptor.salt = (
        openssl.EVP_CIPHER_CTX_new(),
        random_bits(8 * lib.ENCRYPTION_SALT_BYTES),
    )
    return bool(encryptor.cipher) and (
        openssl.EVP_EncryptInit_ex(encryptor.cipher, openssl.EVP_aes_256_gcm(), ffi.NULL, key, ffi.NULL) == 1
    )


class Guarded:
    """A base class that owns the C extension's state (a `DataThread` struct) and the lock that protects it.
    Both exist even if the extension's thread is not running."""

    def __init__(self) -> None:
        # A second Python thread must wait on this lock. Waiting in C, it would hold the GIL and block the
        # first.
        self._caller = threading.RLock()
        self._thread = ffi.new("DataThread *")
        lib.thread_init(self._thread)
        self._front = ffi.addressof(self._thread, "front")
        self._uncommitted = ffi.addressof(self._front, "uncommitted")
        self._on_news = Subscribers[[]]()  # after a call that has used a system in memory (inline_core.py)
        self._random_bits: Callable[[int], int] = secrets.randbits

    def _share(self, owner: Guarded) -> None:
        """Use the C state and the lock of `owner`, instead of calling `__init__`."""
        self._caller, self._thread, self._front = owner._caller, owner._thread, owner._front
        self._on_news = owner._on_news


def locked[G: Guarded, **P, R](method: Callable[Concatenate[G, P], R]) -> Callable[Concatenate[G, P], R]:
    @wraps(method)
    def with_lock(self: G, /, *args: P.args, **options: P.kwargs) -> R:
        with self._caller:
            try:
                lib.thread_lock(self._thread)
                result = method(self, *args, **options)
            finally:
                has_news = lib.thread_unlock(self._thread)
        if has_news:
            self._on_news.notify()
        return result

    return with_lock
