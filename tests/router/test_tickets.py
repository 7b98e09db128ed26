"""A login behind a forwarder lasts as long as its connection, and its ticket is no second password
(docs/internals/logins.md)."""

import hashlib

import pytest

from azimuth.cluster.access.acl import BY_TOKEN, change
from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.access.router import tickets as router_tickets
from azimuth.cluster.access.tickets import keys as ticket_keys
from azimuth.cluster.access.tickets.protocol import LIFETIME_MS, RENEWABLE_MS, renewal_digest
from azimuth.cluster.access.tickets.revocations import SPARED_MAX
from azimuth.cluster.access.tickets.service import CONNECTIONS_MAX, Tickets, Validity
from azimuth.cluster.front.session.local_commands import LOGIN_US
from azimuth.cluster.node import Node
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, move, with_shards
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import SECOND, RouterClient, WorldRouter, unreplicated_world
from tests.support.node_world import FrontLane, text_code

pytestmark = pytest.mark.nightly

CLIENT_ID, SECRET = ROUTER_CLIENT_IDS[7], b"renewal-secret"
follower_and_router = pytest.mark.parametrize("kind", ["follower-python", "plain_router-python"])


@pytest.fixture(autouse=True)
def wall_clock(monkeypatch):
    """Give the nodes a wall clock. Returns a function that moves it ahead by some milliseconds."""
    ahead_ms = [1_800_000_000_000]
    monkeypatch.setattr(Node, "wall_ms", lambda node: node.host.now_us() // 1000 + sum(ahead_ms))
    return ahead_ms.append


def administer(world, action, wait_us=SECOND // 10, **fields):
    """Change the users as `azimuth user` does. `password` is given in clear text."""
    if "password" in fields:
        fields["passwords"] = [hashlib.sha256(fields.pop("password").encode()).hexdigest()]
    node = world.primary().node
    node.user_log.propose(change(node.users.access, action, fields))
    world.run(wait_us)


def create_users(world):
    for name in ("admin", "app"):
        administer(world, "user create", SECOND // 2, name=name, rules="~* &* +@all", password="old")
    return world


def change_password(world):
    administer(world, "user update", SECOND, name="app", password="new")


def logged_in(world, acceptor, user="app", password="old"):
    client = RouterClient(world, acceptor)
    assert client.call("AUTH", user, password) == b"OK"
    world.run(SECOND // 5)  # for the ticket of a router's first client, and for a follower's confirmation
    return client


def forwarding_with_users(kind, monkeypatch):
    forwarding = Forwarding(kind, monkeypatch)
    create_users(forwarding.world)
    return forwarding


def separate_shards(world):
    world.cut |= {frozenset((a, b)) for a in world.members for b in world.members if a[:4] != b[:4]}


def a_replica(world):
    return next(one for one in world.members.values() if not one.node.is_primary)


def restart(world, nodes):
    for node in nodes:
        world.crash(node)
    world.run(SECOND // 10)
    for node in nodes:
        world.start(node)
    world.run(2 * SECOND)


@pytest.fixture
def world():
    return create_users(unreplicated_world())


def at(world, shard=FIRST):
    return RouterClient(world, world.primary(shard))


def issue(world, password="old", user="app"):
    """Ask for a ticket as a router does."""
    return at(world).call("AZIMUTH.LOGIN", CLIENT_ID, renewal_digest(SECRET), user, password)


def resume(world, ticket, shard=FIRST, password="wrong", user="app"):
    """Present a ticket on a new connection. Returns that connection, or the error's code."""
    client = at(world, shard)
    return text_code(client.call("AZIMUTH.RESUME", ticket, user, password)) or client


def is_accepted(world, ticket, **options):
    """Return whether both shards accept a ticket. They must agree."""
    (accepted,) = {resume(world, ticket, shard, **options) != "WRONGPASS" for shard in (FIRST, SECOND_SHARD)}
    return accepted


# -- the login lasts -----------------------------------------------------------------------------------------


def test_changed_password_does_not_matter_at_the_first_use_of_a_shard(world, keys):
    client = logged_in(world, WorldRouter(world))
    assert client.call("SET", keys[0], 0) == b"OK"
    change_password(world)
    assert client.pipeline(("INCR", keys[0]), ("INCR", keys[1])) == [1, 1]


def test_changed_password_does_not_matter_at_a_shard_that_gets_the_slot_later(world, keys):
    client = logged_in(world, WorldRouter(world))
    assert client.call("INCR", keys[0]) == 1
    change_password(world)
    move(world, keys[0], FIRST, SECOND_SHARD)
    assert client.call("INCR", keys[0]) == 2


@every_forwarder
def test_write_is_settled_after_the_password_has_changed(kind, monkeypatch):
    forwarding = forwarding_with_users(kind, monkeypatch)
    world, key = forwarding.world, forwarding.key
    client = logged_in(world, forwarding.acceptor)
    assert client.call("INCR", key) == 1
    change_password(world)
    forwarding.delay_replies(10 * SECOND)
    client.send("INCR", key)
    world.run(SECOND // 10)
    world.crash(world.primary().id)
    world.run_until(lambda: len(client.replies) == 3 or client.closed)
    assert (client.replies[-1], client.call("GET", key)) == (2, b"2")


@every_forwarder
def test_subscription_begins_and_moves_after_the_password_has_changed(kind, monkeypatch):
    forwarding = forwarding_with_users(kind, monkeypatch)
    world = forwarding.world
    subscriber = logged_in(world, forwarding.acceptor)
    change_password(world)
    assert subscriber.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    forwarding.fail_over()
    logged_in(world, world.primary(), "admin").call("PUBLISH", "news", "hello")
    world.run(SECOND // 2)
    assert (subscriber.replies[-1], subscriber.closed) == ([b"message", b"news", b"hello"], False)


def test_login_outlasts_a_restart_of_every_node_although_the_router_knows_no_valid_password(
    world, keys, wall_clock
):
    router = WorldRouter(world)
    client = logged_in(world, router)
    change_password(world)
    router.paused_until_us = world.now + router_tickets.FRESH_US
    wall_clock(5 * LIFETIME_MS)
    restart(world, list(world.members))
    world.run(router.paused_until_us - world.now)
    assert client.pipeline(("INCR", keys[0]), ("INCR", keys[1])) == [1, 1]
    assert not router.router.logins


def test_router_that_polls_with_a_ticket_keeps_its_connections(world, monkeypatch):
    monkeypatch.setattr("azimuth.cluster.front.session.timeouts.LOGIN_S", 2)
    router = WorldRouter(world)
    logged_in(world, router)
    change_password(world)
    restart(world, list(world.members))
    found = dict(router.router.status().primaries_found)
    world.run(4 * SECOND)
    assert (router.router.status().primaries_found, router.router.has_all_primaries) == (found, True)


@follower_and_router
def test_login_of_an_idle_connection_lasts_for_hours(kind, monkeypatch, wall_clock):
    monkeypatch.setattr(router_tickets, "RENEWAL_US", SECOND // 10)
    monkeypatch.setattr(router_tickets, "SCAN_US", SECOND // 10)
    forwarding = forwarding_with_users(kind, monkeypatch)
    client = logged_in(forwarding.world, forwarding.acceptor)
    change_password(forwarding.world)
    for _ in range(18):
        wall_clock(10 * 60_000)
        forwarding.world.run(SECOND // 4)
    assert client.call("INCR", "a") == 1


def test_login_during_an_outage_of_the_first_shard_gets_its_ticket_later(world, keys):
    router = WorldRouter(world)
    logged_in(world, router, "admin")
    first = world.primary().id
    world.crash(first)
    world.run(SECOND // 10)
    client = logged_in(world, router)
    world.start(first)
    world.run(2 * SECOND)
    change_password(world)
    assert client.call("INCR", keys[1]) == 1


def test_primary_without_a_lease_issues_tickets_after_a_confirmation(monkeypatch):
    forwarding = forwarding_with_users("plain_router-python", monkeypatch)
    world, primary = forwarding.world, forwarding.world.primary()
    primary.node.raft._leadership.lease.void = True  # as after an aborted transfer of the leadership
    client = logged_in(world, forwarding.acceptor)
    change_password(world)
    assert client.call("INCR", "a") == 1
    world.isolate(primary.id)
    unconfirmed, login = RouterClient(world, primary), (CLIENT_ID, renewal_digest(SECRET), "app", "new")
    assert [unconfirmed.call("AZIMUTH.LOGIN", *login) for _ in range(2)] == [b"OK"] * 2


def test_login_outlasts_the_deletion_of_a_user_with_many_newer_connections(world, keys, monkeypatch):
    monkeypatch.setattr(router_tickets, "RENEWED_MAX", 2)
    administer(world, "user create", name="batch", rules="~* +@all", password="old")
    router = WorldRouter(world)
    client = logged_in(world, router)
    change_password(world)
    for _ in range(3):
        logged_in(world, router, "batch")
    router.paused_until_us = world.now + SECOND
    administer(world, "user delete", name="batch")
    restart(world, list(world.members))
    assert not client.closed and client.call("INCR", keys[1]) == 1


@follower_and_router
def test_client_without_a_login_stays_when_the_default_user_gets_a_password(kind, monkeypatch):
    forwarding = Forwarding(kind, monkeypatch)
    world = forwarding.world
    administer(world, "user create", SECOND, name="default", rules="~* +@all", passwords=[])
    client = RouterClient(world, forwarding.acceptor)
    world.run(3 * SECOND // 2)
    administer(world, "user update", SECOND, name="default", password="new")
    assert client.call("INCR", "a") == 1
    assert text_code(RouterClient(world, forwarding.acceptor).call("INCR", "a")) == "NOAUTH"


def test_follower_uses_the_ticket_that_has_arrived_while_its_handshake_was_delayed(monkeypatch):
    forwarding = forwarding_with_users("follower-python", monkeypatch)
    world, delayed, write = forwarding.world, [], FrontLane.write
    client = RouterClient(world, forwarding.follower)
    with monkeypatch.context() as patch:
        patch.setattr(FrontLane, "write", lambda lane, data: delayed.append((lane, data)))
        client.send_all(("AUTH", "app", "old"), ("INCR", "a"))
        world.run(SECOND // 10)
        administer(world, "user update", name="app", password="new")
    assert b"AUTH" in delayed[0][1]
    for lane, data in delayed:
        write(lane, data)
    world.run_until(lambda: len(client.replies) == 2)
    assert client.replies == [b"OK", 1]


@every_forwarder
def test_refused_subscription_disconnects_its_client(kind, monkeypatch):
    forwarding = forwarding_with_users(kind, monkeypatch)
    world = forwarding.world
    client = logged_in(world, forwarding.acceptor)
    monkeypatch.setattr(Tickets, "judge", lambda *_: (Validity.ENDED, None))
    client.send("SUBSCRIBE", "news")
    world.run_until(lambda: client.closed)
    assert all(map(text_code, client.replies[1:]))


def test_only_a_successful_login_replaces_the_ticket(world, keys):
    client = logged_in(world, WorldRouter(world))
    replies = client.pipeline(("HELLO", 4, "AUTH", "admin", "old"), ("AUTH", "admin", "wrong"))
    assert list(map(text_code, replies)) == ["NOPROTO", "WRONGPASS"]
    change_password(world)
    assert client.call("INCR", keys[1]) == 1


def test_rotation_keeps_the_tickets_of_two_keys_valid(world, wall_clock, monkeypatch):
    monkeypatch.setattr(ticket_keys, "ROTATION_MS", 10_000)
    monkeypatch.setattr(ticket_keys, "ROTATION_GAP_US", 0)
    ticket, accepted = issue(world), []
    for _ in range(2):
        wall_clock(10_000)
        world.run(SECOND)
        accepted.append(is_accepted(world, ticket))
    assert accepted == [True, False]
    assert is_accepted(world, issue(world))


# -- the ticket serves one client ----------------------------------------------------------------------------


def test_ticket_is_no_password(world):
    ticket = issue(world)
    for client in (at(world), WorldRouter(world).client()):
        replies = client.pipeline(("AUTH", "app", ticket), ("HELLO", 3, "AUTH", "app", ticket))
        assert list(map(text_code, replies)) == ["WRONGPASS"] * 2
    assert is_accepted(world, ticket)


def test_router_refuses_the_commands_for_tickets(world):
    router, ticket = WorldRouter(world), issue(world)
    for client in (router.client(), logged_in(world, router), router.client()):
        replies = client.pipeline(
            ("AZIMUTH.RESUME", ticket, "app", "old"),
            ("AZIMUTH.LOGIN", CLIENT_ID, renewal_digest(SECRET), "app", "old"),
            ("AZIMUTH.RENEW", SECRET, ticket),
        )
        assert set(map(text_code, replies)) <= {"NOAUTH", "ERR"}


def test_ticket_works_only_unchanged_and_for_its_user_and_client(world):
    ticket = issue(world)
    assert not is_accepted(world, ticket, user="admin")
    assert not is_accepted(world, ticket.replace(b"app", b"admin"), user="admin")
    for garbage in (b"", b":", b"\xff\r\n", ticket[:-1], ticket + b" other-secret"):
        assert not is_accepted(world, garbage)
    for client_id, expected in ((CLIENT_ID, ["", ""]), (CLIENT_ID + 1, ["WRONGPASS", "NOAUTH"])):
        introduction = ("AZIMUTH.CLIENT", "router-token", f"+{client_id}", "a:1", "", "", "")
        replies = resume(world, ticket).pipeline(introduction, ("DBSIZE",))
        assert list(map(text_code, replies)) == expected


def test_further_connections_of_a_ticket_replace_the_oldest(world):
    ticket = issue(world)
    clients = [resume(world, ticket) for _ in range(CONNECTIONS_MAX + 2)]
    world.run(SECOND // 10)
    assert [client.closed for client in clients] == [True] * 2 + [False] * CONNECTIONS_MAX


def test_connection_with_a_ticket_gets_no_further_ticket_without_the_password(world):
    client = resume(world, issue(world))
    change_password(world)
    reply = client.call("AZIMUTH.LOGIN", CLIENT_ID, renewal_digest(SECRET), "app", "old")
    assert text_code(reply) == "WRONGPASS"


def test_renewal_permits_polls_and_nothing_else(world, keys):
    client = at(world)
    poll = ("AZIMUTH.ROUTES", "-"), ("AZIMUTH.COMMANDS",), ("GET", keys[0])
    assert client.call("AZIMUTH.RENEW", "other-secret", issue(world)) == b"void"
    assert list(map(text_code, client.pipeline(*poll))) == ["NOAUTH"] * 3
    client.call("AZIMUTH.RENEW", SECRET, issue(world))
    assert list(map(text_code, client.pipeline(*poll))) == ["", "", "NOAUTH"]


# -- it expires ----------------------------------------------------------------------------------------------


def test_ticket_expires_and_only_the_routers_secret_renews_it(world, wall_clock):
    ticket = issue(world)
    wall_clock(LIFETIME_MS)
    assert not is_accepted(world, ticket)
    assert is_accepted(world, ticket, password="old") and is_accepted(world, ticket + b" " + SECRET)
    assert at(world).call("AZIMUTH.RENEW", "other-secret", ticket) == b"void"
    assert is_accepted(world, at(world).call("AZIMUTH.RENEW", SECRET, ticket))
    wall_clock(RENEWABLE_MS - LIFETIME_MS)
    assert at(world).call("AZIMUTH.RENEW", SECRET, ticket) == b"void"
    assert not is_accepted(world, ticket + b" " + SECRET)


def test_router_drops_the_ticket_of_a_client_that_has_disconnected(world):
    router = WorldRouter(world)
    client = logged_in(world, router)
    assert router.router.tickets.polling_command()
    client.hang_up()
    assert not router.router.tickets.polling_command()


def test_follower_does_not_extend_a_ticket_that_was_presented_to_it(wall_clock):
    world = create_users(PlainWorld(seed=2))
    follower = next(one for one in world.members.values() if one is not world.primary())
    client = RouterClient(world, follower)
    assert client.call("AZIMUTH.RESUME", issue(world), "app", "wrong") == b"OK"
    wall_clock(LIFETIME_MS)
    assert_refused(client, "a")


def test_token_login_ends_after_twelve_hours_in_spite_of_renewals(world, keys, wall_clock, monkeypatch):
    monkeypatch.setattr(router_tickets, "RENEWAL_US", SECOND // 10)
    monkeypatch.setattr(router_tickets, "SCAN_US", SECOND // 20)
    administer(world, "user update", SECOND, name="app", passwords=[BY_TOKEN])
    for member in world.members.values():
        member.node.users._verify_token = lambda user, token: token == "token"
    client = logged_in(world, WorldRouter(world), password="token")
    for _ in range(LOGIN_US // (600 * SECOND)):
        assert not client.closed
        wall_clock(600_000)
        world.run(SECOND // 5)
    assert client.closed


# -- it can be ended -----------------------------------------------------------------------------------------


def assert_refused(client, key):
    """Assert that a client's write is not executed, and that the client is disconnected."""
    had = len(client.replies)
    if not client.closed:
        client.send("INCR", key)
        client.world.run_until(lambda: client.closed)
    assert all(map(text_code, client.replies[had:]))


REMOVALS = {
    "deleted": [("user delete", {"name": "app"})],
    "created again": [
        ("user delete", {"name": "app"}),
        ("user create", {"name": "app", "rules": "~* +@all", "password": "old"}),
    ],
    "disabled": [("user update", {"name": "app", "rules": "off ~* +@all"})],
    "enabled again": [
        ("user update", {"name": "app", "rules": state + " ~* +@all"}) for state in ("off", "on")
    ],
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_removal_of_the_user_ends_its_logins_also_at_a_shard_that_has_missed_it(world, keys, removal):
    router = WorldRouter(world)
    ticket, idle, active = issue(world), logged_in(world, router), logged_in(world, router)
    assert active.call("INCR", keys[1]) == 1
    separate_shards(world)
    for action, fields in REMOVALS[removal]:
        administer(world, action, **fields)
    world.heal()
    world.run(3 * SECOND)
    assert not is_accepted(world, ticket, password="old")
    assert_refused(idle, keys[1])
    assert_refused(active, keys[1])
    restart(world, list(world.members))
    assert not is_accepted(world, ticket, password="old")
    if "again" in removal:
        assert logged_in(world, router).call("INCR", keys[1]) == 2


@pytest.mark.parametrize("removal", [*REMOVALS, "killed"])
def test_router_closes_an_idle_client_of_a_removed_or_killed_user_within_two_seconds(world, removal):
    router = WorldRouter(world)
    client, admin = logged_in(world, router), logged_in(world, router, "admin")
    world.run(SECOND)
    if removal == "killed":
        logged_in(world, world.primary(SECOND_SHARD), "admin").call("CLIENT", "KILL", "USER", "app")
    for action, fields in REMOVALS.get(removal, ()):
        administer(world, action, **fields)
    world.run(2 * SECOND)
    assert client.closed and not admin.closed


def test_deleted_users_leave_nothing_in_the_settings(world):
    ticket = issue(world)
    for number in range(3):
        administer(world, "user create", name=f"generated{number}", rules="~* +@all", password="old")
        administer(world, "user delete", name=f"generated{number}")
    world.run(SECOND)
    assert not any(
        b"generated" in one.node.cluster_settings.record.encode() for one in world.members.values()
    )
    assert is_accepted(world, ticket)


def test_killed_client_is_ended_on_all_shards_although_its_password_is_valid(world):
    ticket, other = issue(world), issue(world)
    killed, elsewhere = resume(world, ticket, SECOND_SHARD), resume(world, ticket)
    admin = logged_in(world, world.primary(SECOND_SHARD), "admin")
    assert admin.call("CLIENT", "KILL", "ID", killed.session.id) == 1
    assert resume(world, ticket, SECOND_SHARD, password="old") == "WRONGPASS"
    world.run(3 * SECOND)
    assert elsewhere.closed and not is_accepted(world, ticket, password="old")
    assert at(world).call("AZIMUTH.RENEW", SECRET, ticket) == b"ended"
    assert is_accepted(world, other)


@pytest.mark.parametrize("shard", [FIRST, SECOND_SHARD])
def test_kill_of_a_user_ends_the_clients_that_have_no_connection_to_that_node(world, keys, shard):
    router = WorldRouter(world)
    admin, idle, active = logged_in(world, router, "admin"), router.client(), router.client()
    for client in (idle, active):  # a login after a refusal opens no connection
        assert client.pipeline(("AUTH", "app", "wrong"), ("AUTH", "app", "old"))[1] == b"OK"
    key = keys[shard == FIRST]
    assert active.call("INCR", key) == 1
    world.run(SECOND)
    assert logged_in(world, world.primary(shard), "admin").call("CLIENT", "KILL", "USER", "app") == 0
    reconnected = logged_in(world, router)
    world.run(3 * SECOND)
    assert active.closed
    assert_refused(idle, key)
    assert [reconnected.call("INCR", key), admin.call("INCR", key)] == [2, 3]


@pytest.mark.parametrize("place", ["primary", "replica", "router"])
def test_kill_of_a_user_ends_the_direct_logins_with_its_old_password_on_all_nodes(place):
    world = create_users(with_shards(2))
    leaked = [logged_in(world, member) for member in world.members.values() for _ in range(2)]
    change_password(world)
    bystander = logged_in(world, world.primary(SECOND_SHARD), "admin")
    acceptor = {"primary": world.primary(), "replica": a_replica(world), "router": WorldRouter(world)}[place]
    logged_in(world, acceptor, "admin").call("CLIENT", "KILL", "USER", "app")
    reconnected = logged_in(world, world.primary(SECOND_SHARD), password="new")
    world.run_until(lambda: all(client.closed for client in leaked))
    administer(world, "user update", 2 * SECOND, name="app", password="third")
    assert not (bystander.closed or reconnected.closed)


def test_kill_of_a_user_spares_its_caller_but_no_client_with_that_id_at_another_node(world):
    caller, other = (logged_in(world, world.primary(shard)) for shard in (FIRST, SECOND_SHARD))
    assert caller.call("CLIENT", "ID") == other.call("CLIENT", "ID")
    change_password(world)
    caller.call("CLIENT", "KILL", "USER", "app")
    world.run(3 * SECOND)
    assert (caller.closed, other.closed) == (False, True)


@pytest.mark.parametrize("shard", [FIRST, SECOND_SHARD])
def test_kill_of_a_user_during_a_partition_ends_all_its_old_logins_afterwards(world, shard):
    earlier = logged_in(world, world.primary())
    separate_shards(world)
    change_password(world)
    logged_in(world, world.primary(shard), "admin").call("CLIENT", "KILL", "USER", "app")
    world.run(5 * SECOND)  # after 10 s, the second shard would refuse the login
    later = logged_in(world, world.primary(SECOND_SHARD))
    world.heal()
    world.run_until(lambda: earlier.closed and later.closed)


def test_kill_of_a_user_ends_a_login_just_before_its_password_was_changed(world):
    ticket = issue(world)
    administer(world, "user update", name="app", password="new")
    logged_in(world, world.primary(), "admin").call("CLIENT", "KILL", "USER", "app")
    world.run(SECOND // 10)
    assert not is_accepted(world, ticket)


@follower_and_router
def test_kill_of_a_user_spares_the_caller_and_the_clients_that_a_filter_excludes(kind, monkeypatch):
    forwarding = forwarding_with_users(kind, monkeypatch)
    world = forwarding.world
    caller, excluded = logged_in(world, forwarding.acceptor), logged_in(world, forwarding.acceptor)
    change_password(world)
    assert caller.call("CLIENT", "KILL", "USER", "app", "MAXAGE", 1000) == 0
    assert caller.call("CLIENT", "KILL", "USER", "app", "NOT-ID", excluded.call("CLIENT", "ID")) == 0
    world.run(2 * SECOND)
    forwarding.fail_over()
    assert [caller.call("INCR", "a"), excluded.call("INCR", "a")] == [1, 2]


@pytest.mark.parametrize("place", ["node", "router"])
def test_kill_of_a_user_spares_more_clients_than_a_revocation_can_name(world, keys, place):
    router = WorldRouter(world)
    client, admin = (
        logged_in(world, router),
        logged_in(world, router if place == "router" else world.primary(), "admin"),
    )
    world.run(SECOND)
    spared = [*ROUTER_CLIENT_IDS[:SPARED_MAX], client.call("CLIENT", "ID")]
    assert admin.call("CLIENT", "KILL", "USER", "app", "NOT-ID", *spared) == 0
    world.run(3 * SECOND)
    assert client.call("INCR", keys[0]) == 1


def test_kill_of_a_user_at_a_router_with_many_clients_ends_those_of_other_routers(world):
    router, ticket = WorldRouter(world), issue(world)
    admin, *_ = logged_in(world, router, "admin"), *(RouterClient(world, router) for _ in range(SPARED_MAX))
    world.run(SECOND)
    admin.call("CLIENT", "KILL", "USER", "app")
    world.run(SECOND)
    assert not is_accepted(world, ticket)


def test_deleted_user_revokes_nothing_at_a_node_that_is_cut_off(world):
    ticket, admin = issue(world), logged_in(world, world.primary(SECOND_SHARD), "admin")
    separate_shards(world)
    administer(world, "user delete", 2 * SECOND, name="admin")
    assert admin.call("CLIENT", "KILL", "USER", "app") == 0
    world.heal()
    world.run(2 * SECOND)
    assert is_accepted(world, ticket)


def test_changed_permissions_apply_at_once(world, keys):
    client = logged_in(world, WorldRouter(world))
    assert client.call("INCR", keys[0]) == 1
    administer(world, "user update", SECOND, name="app", rules="~* +get", password="new")
    replies = client.pipeline(("INCR", keys[0]), ("INCR", keys[1]), ("GET", keys[0]))
    assert [*map(text_code, replies[:2]), replies[2]] == ["NOPERM", "NOPERM", b"1"]


# -- the old password opens nothing --------------------------------------------------------------------------


@every_forwarder
def test_old_password_gets_no_new_connection_while_an_earlier_one_uses_it(kind, monkeypatch):
    forwarding = forwarding_with_users(kind, monkeypatch)
    world, key = forwarding.world, forwarding.key
    earlier = logged_in(world, forwarding.acceptor)
    change_password(world)
    replies = RouterClient(world, forwarding.acceptor).pipeline(("AUTH", "app", "old"), ("INCR", key))
    assert list(map(text_code, replies)) == ["WRONGPASS", "NOAUTH"]
    assert earlier.call("INCR", key) == 1


def test_follower_that_is_cut_off_makes_no_ticket_from_an_old_password(monkeypatch):
    forwarding = forwarding_with_users("follower-python", monkeypatch)
    world = forwarding.world
    world.isolate(forwarding.follower.id)
    administer(world, "user update", name="app", password="new")
    client = logged_in(world, forwarding.follower)
    world.heal()
    world.run(2 * SECOND)
    assert_refused(client, "a")


def test_shard_that_is_cut_off_issues_no_ticket_for_an_old_password(world):
    separate_shards(world)
    administer(world, "user update", name="app", password="new")
    login = "AZIMUTH.LOGIN", CLIENT_ID, renewal_digest(SECRET), "app", "old"
    assert at(world, SECOND_SHARD).call(*login) == b"OK"


def test_node_that_is_behind_asks_for_a_retry_instead_of_refusing_a_ticket(world):
    separate_shards(world)
    administer(world, "user update", name="app", password="new")
    assert resume(world, issue(world, "new"), SECOND_SHARD, password="new") == "LOADING"


# -- nothing is shown ----------------------------------------------------------------------------------------


def test_router_receives_no_key_and_monitor_shows_nothing_of_a_ticket(world, keys, monkeypatch):
    received, connect = bytearray(), WorldRouter.connect

    def recording(router, address, on_data, on_closed):
        return connect(router, address, lambda data: (received.extend(data), on_data(data)), on_closed)

    monkeypatch.setattr(WorldRouter, "connect", recording)
    monkeypatch.setattr(router_tickets, "RENEWAL_US", SECOND // 10)
    monitors = [logged_in(world, world.primary(shard), "admin") for shard in (FIRST, SECOND_SHARD)]
    assert [monitor.call("MONITOR") for monitor in monitors] == [b"OK"] * 2
    router = WorldRouter(world)
    client = logged_in(world, router)
    world.run(2 * SECOND)
    assert client.pipeline(("INCR", keys[0]), ("INCR", keys[1])) == [1, 1]
    _, secret, ticket = router.router.tickets.polling_command()
    signing_keys = world.primary().node.cluster_settings.values[ticket_keys.SETTING].encode().split()
    assert ticket in received and not any(key in received for key in signing_keys)
    for shown in (monitor.raw for monitor in monitors):
        assert b"INCR" in shown and b"azimuth." not in shown.lower()
        assert secret not in shown and ticket.split(b":")[2] not in shown
