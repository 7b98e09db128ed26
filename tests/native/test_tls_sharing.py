"""Python's `ssl` and the C core share a connection, on every supported Python."""

import asyncio
import gc
import socket
import ssl
import subprocess
import sys
import weakref
from functools import partial

import pytest

from azimuth.cluster import native
from azimuth.cluster.control import certificates
from azimuth.cluster.runtime.security.tls_layer import Tls
from tests.runtime.security.planned_nodes import planned

pytestmark = pytest.mark.skipif(
    native.core is None or not native.core.HAS_OPENSSL, reason="the core or Python's OpenSSL is missing"
)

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
    """Python 3.12 and newer shut the connection down when they free that object."""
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


def test_close_notify_ends_only_the_input_of_a_connection(tmp_path) -> None:
    from azimuth.cluster.native._native import ffi, lib  # they need the C extension
    from azimuth.cluster.native.calls import append, as_wire, free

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
        with pytest.raises(ssl.SSLWantReadError):
            client.object.unwrap()
        at_client.sendall(client._outgoing.read())
        wire, buffer = ffi.new("Wire *", as_wire(at_server.fileno(), server.for_core)), ffi.new("Buffer *")
        assert lib.wire_receive(wire, buffer, 1000) == lib.WIRE_ENDED
        append(buffer[0], b"+OK\r\n")
        assert lib.wire_send(wire, buffer)
        free(buffer[0])
        client._incoming.write(at_client.recv(10_000))
        assert client.object.read() == b"+OK\r\n"
