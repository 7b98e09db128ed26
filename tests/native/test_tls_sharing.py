"""Python's `ssl` and the C core share a connection, on every supported Python."""

import asyncio
import gc
import socket
import ssl
import subprocess
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from unittest.mock import Mock, call

import pytest

from azimuth.cluster import native
from azimuth.cluster.control import certificates
from azimuth.cluster.front.clients.client_record import RecordFields
from azimuth.cluster.front.native.admission import KnownHost, RecordChange
from azimuth.cluster.front.native.core import CachedReply, NativeRoute
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command
from azimuth.cluster.runtime.net.tls_layer import Tls, TlsLayer
from tests.support.waiting import wait_until
from tests.system.security.planned_nodes import planned

pytestmark = pytest.mark.skipif(
    native.core is None or not native.core.HAS_OPENSSL, reason="the core or Python's OpenSSL is missing"
)

BIO_C_GET_BUF_MEM_PTR = 115
# A Python whose ssl module does not give the caller's buffers to OpenSSL.
OTHER_BUFFERS = """
import ssl
wrap_bio = ssl.SSLContext.wrap_bio
ssl.SSLContext.wrap_bio = lambda self, *bios, **more: wrap_bio(self, ssl.MemoryBIO(), ssl.MemoryBIO(), **more)
from azimuth.cluster import native
print(native.core.HAS_OPENSSL, native.HAS_TLS)
"""


def test_the_native_tls_path_is_available() -> None:
    """Other tests skip without it, so a silent fallback would go unnoticed."""
    assert native.HAS_TLS


@pytest.mark.process
def test_the_native_tls_path_is_off_if_the_buffers_are_not_shared() -> None:
    run = [sys.executable, "-P", "-c", OTHER_BUFFERS]
    done = subprocess.run(run, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "False"]


def test_the_core_keeps_the_ssl_object_alive_until_it_closes_the_client() -> None:
    """Python shuts the connection down when it frees that object."""
    core, tls = native.make_core(), Tls(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    client, owner = core.adopt(-1, tls.for_core), weakref.ref(tls.object)
    del tls
    gc.collect()
    assert owner() is not None
    core.close(client)
    gc.collect()
    assert owner() is None


def test_a_connection_that_cannot_be_identified_is_refused() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    wrap_bio = partial(context.wrap_bio, ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)
    ambiguous = native.core.create_tls(lambda: [wrap_bio(), wrap_bio()][0])
    for tls in (ambiguous, wrap_bio()):
        with pytest.raises(TypeError):
            native.make_core().adopt(-1, tls)


class Ends(NamedTuple):
    """Both ends of a TLS connection after the handshake."""

    server: Tls
    client: Tls
    at_server: socket.socket
    at_client: socket.socket

    def send_and_close(self, data: bytes) -> None:
        """Send `data` and close_notify from the client in one piece."""
        self.at_client.sendall(self.client.encrypt(data) + self.client.end())


@pytest.fixture
def ends(tmp_path) -> Iterator[Ends]:
    certificates.ensure_certificates(tmp_path, planned())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "0001-001.crt", tmp_path / "0001-001.key")
    server, client = Tls(context), Tls(ssl.create_default_context(cafile=tmp_path / "ca.crt"), "127.0.0.1")

    async def shake_hands() -> None:
        await asyncio.gather(server.handshake(at_server), client.handshake(at_client))

    at_server, at_client = socket.socketpair()
    with at_server, at_client:
        at_server.setblocking(False)
        at_client.setblocking(False)
        asyncio.run(shake_hands())
        yield Ends(server, client, at_server, at_client)


@pytest.mark.parametrize("command", [b"", b"PING\r\n"])
def test_close_notify_ends_only_the_input_of_a_connection(ends, command) -> None:
    from azimuth.cluster.native._native import ffi, lib  # they need the C extension
    from azimuth.cluster.native.calls import append, as_wire, free, take

    ends.send_and_close(command)
    wire = ffi.new("Wire *", as_wire(ends.at_server.fileno(), ends.server.for_core))
    buffer = ffi.new("Buffer *")
    assert lib.wire_receive(wire, buffer, 1000) == lib.WIRE_ENDED
    assert take(buffer[0]) == command
    append(buffer[0], b"+OK\r\n")
    assert lib.wire_send(wire, buffer)
    free(buffer[0])
    ends.client._incoming.write(ends.at_client.recv(10_000))
    assert ends.client.object.read() == b"+OK\r\n"


@pytest.mark.parametrize("stays_open", [False, True])
def test_python_reports_close_notify_behind_a_command_once(ends, stays_open) -> None:
    inner, tcp = Mock(**{"eof_received.return_value": stays_open}), Mock(**{"is_closing.return_value": False})
    layer = TlsLayer(ends.server, inner)
    layer.connection_made(tcp)
    ends.send_and_close(b"PING\r\n")
    layer.data_received(ends.at_server.recv(10_000))
    assert layer.eof_received() == stays_open
    assert inner.mock_calls[1:] == [call.data_received(b"PING\r\n"), call.eof_received()]
    assert tcp.close.called != stays_open


def test_buffers_for_encrypted_data_are_released_and_stay_usable(ends) -> None:
    from azimuth.cluster.native._native import ffi, lib  # they need the C extension
    from azimuth.cluster.native.calls import append, as_wire, free, take

    wire = ffi.new("Wire *", as_wire(ends.at_server.fileno(), ends.server.for_core))
    buffer, storage, value = ffi.new("Buffer *"), ffi.new("BioStorage **"), bytes(range(256)) * 200

    def capacity() -> int:
        total = 0
        for get_bio in (lib.openssl.SSL_get_rbio, lib.openssl.SSL_get_wbio):
            lib.openssl.BIO_ctrl(get_bio(wire.tls), BIO_C_GET_BUF_MEM_PTR, 0, storage)
            total += storage[0].capacity
        return total

    for _ in range(2):
        append(buffer[0], value)
        assert lib.wire_send(wire, buffer)
        assert ends.client.decrypt(ends.at_client.recv(100_000)) == value
        assert capacity() < len(value) // 2
        ends.at_client.sendall(ends.client.encrypt(value))
        assert lib.wire_receive(wire, buffer, 100_000) == lib.WIRE_OPEN
        assert take(buffer[0]) == value
        lib.wire_shrink_tls(wire)
        assert capacity() == 0
    free(buffer[0])


@pytest.mark.skipif(sys.platform != "linux", reason="the data thread needs epoll")
def test_client_without_a_session_is_closed_without_one(ends: Ends) -> None:
    core = native.make_core()
    core.start()
    core.serve(NativeRoute.PRIMARY)
    core.learn_host(KnownHost(b"host", 10, RecordChange(RecordFields(user=b"default"), b"")))
    assert core.admission.admit(ends.at_server.detach(), ends.server.for_core, "host:1", b"")
    references = sys.getrefcount(ends.server.for_core)
    ends.send_and_close(b"")
    wait_until(lambda: core.admission.totals().closed == 1, "C has closed the client")
    assert core.take_events() == []
    assert ends.at_client.recv(100), "TLS has announced the end"
    core.sweep()
    remaining = sys.getrefcount(ends.server.for_core)
    assert remaining == references - 1


@pytest.mark.skipif(sys.platform != "linux", reason="the data thread needs epoll")
def test_half_closed_client_without_a_session_gets_the_end_of_its_last_tls_record(ends: Ends) -> None:
    ping, reply = encode_command([b"PING"]), encode_bulk(b"x" * 16_000)
    ends.at_server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # so it accepts only a part of a record
    core = native.make_core()
    core.start()
    core.serve(NativeRoute.PRIMARY)
    core.learn_host(KnownHost(b"host", 10, RecordChange(RecordFields(user=b"default"), b"")))
    core.cache_reply(CachedReply("ping", b"", ping, reply))
    ends.send_and_close(ping)
    number = core.admission.admit(ends.at_server.detach(), ends.server.for_core, "host:1", b"")
    wait_until(lambda: core.admission.count == 0 or core.take_events(), "C has seen the end of the input")
    core.admission.take(number)  # as the event's handler does, so that the client is closed in the end
    ends.at_client.settimeout(30)
    received = b""
    while len(received) < len(reply) and (encrypted := ends.at_client.recv(100_000)):
        ends.client._incoming.write(encrypted)
        with suppress(ssl.SSLWantReadError):
            received += ends.client.object.read(len(reply))
    assert received == reply
