"""The cause that a router gives when a node's certificate does not verify."""

import asyncio
import ssl

import pytest

from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.router.process.main import LoopHost
from azimuth.cluster.types import NullLog
from tests.support.topologies import make_topology

REMEDY = "add this name to the nodes' certificates"


@pytest.mark.parametrize(
    ("host", "authority", "has_remedy"),
    [("localhost", "own", True), ("127.0.0.1", "own", True), ("127.0.0.1", "other", False)],
)
def test_seed_that_the_certificate_does_not_name_is_explained(tmp_path, host, authority, has_remedy):
    topology, context = make_topology(host="node.example"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for folder in ("own", "other"):
        ensure_certificates(tmp_path / folder, topology)
    node = tmp_path / "own" / topology.nodes[0].id
    context.load_cert_chain(f"{node}.crt", f"{node}.key")

    async def connect() -> str:
        loop = asyncio.get_running_loop()
        router, cause = LoopHost(tmp_path / authority / "ca.crt", NullLog()), loop.create_future()
        router.on_connect_error.add(lambda address, text: cause.set_result(text))
        async with await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context) as server:
            router.connect((host, server.sockets[0].getsockname()[1]), print, lambda: None)
            return await asyncio.wait_for(cause, 60)

    cause = asyncio.run(connect())
    assert cause.startswith("the TLS handshake failed: ")
    assert (REMEDY in cause, f"'{host}'" in cause) == (has_remedy, has_remedy)


@pytest.mark.parametrize("has_tls", [True, False])
def test_router_without_a_ca_detects_whether_a_node_uses_tls(tmp_path, has_tls):
    topology, context = make_topology(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ensure_certificates(tmp_path, topology)
    context.load_cert_chain(tmp_path / "0001-001.crt", tmp_path / "0001-001.key")

    async def probe() -> bool:
        tls = context if has_tls else None
        async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.1", 0, ssl=tls) as server:
            return await LoopHost(None, NullLog()).has_tls(server.sockets[0].getsockname())

    assert asyncio.run(probe()) == has_tls
