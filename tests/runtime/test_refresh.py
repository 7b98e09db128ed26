"""Test that a failure to apply entries during a gRPC call reaches the handler that ends the node."""

import asyncio
from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.runtime.admin import AdminService
from azimuth.cluster.runtime.consistency.members import serve_reads


def ask_status(node):
    transport = SimpleNamespace(admits=lambda context: True)
    return AdminService(SimpleNamespace(node=node, transport=transport)).Status(None, None)


def begin_consistency_check(node):
    return anext(serve_reads(node, None, None))


@pytest.mark.parametrize("call", [ask_status, begin_consistency_check])
async def test_failed_refresh_reaches_the_exception_handler_of_the_event_loop(call) -> None:
    failure, reported = WalCorrupt("a committed entry cannot be read"), []

    def refresh() -> None:
        raise failure

    loop = asyncio.get_running_loop()
    previous = loop.get_exception_handler()
    loop.set_exception_handler(lambda _, context: reported.append(context["exception"]))
    try:
        with pytest.raises(WalCorrupt):
            await call(SimpleNamespace(refresh=refresh, raft=SimpleNamespace(term=1)))
    finally:
        loop.set_exception_handler(previous)
    assert reported == [failure]
