"""A router passes on each client's login, and has none of its own."""

import hashlib
from functools import partial
from types import SimpleNamespace

import pytest

from azimuth.cluster.access.router.logins import Candidate, LoginChecker
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.protocol.resp import OK
from azimuth.cluster.sim.model.scripts import SCRIPTS
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, with_shards
from tests.router.router_world import SECOND, RouterClient, WorldRouter, set_passwords
from tests.support.node_world import text_code

pytestmark = pytest.mark.nightly


@pytest.fixture(params=["plain", "sharded"])
def world(request):
    world = PlainWorld(seed=2) if request.param == "plain" else with_shards(2)
    set_passwords(world, app="secret", reader="other")
    return world


def codes(replies):
    return [text_code(reply) or reply for reply in replies]


def test_each_client_has_the_permissions_of_its_own_login(world):
    router = WorldRouter(world)
    app, reader = router.client(), router.client()
    assert codes(app.pipeline(("GET", "a"), ("AUTH", "app", "wrong"), ("GET", "a"))) == [
        "NOAUTH", "WRONGPASS", "NOAUTH",
    ]  # fmt: skip
    assert app.pipeline(("AUTH", "app", "secret"), ("SET", "a", 1), ("SET", "b", 2)) == [b"OK"] * 3
    assert codes(reader.pipeline(("GET", "a"), ("AUTH", "app", "wrong"))) == ["NOAUTH", "WRONGPASS"]
    replies = reader.pipeline(("HELLO", 3, "AUTH", "reader", "other"), ("GET", "b"), ("SET", "a", 2))
    assert (replies[0][b"mode"], codes(replies[1:])) == (b"standalone", [b"2", "NOPERM"])
    assert codes(app.pipeline(("AUTH", "reader", "other"), ("SET", "a", 2))) == [b"OK", "NOPERM"]


def test_router_does_not_learn_from_an_empty_node_that_no_login_is_needed():
    world = PlainWorld(seed=2)
    for node in world.members:
        world.isolate(node)
    router = WorldRouter(world, waits=False).router
    world.run_until(lambda: router.poller.latest is not None)
    assert not router.has_contact
    world.cut.clear()
    world.run_until(lambda: router.has_contact)


def test_password_that_was_accepted_before_is_checked_again(world):
    router = WorldRouter(world)
    assert router.client().call("AUTH", "app", "secret") == b"OK"
    set_passwords(world, app="new")
    client = router.client()
    assert codes(client.pipeline(("AUTH", "app", "secret"), ("AUTH", "app", "new"))) == ["WRONGPASS", b"OK"]


@pytest.mark.parametrize("password", ["other", "wrong", "former"])
@pytest.mark.parametrize("command", [("AUTH",), ("HELLO", 2, "AUTH")], ids=["auth", "hello"])
def test_login_inside_a_transaction_is_answered_as_at_a_node(command, password):
    world = PlainWorld(seed=2)
    set_passwords(world, app="secret", reader="former")
    router = WorldRouter(world)
    assert router.client().call("AUTH", "reader", "former") == b"OK"
    set_passwords(world, app="secret", reader="other")
    for client in (RouterClient(world, world.primary()), router.client()):
        client.pipeline(("AUTH", "app", "secret"), ("DEL", "a"))
        *queued, (count, login), after = client.pipeline(
            ("MULTI",), ("INCR", "a"), (*command, "reader", password), ("EXEC",), ("INCR", "a")
        )
        assert (queued, count) == ([b"OK", b"QUEUED", b"QUEUED"], 1)
        if password == "other":
            assert not text_code(login) and text_code(after) == "NOPERM"
        else:
            assert (text_code(login), after) == ("WRONGPASS", 2)


def test_login_is_repeated_at_the_next_primary(world):
    client = WorldRouter(world).client()
    client.pipeline(("AUTH", "app", "secret"), ("SET", "b", 1))
    world.crash(world.primary().id)
    world.run(SECOND // 10)
    assert client.call("INCR", "b") == 2


def test_user_who_may_not_load_scripts_does_not_prevent_loading_for_others(monkeypatch):
    world, script = with_shards(2), b"return redis.call('INCR', KEYS[1]) -- logins"
    monkeypatch.setitem(SCRIPTS, script, lambda call, keys, args: call([b"INCR", keys[0]]))
    set_passwords(world, app="secret", caller="other")
    router, call = WorldRouter(world), ("EVALSHA", hashlib.sha1(script).hexdigest(), 1)
    app, first, second = router.client(), key_of(world, FIRST), key_of(world, SECOND_SHARD)
    assert app.pipeline(("AUTH", "app", "secret"), ("EVAL", script, 1, first)) == [b"OK", 1]
    assert codes(router.client().pipeline(("AUTH", "caller", "other"), (*call, second))) == [
        b"OK",
        "NOSCRIPT",
    ]
    assert app.call(*call, second) == 1


def restart(world, member):
    world.crash(member.id)
    world.start(member.id)
    world.run(SECOND)


def followers_of(world):
    return [one for one in world.members.values() if one.id.startswith(FIRST) and one is not world.primary()]


def test_client_whose_login_has_become_invalid_is_disconnected_when_the_router_loses_a_shard(world):
    router = WorldRouter(world)
    client = router.client()
    assert client.pipeline(("AUTH", "app", "secret"), ("SET", "b", 1)) == [b"OK"] * 2
    router.router.tickets._entries.clear()  # a ticket would keep the login valid
    set_passwords(world, app="new")
    for follower in followers_of(world):
        restart(world, follower)
    assert client.call("INCR", "b") == 2, "it is served as long as the primary is known"
    world.crash(world.primary().id)
    world.run_until(lambda: client.closed, 3 * SECOND)
    assert not router.router.status().problem, "only a client can give it a login"
    assert router.client().pipeline(("AUTH", "app", "new"), ("INCR", "b")) == [b"OK", 3]


def test_router_polls_with_an_older_login_if_the_newest_has_become_invalid(world):
    router = WorldRouter(world)
    app = router.client()
    assert [app.call("AUTH", "app", "secret"), router.client().call("AUTH", "reader", "other")] == [b"OK"] * 2
    set_passwords(world, app="secret", reader="new")
    for follower in followers_of(world):
        restart(world, follower)
    world.crash(world.primary().id)
    assert app.call("INCR", "b") == 1


def test_node_that_lacks_a_new_password_does_not_make_that_login_invalid(world):
    behind, other = followers_of(world)
    world.isolate(behind.id)
    set_passwords(world, app="new")
    seed = world.topology.node(behind.id).client_address
    others = (node.client_address for node in world.topology.nodes if node.id != behind.id)
    router = WorldRouter(world, seeds=(seed, *others))
    client = router.client()
    assert client.pipeline(("AUTH", "app", "new"), ("INCR", "b")) == [b"OK", 1]
    world.run(SECOND)
    world.heal()
    restart(world, other)
    world.crash(world.primary().id)
    assert client.call("INCR", "b") == 2


@pytest.mark.parametrize("is_new_router", [False, True])
@pytest.mark.parametrize("role", ["follower", "primary"])
def test_node_that_is_cut_off_gives_no_verdict_on_a_password(world, role, is_new_router):
    behind = world.primary() if role == "primary" else followers_of(world)[0]
    seeds = tuple(node.client_address for node in world.topology.nodes)
    router = WorldRouter(world, seeds=seeds, primary_wait_us=2 * SECOND)
    assert is_new_router or router.client().call("AUTH", "reader", "other") == b"OK"
    world.isolate(behind.id)
    world.run(2 * SECOND)
    set_passwords(world, app="new", reader="other")
    others = [node for node in world.members if node != behind.id]

    def log_in():
        return codes(router.client().call("AUTH", "app", password) for password in ("secret", "new"))

    for node in others:
        world.pause(node)
    assert log_in() == ["LOADING", "LOADING"]
    for node in others:
        world.resume(node)
    world.run(3 * SECOND)
    assert log_in() == ["WRONGPASS", b"OK"]


def test_primary_without_a_lease_or_a_majority_gives_no_verdict_on_a_password(world):
    router, primary = WorldRouter(world), world.primary()
    assert router.client().call("AUTH", "reader", "other") == b"OK"
    world.run(SECOND)
    primary.node.raft._leadership.lease.void = True
    world.isolate(primary.id)
    right, wrong = router.client(), router.client()
    right.send("AUTH", "app", "secret")
    wrong.send("AUTH", "app", "wrong")
    world.run(SECOND // 20)
    assert primary.node.is_primary and not (right.replies or wrong.replies)
    world.run_until(lambda: right.replies and wrong.replies)
    assert codes(right.replies + wrong.replies) == [b"OK", "WRONGPASS"]


def test_other_shard_accepts_logins_but_refuses_none_while_the_first_is_down():
    world = with_shards(2)
    set_passwords(world, app="secret")
    seeds = tuple(node.client_address for node in world.topology.nodes)
    router = WorldRouter(world, seeds=seeds, primary_wait_us=2 * SECOND)
    for node in world.topology.shard(FIRST).nodes:
        world.crash(node.id)
    unknown = router.client()
    unknown.send("AUTH", "app", "perhaps new")
    assert (router.client().call("AUTH", "app", "secret"), unknown.replies) == (b"OK", [])
    world.run_until(lambda: unknown.replies)
    assert codes(unknown.replies) == ["LOADING"]


@pytest.mark.parametrize("has_seen_change", [False, True])
def test_shard_that_is_cut_off_gives_no_final_verdict_on_a_password(has_seen_change):
    world = with_shards(2)
    set_passwords(world, app="secret", reader="other")
    seeds = tuple(node.client_address for node in world.topology.nodes)
    router = WorldRouter(world, seeds=seeds, primary_wait_us=2 * SECOND)
    assert not has_seen_change or router.client().call("AUTH", "reader", "other") == b"OK"
    first, second = ([node.id for node in shard.nodes] for shard in world.topology.shards)
    world.cut |= {frozenset((one, other)) for one in first for other in second}
    set_passwords(world, app="new", reader="other")
    world.run(SECOND)
    for node in first:
        world.pause(node)
    world.run(3 * SECOND)
    client = router.client()
    assert codes([client.call("AUTH", "app", "secret")]) == ["LOADING" if has_seen_change else b"OK"]
    for node in first:
        world.resume(node)
    world.run(SECOND)
    assert router.client().call("AUTH", "app", "new") == b"OK"  # with which the router polls the first shard
    world.run_until(lambda: has_seen_change or client.closed, 5 * SECOND)


def test_router_finds_the_cluster_through_a_seed_that_is_cut_off(world):
    seed = followers_of(world)[0].id
    world.isolate(seed)
    router = WorldRouter(world, seeds=(world.topology.node(seed).client_address,))
    assert router.client().pipeline(("AUTH", "app", "secret"), ("INCR", "b")) == [b"OK", 1]


def test_node_that_knows_no_users_does_not_keep_the_router_from_asking_for_logins():
    world = PlainWorld(seed=2)
    world.primary()
    behind = followers_of(world)[0].id
    world.run(SECOND)
    world.isolate(behind)
    set_passwords(world, app="secret")
    router = WorldRouter(world, seeds=(world.topology.node(behind).client_address,), needs_users=True)
    replies = router.client().pipeline(("GET", "b"), ("AUTH", "app", "secret"), ("INCR", "b"))
    assert codes(replies) == ["NOAUTH", b"OK", 1]


@pytest.mark.parametrize("login", [("app", "secret"), ("shared",)], ids=["user", "default"])
def test_clients_that_were_admitted_on_the_word_of_a_node_that_is_behind_stay_connected(login):
    world = PlainWorld(seed=2)
    world.primary()
    behind = followers_of(world)[0].id
    world.run(SECOND)
    world.isolate(behind)
    set_passwords(world, app="secret", default="shared")
    others = [node for node in world.members if node != behind]
    for node in others:
        world.pause(node)
    router = WorldRouter(world, seeds=(world.topology.node(behind).client_address,))
    assert router.router.poller.login_requirement.is_required is False
    app, anonymous = router.client(), router.client()
    app.send_all(("AUTH", *login), ("INCR", "b"))
    anonymous.send("GET", "b")
    for node in others:
        world.resume(node)
    world.run_until(lambda: len(app.replies) == 2 and anonymous.replies)
    assert (app.replies, codes(anonymous.replies)) == ([b"OK", 1], ["NOAUTH"])
    assert anonymous.pipeline(("AUTH", *login), ("GET", "b")) == [b"OK", b"1"]


def test_open_connections_outlast_a_change_of_the_password_of_default_as_in_valkey(world):
    set_passwords(world, default=None)
    router = WorldRouter(world)
    earlier = router.client()
    assert earlier.call("INCR", "b") == 1
    set_passwords(world, default="secret")
    later = router.client()
    assert codes([earlier.call("INCR", "b"), later.call("INCR", "b")]) == [2, "NOAUTH"]
    set_passwords(world, default=None)
    assert [earlier.call("INCR", "b"), later.call("INCR", "b")] == [3, 4]


def test_first_user_disconnects_the_clients_of_a_router_like_those_of_a_node():
    world = PlainWorld(seed=2)
    clients = [RouterClient(world, world.primary()), WorldRouter(world).client()]
    assert [client.call("INCR", "b") for client in clients] == [1, 2]
    set_passwords(world, app="secret")
    assert [client.closed for client in clients] == [True, True]


def test_router_takes_the_size_limits_of_the_cluster(world):
    router = WorldRouter(world, command_bytes_max=100_000, client_memory_bytes_max=1 << 20)
    value = "x" * 200_000
    replies = router.client().pipeline(("AUTH", "app", "secret"), ("MULTI",), ("SET", "b", value), ("EXEC",))
    assert replies == [b"OK", b"OK", b"QUEUED", [b"OK"]]
    assert router.router.memory_budget.bytes_max == world.primary().node.settings.client_memory_bytes_max


class DistantNodes:
    """A `RouterHost` whose nodes accept any login, but answer a new connection only after `handshake_us`."""

    def __init__(self, handshake_us: int, wait_us: int) -> None:
        self.now, self.connections = 0, 0
        self._handshake_us, self._due = handshake_us, []
        nodes = [Candidate(("node", port), NodeIdentity("c"), knows_all_users=True) for port in (1, 2, 3)]
        self._checker = LoginChecker(self, wait_us, lambda: nodes)

    def now_us(self) -> int:
        return self.now

    def call_soon(self, callback) -> None:
        self._due.append((self.now, callback))

    def connect(self, address, on_data, on_closed):
        self.connections += 1
        ready_us = self.now + self._handshake_us

        def write(data: bytes) -> None:
            self._due.append((ready_us, partial(on_data, OK * data.count(b"*"))))

        return SimpleNamespace(write=write, close=lambda: None)

    def log_in(self) -> bytes:
        replies = []
        self._checker.check([b"app", b"secret"], replies.append)
        while not replies:
            self.now += SECOND // 100
            due, self._due = self._due, []
            for at_us, callback in due:
                callback() if at_us <= self.now else self._due.append((at_us, callback))
            self._checker.on_tick(self.now)
        return replies[0]


@pytest.mark.parametrize("handshake_us", [SECOND * 6 // 10, 3 * SECOND])
def test_logins_are_checked_on_one_connection_although_its_handshake_is_slow(handshake_us):
    nodes = DistantNodes(handshake_us, wait_us=30 * SECOND)
    assert [nodes.log_in(), nodes.log_in()] == [OK, OK]
    connections = nodes.connections
    assert (nodes.log_in(), nodes.connections) == (OK, connections)


def test_login_fails_after_the_wait_if_no_node_answers():
    nodes = DistantNodes(handshake_us=100 * SECOND, wait_us=4 * SECOND)
    for count in (1, 2):
        assert (nodes.log_in()[:8], nodes.now) == (b"-LOADING", count * 4 * SECOND)
