"""Test admin calls through the peer port, with grpcio as client and server."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

from azimuth.cluster.control import certificates
from azimuth.cluster.runtime.net.admin_proxy import AdminPort
from azimuth.cluster.runtime.net.peer_transport import PeerTransport
from azimuth.cluster.system.security import tls
from azimuth.cluster.types import Az, NodeId, NullLog
from tests.support.topologies import make_topology

ME, OTHER = NodeId("0001-001"), NodeId("0001-002")
PIECE, PIECES = bytes(1 << 20), 20


@pytest.mark.parametrize(("encrypted", "can_create_files"), [(False, True), (True, True), (True, False)])
def test_proxied_caller_gets_full_replies_and_is_identified_by_its_certificate(
    tmp_path: Path, encrypted: bool, can_create_files: bool
) -> None:
    if not can_create_files and sys.platform != "linux":
        pytest.skip("only Linux has abstract socket addresses")
    azs = [Az("az-a"), Az("az-b"), Az("az-c")]
    topology = make_topology(cluster_id="c", azs=azs, base_port=21000)
    if encrypted:
        certificates.ensure_certificates(tmp_path / "tls", topology)
    calls: list[tuple[bytes, frozenset[str], bool]] = []

    async def answer(request: bytes, context: Any) -> Any:
        calls.append((request, administration.caller_names(context), transport.admits(context)))
        for _ in range(PIECES):
            yield PIECE

    def register(server: aio.Server) -> None:
        handler = grpc.unary_stream_rpc_method_handler(answer)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Service", {"Ask": handler}),))

    administration = AdminPort(tmp_path / ("long" * 30) / "admin", register)
    transport = PeerTransport(
        node_id=ME,
        cluster_id="c",
        listen=("127.0.0.1", 0),
        peers={OTHER: "127.0.0.1:1"},
        on_messages=lambda peer, messages: None,
        founder_id=lambda: 0,
        check_founder=lambda peer, founder_id: "",
        log=NullLog(),
        identity=tls.Identity(tmp_path / "tls", "c", ME) if encrypted else None,
    )

    async def test() -> None:
        await transport.start(administration)
        for number in range(0 if can_create_files else 20):
            (administration._sockets / str(number)).mkdir()
        address = f"127.0.0.1:{transport.port}"
        caller = tls.Identity(tmp_path / "tls", "c", tls.ADMIN)
        if encrypted:
            channel = aio.secure_channel(address, caller.caller(), options=caller.wanting(ME))
        else:
            channel = aio.insecure_channel(address)
        async with channel:
            ask: Any = channel.unary_stream("/Service/Ask")
            for request in (b"first", b"second"):
                assert [piece async for piece in ask(request)] == [PIECE] * PIECES
            with pytest.raises(aio.AioRpcError, match="UNIMPLEMENTED"):
                [piece async for piece in channel.unary_stream("/Service/Other")(b"")]
        await transport.close()

    asyncio.run(test())
    names = frozenset({tls.identity("c", tls.ADMIN)}) if encrypted else frozenset()
    assert calls == [(b"first", names, True), (b"second", names, True)]
