"""Name lookups that are slow, fail, or change their answer."""

import asyncio
import socket
import threading

import pytest

from azimuth.cluster.runtime.net import resolver as module
from azimuth.cluster.runtime.net.resolver import Resolver, look_up
from tests.support.logs import EventLog

POD = "db-shard-1-0.db-nodes.shop.svc.cluster.local"
SERVICE = "db-shard-1-0.shop.svc.cluster.local."


class Names:
    """A replacement for `look_up` whose answers a test controls."""

    def __init__(self) -> None:
        self.answer = ["127.0.0.1"]
        self.lookups = 0
        self.may_answer = threading.Event()
        self.may_answer.set()

    def __call__(self, host):
        self.lookups += 1
        self.may_answer.wait()
        if not self.answer:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return self.answer


@pytest.fixture
def names(monkeypatch):
    monkeypatch.setattr(module, "FRESH_S", 0.001)
    made = Names()
    yield made
    made.may_answer.set()


def look_up_in(addresses):
    """Return a replacement for `look_up` that knows one address for each host in `addresses`."""

    def find(host):
        if host not in addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [addresses[host]]

    return find


async def until(condition) -> None:
    while not condition():  # noqa: ASYNC110  # the resolver has no event to wait for
        await asyncio.sleep(0.002)


async def test_callers_share_one_lookup_that_outlasts_their_timeouts(names) -> None:
    resolver = Resolver(EventLog(), names)
    names.may_answer.clear()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(resolver.addresses("db1"), 0.01)
    waiting = asyncio.gather(resolver.addresses("db1"), resolver.addresses("db1"))
    await asyncio.sleep(0)
    names.may_answer.set()
    assert (await waiting, names.lookups) == ([("127.0.0.1",)] * 2, 1)


async def test_last_address_is_used_while_a_lookup_hangs_and_is_then_replaced(names) -> None:
    resolver = Resolver(EventLog(), names)
    await resolver.addresses("db1")
    names.may_answer.clear()
    names.answer = ["127.0.0.2"]
    while names.lookups < 2:
        assert await resolver.addresses("db1") == ("127.0.0.1",)
    names.may_answer.set()
    while await resolver.addresses("db1") != ("127.0.0.2",):  # noqa: ASYNC110
        await asyncio.sleep(0.002)


async def test_failure_is_logged_once_and_reported_until_a_retry_succeeds(names) -> None:
    log = EventLog()
    resolver = Resolver(log, names)
    await resolver.addresses("db1")
    names.answer = []
    while not resolver.problems():
        assert await resolver.addresses("db1") == ("127.0.0.1",)
        await asyncio.sleep(0.002)
    assert resolver.problems() == [
        "it cannot look up db1 (temporary failure in name resolution), and uses its last address"
    ]
    await until(lambda: names.lookups > 4)
    names.answer = ["127.0.0.2"]
    await until(lambda: not resolver.problems())
    assert [it for it in log.events if it != "name_lookup_slow"] == ["name_not_resolved", "name_resolved"]


async def test_name_of_a_removed_node_is_no_problem(names) -> None:
    resolver, names.answer = Resolver(EventLog(), names), []
    with pytest.raises(socket.gaierror):
        await resolver.addresses("db1")
    resolver.keep_only({"db2"})
    assert resolver.problems() == []


async def test_every_address_of_a_name_is_tried(names) -> None:
    names.answer = ["127.0.0.2", "127.0.0.1"]
    resolver, server = Resolver(EventLog(), names), socket.create_server(("127.0.0.1", 0))
    with server, await resolver.connect("db1", server.getsockname()[1]) as connection:
        assert connection.getpeername() == server.getsockname()


@pytest.mark.parametrize("pod", [{}, {POD: "127.0.0.2"}], ids=["unknown", "refusing"])
async def test_pod_without_a_working_address_is_reached_through_its_service(pod) -> None:
    resolver = Resolver(EventLog(), look_up_in({**pod, SERVICE: "127.0.0.1"}))
    server = socket.create_server(("127.0.0.1", 0))
    with server, await resolver.connect(POD, server.getsockname()[1]) as connection:
        assert connection.getpeername() == server.getsockname()


async def test_service_is_tried_repeatedly_while_the_old_address_of_a_pod_is_silent(monkeypatch) -> None:
    connect, attempts, is_cancelled = module._connect, [], asyncio.Event()

    async def connect_at_third_attempt(address, port):
        attempts.append(address)
        if len(attempts) == 3:
            return await connect(address, port)
        try:
            await asyncio.Event().wait()
        finally:
            if address == "127.0.0.2":
                is_cancelled.set()

    monkeypatch.setattr(module, "_connect", connect_at_third_attempt)
    resolver = Resolver(EventLog(), look_up_in({POD: "127.0.0.2", SERVICE: "127.0.0.1"}))
    await resolver.addresses(POD)
    server = socket.create_server(("127.0.0.1", 0))
    with server, await resolver.connect(POD, server.getsockname()[1]):
        assert attempts == ["127.0.0.2", "127.0.0.1", "127.0.0.1"]
    await is_cancelled.wait()


async def test_pod_that_accepts_is_preferred_to_its_service(monkeypatch) -> None:
    monkeypatch.setattr(module, "POD_WAIT_S", 600)
    resolver = Resolver(EventLog(), look_up_in({POD: "127.0.0.1", SERVICE: "127.0.0.2"}))
    server = socket.create_server(("127.0.0.1", 0))
    port = server.getsockname()[1]
    with server, socket.create_server(("127.0.0.2", port)), await resolver.connect(POD, port) as connection:
        assert connection.getpeername() == server.getsockname()


async def test_missing_service_of_a_pod_is_not_reported() -> None:
    log = EventLog()
    resolver = Resolver(log, look_up_in({POD: "127.0.0.1"}))
    with socket.socket() as not_listening, pytest.raises(ConnectionRefusedError):
        not_listening.bind(("127.0.0.1", 0))
        await resolver.connect(POD, not_listening.getsockname()[1])
    assert resolver.problems() == [] and "name_not_resolved" not in log.events


@pytest.mark.parametrize("host", ["db1", "azimuth-0.azimuth.shop.svc", "db-shard-1-0.other-nodes.shop.svc"])
def test_only_pods_of_the_chart_have_a_service(host) -> None:
    assert module.pod_service(host) is None


def test_name_that_cannot_be_encoded_is_an_ordinary_lookup_error() -> None:
    with pytest.raises(socket.gaierror):
        look_up("a..b")
