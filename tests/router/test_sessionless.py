"""C serves a router's clients, and their streams at the primaries, without a session."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.front.commands.client_counts import OWN_FIELD
from azimuth.cluster.front.forwarding.opening import Conditions, Opening
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.protocol import NoReply
from azimuth.cluster.node import Node
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, with_shards
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import SECOND, RouterClient, fail_primary, propose_passwords, set_passwords
from tests.support.node_world import text_code
from tests.support.unbound import leave_connections_unbound

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

LOGIN = ("AUTH", "app", "secret")
NAMES = ("CLIENT", "SETINFO", "LIB-NAME", "lib"), ("CLIENT", "SETINFO", "LIB-VER", "1.0")
SETNAME = "CLIENT", "SETNAME", "worker"
HANDSHAKES = {
    "redis-py": (LOGIN, SETNAME, *NAMES, ("SELECT", 2)),
    "redis-py with RESP3": (("HELLO", 3, *LOGIN), SETNAME, *NAMES, ("SELECT", 2)),
    "ioredis": (("auth", "app", "secret"), ("select", 2), ("client", "setname", "worker"), *NAMES),
    "go-redis": (
        ("hello", 3, "auth", "app", "secret"),
        ("select", 2),
        ("client", "setname", "worker"),
        *NAMES,
    ),
}
both_modes = pytest.mark.parametrize("is_plain", [True, False], ids=["plain", "shards"])


class Routed:
    """A cluster with users and a router. `keys` has a key of each shard."""

    def __init__(self, *, is_plain: bool = True, handshake=(LOGIN, *NAMES)) -> None:
        self.world = world = PlainWorld(seed=2) if is_plain else with_shards(2)
        self.keys = ["a", "b"] if is_plain else [key_of(world, FIRST), key_of(world, SECOND_SHARD)]
        self.key, self.handshake = self.keys[0], handshake
        set_passwords(world, app="secret", reader="other")
        self.front = MultiplexingRouter(world)
        self.router = self.front.router
        self.teach()

    def teach(self) -> None:
        """Let Python see the handshake and a command for each shard, until C has learnt them. Each client
        stays until it has its ticket, so that the router's shared connection for login checks is open too."""
        for _ in range(4):
            client = self.front.client()
            client.pipeline(*self.handshake, ("MGET", *self.keys))
            self.world.run(SECOND // 5)
            self.leave(client)

    def client(self) -> RouterClient:
        """Return a client that has run the handshake without a session."""
        client = self.front.client()
        assert not any(map(text_code, client.pipeline(*self.handshake)))
        client.replies.clear()
        assert client.connection.session is None
        return client

    def leave(self, client: RouterClient) -> None:
        client.connection.end_of_input()
        self.world.run_until(lambda: client.closed)
        self.world.run(1_000)

    def direct(self) -> RouterClient:
        """Return a client that is logged in at the first shard's primary."""
        client = RouterClient(self.world, self.world.primary())
        assert client.call(*LOGIN) == b"OK"
        return client

    def opening(self, key=b"k" * 16, login=LOGIN, token=b"router-other", **changes) -> list:
        """Return a pipelined AZIMUTH.OPEN for the first shard's primary, with `changes` of its conditions."""
        node = self.world.primary().node
        report = node.clients.report_to_router(b"")
        conditions = Conditions(report.term, report.opening_epoch, 2, 0)._replace(**changes)
        introduction = [b"", token, b"+%d" % ROUTER_CLIENT_IDS[0], b"10.0.0.1:5", b"", b"", b""]
        words = [word.encode() for word in login]
        return Opening(node.clients.server_state.identity.words, introduction, key, words, conditions).args


@pytest.fixture
def sessions(monkeypatch):
    """Return the list to which each new session of any router or node is added."""
    created, create = [], Session.__init__

    def record(session, *args):
        created.append(session)
        create(session, *args)

    monkeypatch.setattr(Session, "__init__", record)
    return created


def lines_of(client) -> dict[int, dict[str, str]]:
    lines = [
        dict(field.split("=") for field in line.split())
        for line in client.call("CLIENT", "LIST").decode().splitlines()
    ]
    return {int(line["id"]): line for line in lines}


def named(client, name: str) -> list[dict[str, str]]:
    return [line for line in lines_of(client).values() if line["name"] == name]


@both_modes
def test_repeated_connection_creates_no_session_at_the_router_or_a_primary(is_plain, sessions):
    routed = Routed(is_plain=is_plain)
    first, second = routed.keys
    before, at_node = routed.router.status(), routed.world.primary().node.clients.info
    open_at_node = at_node.connections_open()
    sessions.clear()
    for number in range(1, 11):
        client = routed.client()
        commands = ("INCR", first), ("INCR", second), ("GET", first), ("MGET", first, second)
        assert client.pipeline(*commands) == [number, number, b"%d" % number, [b"%d" % number] * 2]
        assert routed.router.status().client_connections == at_node.connections_open() - open_at_node == 1
        routed.leave(client)
    after = routed.router.status()
    assert not sessions and (after.client_connections, at_node.connections_open()) == (0, open_at_node)
    assert (after.connections_accepted - before.connections_accepted, after.commands - before.commands) == (
        10,
        70,
    )


@pytest.mark.parametrize("library", HANDSHAKES)
def test_stream_has_the_database_protocol_and_names_of_a_librarys_handshake(library, sessions):
    routed = Routed(handshake=HANDSHAKES[library])
    observer = routed.direct()
    lines_of(observer)
    sessions.clear()
    client, has_resp3 = routed.client(), HANDSHAKES[library][0][0].lower() == "hello"
    assert client.pipeline(("SET", "k", "v"), ("GET", "none")) == [b"OK", None]
    assert client.raw.endswith(b"_\r\n" if has_resp3 else b"$-1\r\n")
    routed.world.run(3 * SECOND)
    for member in routed.world.members.values():
        member.node.clients.sweep()
    (line,) = named(observer, "worker")
    assert not sessions and not routed.router.tickets.are_pending
    assert [line[field] for field in ("user", "db", "resp", "lib-name")] == [
        "app",
        "2",
        "23"[has_resp3],
        "lib",
    ]
    assert int(line["id"]) == client.call("CLIENT", "ID")
    assert observer.pipeline(("GET", "k"), ("SELECT", 2), ("GET", "k")) == [None, b"OK", b"v"]


def test_select_is_repeated_only_for_the_user_that_may_run_it():
    routed = Routed(handshake=(LOGIN, ("SELECT", 2)))
    for _ in range(3):
        replies = routed.front.client().pipeline(("AUTH", "reader", "other"), ("SELECT", 2), ("INCR", "n"))
        assert [text_code(reply) for reply in replies[1:]] == ["NOPERM", "NOPERM"]


def test_login_after_the_first_command_changes_the_user_at_the_primary():
    routed = Routed(handshake=(LOGIN, ("AUTH", "reader", "other"), LOGIN))
    client = routed.client()
    assert client.call("INCR", "n") == 1
    assert text_code(client.pipeline(("AUTH", "reader", "other"), ("INCR", "n"))[1]) == "NOPERM"


@both_modes
def test_session_takes_over_the_streams_of_its_client(is_plain):
    routed = Routed(is_plain=is_plain)
    client, info = routed.client(), routed.world.primary().node.clients.info
    received = info.connections_received()
    commands = [("INCR", key) for key in routed.keys]
    replies = client.pipeline(*commands, SETNAME, *commands)
    assert replies == [1, 1, b"OK", 2, 2] and client.connection.session is not None
    assert client.pipeline(*commands) == [3, 3] and info.connections_received() == received + 1


def test_blocking_first_command_gets_its_element():
    routed = Routed()
    client = routed.client()
    client.send("BLPOP", "list", 0)
    routed.world.run(SECOND // 10)
    routed.client().call("RPUSH", "list", "element")
    routed.world.run_until(lambda: client.replies == [[b"list", b"element"]])


@both_modes
@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("is_committed", [False, True], ids=["unsent", "committed"])
def test_first_write_in_flight_during_a_failover_runs_once(is_plain, fault, is_committed):
    routed = Routed(is_plain=is_plain)
    client, world = routed.client(), routed.world
    for lane in routed.front.dialed:  # not even the reply to AZIMUTH.OPEN arrives
        setattr(lane, "_on_data" if is_committed else "_arrive", lambda data: None)
    client.send("INCR", routed.key)
    world.run(SECOND // 10)
    assert routed.direct().call("GET", routed.key) == (b"1" if is_committed else None)
    assert client.connection.session is None and not client.replies
    fail_primary(world, fault)
    assert client.replies == [1] and client.call("INCR", routed.key) == 2
    assert routed.router.status().settlements_complete == 1


@both_modes
@pytest.mark.parametrize("fault", ["crash", "pause", "isolate"])
def test_idle_client_needs_no_session_for_a_failover(is_plain, fault):
    routed = Routed(is_plain=is_plain)
    client = routed.client()
    assert client.call("INCR", routed.key) == 1
    fail_primary(routed.world, fault)
    routed.teach()
    assert client.call("INCR", routed.key) == 2 and client.connection.session is None


def test_opening_that_arrives_after_its_settlement_is_refused():
    routed = Routed()
    settler, term = routed.direct(), routed.world.primary().node.raft.term
    late = routed.opening(token=b"router-late")
    assert settler.call("AZIMUTH.SETTLE", b"k" * 16, term, 0, 2) == [NoReply.ABSENT]
    client = RouterClient(routed.world, routed.world.primary())
    client.send_all(tuple(late), ("AZIMUTH.NEXT", 2), ("INCR", "n"))
    routed.world.run_until(lambda: client.closed)
    assert settler.call("GET", "n") is None


def test_settlement_closes_a_stream_that_has_no_session(sessions):
    routed = Routed()
    settler, term = routed.direct(), routed.world.primary().node.raft.term
    client = RouterClient(routed.world, routed.world.primary())
    assert client.call(*routed.opening()).startswith(b"bound") and client.connection.session is None
    assert settler.call("AZIMUTH.SETTLE", b"k" * 16, term, 0, 2) == [NoReply.ABSENT] and client.closed


def test_node_runs_no_command_behind_a_refused_pipelined_opening():
    routed = Routed()
    set_passwords(routed.world, app="secret", reader="other", default="")  # so commands need no login
    routed.teach()
    refused = [
        routed.opening(login=("AUTH", "app", "secreT")),
        routed.opening(login=("AUTH", "reader", "other"), database=1),
        routed.opening(login=("AZIMUTH.RESUME", "ticket", "app", "secret")),
        routed.opening(login=("AZIMUTH.LOGIN", "0" * 32, "app", "secret")),
        routed.opening(key=b""),
        routed.opening(key=b"short"),
        routed.opening(token=b"guessed"),
        routed.opening(term=99),
        routed.opening(epoch=99),
        routed.opening(database=99),
        routed.opening(protocol=4),
    ]
    for opening in refused:
        client = RouterClient(routed.world, routed.world.primary())
        client.send_all(tuple(opening), ("INCR", "n"), ("GET", "n"))
        routed.world.run_until(lambda client=client: client.closed)
        assert len(client.replies) == 1 and text_code(client.replies[0])
    assert routed.direct().call("GET", "n") is None


@both_modes
def test_commands_behind_a_refused_opening_run_once_on_another_connection(is_plain):
    routed = Routed(is_plain=is_plain)
    client, node = routed.client(), routed.world.primary().node
    node.clients._settlement._refuse_earlier_openings(b"k" * 16)
    assert client.pipeline(("INCR", routed.key), ("GET", routed.key)) == [1, b"1"]
    assert client.connection.session is not None and client.call("INCR", routed.key) == 2


def test_stream_that_claims_the_id_of_another_routers_client_cannot_hide():
    routed = Routed()
    first, second = (RouterClient(routed.world, routed.world.primary()) for _ in range(2))
    first.call(*routed.opening(key=b"1" * 16, token=b"router-first"))
    second.call(*routed.opening(key=b"2" * 16, token=b"router-second"))
    assert ROUTER_CLIENT_IDS[0] in lines_of(routed.direct())
    assert (first.closed, second.closed) == (False, True)


@both_modes
def test_remembered_login_ends_with_its_password_but_its_client_stays(is_plain):
    routed = Routed(is_plain=is_plain)
    client = routed.client()
    routed.world.run_until(lambda: not routed.router.tickets.are_pending)
    assert client.connection.session is None
    set_passwords(routed.world, app="new")
    assert text_code(routed.front.client().call(*LOGIN)) == "WRONGPASS"
    assert client.pipeline(*(("INCR", key) for key in routed.keys)) == [1, 1]


def commit_new_password(world):
    node = world.primary().node
    version = node.users.access.version
    propose_passwords(world, app="new", default="")
    world.run_until(lambda: node.users.access.version > version)


def test_primary_refuses_a_login_that_the_router_repeats_before_it_learns_of_a_change(monkeypatch):
    routed = Routed()
    monkeypatch.setattr(routed.router.poller, "poll", lambda is_urgent: None)
    commit_new_password(routed.world)
    client = routed.client()
    assert text_code(client.call("INCR", "n")) == "REFUSED"
    assert RouterClient(routed.world, routed.world.primary()).call("GET", "n") is None


@both_modes
@pytest.mark.parametrize("login", [LOGIN, ("HELLO", 3, *LOGIN)], ids=["auth", "hello"])
@pytest.mark.parametrize("fails_over", [False, True], ids=["same_primary", "next_primary"])
def test_old_password_is_refused_once_its_change_is_acknowledged(is_plain, login, fails_over, monkeypatch):
    routed = Routed(is_plain=is_plain, handshake=(login,))
    world, old = routed.world, routed.world.primary()
    routed.client()
    monkeypatch.setattr(routed.router.poller, "poll", lambda is_urgent: None)  # so only the lease can help
    if fails_over:
        old.node.transfer(next(node for node in old.node.raft.membership.members if node != old.id))
        world.primary(but=old.id)
    commit_new_password(world)
    world.run_until(lambda: not world.primary().node.router_leases.is_waiting)
    assert text_code(routed.front.client().call(*login)) == "WRONGPASS"


def test_primary_that_is_cut_off_grants_no_login_lease():
    routed = Routed()
    old = routed.world.primary()
    assert old.node.clients.report_to_router(b"").login_lease_us
    routed.world.isolate(old.id)
    routed.world.run_until(lambda: not old.node.raft.lease_valid(routed.world.now))
    report = old.node.clients.report_to_router(b"")
    assert (report.is_primary, report.login_lease_us) == (True, 0)


def test_ticket_is_dropped_with_its_client():
    routed = Routed()
    client = routed.client()
    routed.world.run(SECOND // 2)
    assert routed.router.tickets.polling_command()
    routed.leave(client)
    routed.world.run(SECOND // 2)
    assert not routed.router.tickets.polling_command()


@both_modes
def test_clients_are_listed_counted_and_killed(is_plain):
    routed = Routed(is_plain=is_plain, handshake=(LOGIN, SETNAME))
    admin, idle, used, other = routed.front.client(), routed.client(), routed.client(), routed.client()
    admin.call(*LOGIN)
    for client in (used, other):
        client.call("MGET", *routed.keys)
    _, used_id, other_id = (line["id"] for line in named(admin, "worker"))
    facts, at_node = routed.router.facts(), routed.world.primary().node.clients.info.now()
    assert (facts["connected_clients"], at_node[facts[OWN_FIELD]].connected_clients) == (4, 3)
    assert admin.call("CLIENT", "KILL", "ID", used_id) == 1
    assert routed.direct().call("CLIENT", "KILL", "ID", other_id) == 1
    routed.world.run(SECOND // 10)
    assert (idle.closed, used.closed, other.closed) == (False, True, True)


def test_killing_a_user_at_a_node_reaches_a_client_without_a_stream(monkeypatch):
    monkeypatch.setattr(Node, "wall_ms", lambda node: node.host.now_us() // 1000)
    routed = Routed()
    client = routed.client()
    routed.world.run(2 * SECOND)
    routed.direct().call("CLIENT", "KILL", "USER", "app")
    routed.world.run_until(lambda: client.closed)


def test_idle_timeout_and_stop_reach_a_client_without_a_session():
    routed = Routed()
    client = routed.client()
    routed.router.dismiss_all()
    routed.world.run_until(lambda: client.closed)
    routed = Routed()
    client = routed.client()
    routed.world.primary().node.clients.take_parameters({"timeout": "1"})
    routed.world.run_until(lambda: client.closed)


def test_connection_limit_counts_the_clients_without_a_session():
    routed = Routed()
    routed.router.connection_limit._sessions_max = lambda: 4  # half of them for one address
    routed.router.sessionless.forget_decisions()
    routed.teach()
    clients = [routed.client(), routed.client()]
    with pytest.raises(Exception, match="max number of clients"):
        routed.front.client()
    assert not any(client.closed for client in clients)


def test_router_sends_no_pipelined_opening_to_a_node_that_cannot_bind(monkeypatch):
    leave_connections_unbound(monkeypatch)
    routed = Routed()
    client = routed.front.client()
    assert client.pipeline(LOGIN, ("INCR", "n")) == [b"OK", 1] and client.connection.session is not None


@both_modes
def test_router_repeats_its_very_first_login(is_plain):
    world = PlainWorld(seed=2) if is_plain else with_shards(2)
    set_passwords(world, app="secret")
    front = MultiplexingRouter(world, seeds=tuple(node.client_address for node in world.topology.nodes))
    assert front.client().call(*LOGIN) == b"OK"
    front.client()  # from which C learns the host
    client = front.client()
    assert (client.call(*LOGIN), client.connection.session) == (b"OK", None)
