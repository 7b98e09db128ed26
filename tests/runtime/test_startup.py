"""A node's start while its name server or its key provider fails."""

import asyncio
import os
import socket
import sys
from dataclasses import replace

import pytest

from azimuth.cluster.errors import ServiceError
from azimuth.cluster.runtime import startup
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.runtime.process_setup import exit_code_of
from azimuth.cluster.runtime.startup import listen_address, retry_while_unavailable
from azimuth.cluster.system.security.master_keys import KeyUnavailable, provider_of
from tests.support.logs import EventLog
from tests.support.outside_services import running_kms
from tests.support.topologies import make_topology


@pytest.fixture
def kms(monkeypatch):
    monkeypatch.setattr("botocore.retries.standard.ExponentialBackoff.delay_amount", lambda *_: 0)
    with running_kms() as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield server


def failure_of(provider: str) -> tuple[int, bool]:
    """Return the exit code for a failure of `provider`, and whether a node would retry instead."""
    with pytest.raises(KeyUnavailable) as raised:
        provider_of(provider).wrap(bytes(32))
    return exit_code_of(raised.value), getattr(raised.value, "is_transient", False)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, (75, True)),
        ((400, "ThrottlingException"), (75, True)),
        ((500, "KMSInternalException"), (75, True)),
        ((400, "ExpiredTokenException"), (75, False)),
        ((400, "AccessDeniedException"), (75, False)),
        ((400, "DisabledException"), (75, False)),
        ((400, "InvalidCiphertextException"), (64, False)),
    ],
    ids=str,
)
def test_only_a_wrong_kms_key_forbids_a_restart(kms, error, outcome) -> None:
    kms.error, kms.is_down = error, error is None
    assert failure_of("kms:one") == outcome


@pytest.mark.process
@pytest.mark.parametrize(("code", "outcome"), [(os.EX_TEMPFAIL, (75, True)), (1, (75, False))])
def test_failed_key_command_allows_a_restart(code, outcome) -> None:
    assert failure_of(f"command:{sys.executable} -c 'exit({code})'") == outcome


async def test_step_is_repeated_until_its_service_is_back(monkeypatch) -> None:
    monkeypatch.setattr(startup, "BACKOFF_MIN_S", 0.001)
    log, errors = EventLog(), [ServiceError("down", is_transient=True)] * 3

    async def step():
        if errors:
            raise errors.pop()
        return "opened"

    assert await retry_while_unavailable(step, log, asyncio.Event()) == "opened"
    assert log.events == ["start_delayed"] * 3


@pytest.mark.parametrize("is_transient", [False, True], ids=["possibly a wrong setting", "stopped"])
async def test_step_is_not_repeated(is_transient) -> None:
    stopped = asyncio.Event()

    async def step():
        if is_transient:
            stopped.set()
        raise ServiceError("down", is_transient=is_transient)

    with pytest.raises(ServiceError):
        await retry_while_unavailable(step, EventLog(), stopped)


async def address_of_first_node(names: dict[str, str], **own: str) -> str:
    """Return where the node on db1 listens, in a cluster on db1 to db3 whose lookups give `names`."""

    def look_up(host):
        if host not in names:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [names[host]]

    topology = make_topology()
    nodes = [replace(node, host=f"db{number}") for number, node in enumerate(topology.nodes, start=1)]
    topology = topology.with_nodes(nodes[0].shard, nodes)
    return await listen_address(replace(nodes[0], **own), topology, Resolver(EventLog(), look_up))


async def test_own_name_on_loopback_is_refused_if_a_peer_is_on_another_machine() -> None:
    names = {"db1": "127.0.1.1", "db3": "192.0.2.3"}
    with pytest.raises(ServiceError, match=r"db1 is 127\.0\.1\.1 .* db3 cannot reach.*bind_host"):
        await address_of_first_node(names)
    assert await address_of_first_node(names, bind_host="192.0.2.1") == "192.0.2.1"
    assert await address_of_first_node(names | {"db3": "127.0.0.3"}) == "127.0.1.1"


async def test_own_name_on_loopback_is_not_used_while_no_peer_can_be_looked_up() -> None:
    with pytest.raises(ServiceError, match=r"db1 is 127\.0\.1\.1.*cannot look up db2") as raised:
        await address_of_first_node({"db1": "127.0.1.1"})
    assert raised.value.is_transient


async def test_failed_lookup_of_the_own_name_is_transient() -> None:
    with pytest.raises(ServiceError, match="cannot look up db1") as raised:
        await address_of_first_node({})
    assert raised.value.is_transient
