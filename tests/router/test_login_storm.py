"""A burst of new clients reaches Python a few at a time, behind the connected clients."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.admission import SessionlessFilter
from azimuth.cluster.front.session import client_list
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from azimuth.cluster.front.session.pipeline import Stall
from tests.node.plain_world import PlainWorld
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import SECOND, RouterClient, set_passwords

pytestmark = [pytest.mark.ci, pytest.mark.skipif(native.core is None, reason="the native path is not built")]

CLIENTS = 200
SESSION_US = 1_000


class Storm:
    """A router with a connected client. Each new session takes time, as on a real machine."""

    def __init__(self, monkeypatch) -> None:
        self.world = world = PlainWorld(seed=2)
        set_passwords(world, app="secret", reader="other")
        self.front = MultiplexingRouter(world)
        self.router = router = self.front.router
        self.quiet = self.front.client()
        assert self.quiet.pipeline(("AUTH", "reader", "other"), ("GET", "k")) == [b"OK", None]
        world.run(SECOND)
        assert self.front.client().call("AUTH", "reader", "other") == b"OK"  # so that C admits the host
        add_session, self.opened_before = router._add_session, router.sessions_opened

        def add_slowly(*arguments):
            world.now += SESSION_US
            return add_session(*arguments)

        monkeypatch.setattr(router, "_add_session", add_slowly)

    def begin(self) -> list[RouterClient]:
        """Connect the clients, and put their input into their sockets before the router runs again."""
        clients = [self.front.client() for _ in range(CLIENTS)]
        for number, client in enumerate(clients):
            client.send_all(("AUTH", "app", "secret"), ("INCR", number))
        return clients

    @property
    def sessions(self) -> int:
        return self.router.sessions_opened - self.opened_before


def test_most_clients_of_a_burst_with_an_unknown_login_need_no_session(monkeypatch):
    storm = Storm(monkeypatch)
    clients = storm.begin()
    storm.world.run_until(lambda: all(len(one.replies) == 2 for one in clients))
    assert all(one.replies == [b"OK", 1] for one in clients) and storm.sessions < CLIENTS // 2


def test_connected_client_overtakes_a_burst_of_logins(monkeypatch):
    storm = Storm(monkeypatch)
    storm.begin()
    assert storm.quiet.call("CLIENT", "GETNAME") is None and storm.sessions < CLIENTS // 4


def test_client_that_leaves_after_a_long_wait_in_the_burst_has_no_effect(monkeypatch):
    storm = Storm(monkeypatch)
    monkeypatch.setattr("azimuth.cluster.native.new_clients.NEW_CLIENTS_MAX", 1)
    monkeypatch.setattr(storm.router.sessionless, "may_repeat_login", lambda session: False)
    monkeypatch.setattr(f"{__name__}.SESSION_US", 2 * WAIT_US_MAX // CLIENTS)
    *others, last = storm.begin()
    last.connection.end_of_input()
    storm.world.run_until(lambda: last.closed and all(len(one.replies) == 2 for one in others))
    assert storm.quiet.pipeline(("GET", CLIENTS - 2), ("GET", CLIENTS - 1)) == [b"1", None]


@pytest.mark.parametrize("at_router", [True, False], ids=["router", "primary"])
def test_other_clients_are_served_while_many_clients_are_listed(monkeypatch, at_router):
    storm = Storm(monkeypatch)
    clients = storm.begin()
    storm.world.run_until(lambda: all(len(one.replies) == 2 for one in clients))
    lister, other = (
        RouterClient(storm.world, storm.front if at_router else storm.world.primary()) for _ in "ab"
    )
    assert lister.call("AUTH", "app", "secret") == other.call("AUTH", "app", "secret") == b"OK"
    assert lister.call("GET", "k") is None
    described, describe = [], client_list.describe
    monkeypatch.setattr(client_list, "describe", lambda *words: described.append(1) or describe(*words))
    lister.send_all(("CLIENT", "LIST", "USER", "app"))
    storm.world.run_until(lambda: bool(described))
    assert other.call("CLIENT", "GETNAME") is None and len(described) < CLIENTS
    storm.world.run_until(lambda: len(lister.replies) == 3)
    ids = [int(line.split()[0][3:]) for line in lister.replies[2].splitlines()]
    assert ids == sorted(set(ids)) and len(ids) == CLIENTS + 2


@pytest.mark.parametrize("stays_primary", [True, False], ids=["lanes lost", "failover"])
def test_primary_ends_the_streams_of_many_clients_over_several_turns(monkeypatch, stays_primary):
    storm = Storm(monkeypatch)
    world, clients = storm.world, storm.begin()
    world.run_until(lambda: all(len(one.replies) == 2 for one in clients))
    node = world.primary().node
    opened, add_session = [], node.clients._add_session
    streams = set(node.clients.native_path.core.admission.find(SessionlessFilter.BOUND))

    def add_slowly(*arguments):
        world.now += SESSION_US
        opened.append(add_session(*arguments))
        return opened[-1]

    monkeypatch.setattr(node.clients, "_add_session", add_slowly)
    node.lose_lanes() if stays_primary else node.transfer(None)
    world.run_until(lambda: bool(opened))
    assert len(opened) < len(streams) // 4
    if stays_primary:
        node.clients.update_native_path()
        world.run_until(lambda: not node.clients.native_path.closed)
        assert all(one.pipeline.stall is Stall.CLOSING for one in opened[: len(streams)])
    else:
        world.run(SECOND)
    assert streams.isdisjoint(node.clients.native_path.core.admission.find(SessionlessFilter.BOUND))
    for number, client in enumerate(clients):
        client.send_all(("INCR", number))
    world.run_until(lambda: all(len(one.replies) == 3 for one in clients))
    assert {one.replies[2] for one in clients} == {2}
