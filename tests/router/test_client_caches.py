"""A client-side cache that ignores null invalidations does not stay stale behind a forwarder."""

from unittest.mock import Mock, call

import hiredis
import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.forwarder.caches import guard
from azimuth.cluster.forwarder.caches.broadcasts import OVERDUE_SWEEPS_MAX
from azimuth.cluster.forwarder.caches.read_keys import ReadKeys
from azimuth.cluster.front.session.lane_selector import COMMANDS_BETWEEN_MOVES
from azimuth.cluster.node.clients import key_search
from azimuth.cluster.sim.model import engine
from azimuth.cluster.sim.model.replies import Refused
from azimuth.cluster.sim.model.tracking import Tracking
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move
from tests.router.forwarders import FOLLOWERS, ROUTERS, Forwarding, every_forwarder
from tests.router.router_world import SECOND, RouterClient, WorldRouter

pytestmark = pytest.mark.nightly

PLAIN, SHARDED = ROUTERS[-2:]
BCAST = ("BCAST", "PREFIX", "{")
both_modes = pytest.mark.parametrize("options", [(), BCAST], ids=["default", "bcast"])


def tracking_client(setup, *options):
    client = RouterClient(setup.world, setup.acceptor)
    assert client.pipeline(("HELLO", 3), ("CLIENT", "TRACKING", "ON", *options))[1] == b"OK"
    client.replies.clear()
    return client


def invalidations(client):
    return [reply[1] for reply in client.replies if isinstance(reply, list) and reply[0] == b"invalidate"]


def named(client):
    return [key.decode() for keys in invalidations(client) for key in keys or ()]


def write(setup, *keys):
    """Change `keys` directly at the first shard's primary."""
    writer = RouterClient(setup.world, setup.world.primary())
    assert writer.pipeline(*[("SET", key, 1) for key in keys]) == [b"OK"] * len(keys)


def lose_invalidations(setup, *keys):
    """Change `keys` while the primary's output does not reach the forwarder."""
    setup.delay_replies(60 * SECOND)
    write(setup, *keys)


def crash_primary(setup):
    old = setup.world.primary().id
    setup.world.crash(old)
    setup.world.primary(but=old)


def restart_engine(setup):
    setup.world.primary().engine.crash("killed by the test")


def break_links(setup):
    for session in list(setup.world.primary().node.clients.sessions.values()):
        if session.farewell:
            session.abort()


def promote_follower(setup):
    setup.world.primary().node.transfer(setup.follower.id)


@every_forwarder
@both_modes
@pytest.mark.parametrize("fault", [Forwarding.fail_over, crash_primary, restart_engine, break_links])
def test_idle_client_gets_a_null_and_the_name_of_a_key_whose_invalidation_was_lost(
    kind, options, fault, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    client = tracking_client(setup, *options)
    client.call("GET", setup.key)
    lose_invalidations(setup, setup.key, "other" + setup.key)
    fault(setup)
    setup.world.run_until(lambda: named(client), 10 * SECOND)
    assert None in invalidations(client) and set(named(client)) == {setup.key} and not client.closed


@pytest.mark.parametrize("kind", [FOLLOWERS[-1], PLAIN, SHARDED])
def test_query_that_a_settlement_sends_again_does_not_advance_the_position(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = tracking_client(setup, *BCAST)
    lose_invalidations(setup, setup.key)
    setup.world.run(2 * SECOND)  # until a query waits for its reply
    break_links(setup)
    setup.world.run(3 * SECOND)
    assert set(named(client)) == {setup.key}


@pytest.mark.parametrize("kind", FOLLOWERS)
@both_modes
def test_follower_that_becomes_the_primary_names_the_keys(kind, options, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = tracking_client(setup, *options)
    client.call("GET", setup.key)
    lose_invalidations(setup, setup.key)
    promote_follower(setup)
    setup.world.run_until(lambda: named(client), 10 * SECOND)
    assert setup.world.primary() is setup.follower and set(named(client)) == {setup.key}


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_primary_that_steps_down_names_the_keys_for_its_own_client_with_bcast(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, setup.acceptor = setup.world, setup.world.primary()
    client, old = tracking_client(setup, *BCAST), setup.acceptor.id
    write(setup, "{old}")
    assert client.call("PING") is not None
    world.run(3 * SECOND)
    client.replies.clear()
    world.isolate(old)
    new = world.primary(but=old)
    assert RouterClient(world, new).call("SET", setup.key, 1) == b"OK"
    world.heal()
    world.run_until(lambda: named(client), 10 * SECOND)
    assert set(named(client)) == {setup.key}


@pytest.mark.parametrize("kind", FOLLOWERS)
@pytest.mark.parametrize("fault", [Forwarding.fail_over, restart_engine])
def test_primary_names_the_keys_that_its_own_client_has_read(kind, fault, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    setup.acceptor = setup.world.primary()
    client, keys = tracking_client(setup), [f"key{number}" for number in range(COMMANDS_BETWEEN_MOVES + 5)]
    client.pipeline(*[("GET", key) for key in keys])
    client.pipeline(("MULTI",), ("GET", "queued"), ("EXEC",))
    assert not client.session.lanes.can_detach
    fault(setup)
    setup.world.run_until(lambda: named(client), 10 * SECOND)
    assert named(client) == [*keys, "queued"] and not client.closed


@pytest.mark.parametrize("kind", [FOLLOWERS[-1], PLAIN, SHARDED])
def test_only_recent_changes_are_named_each_in_its_own_message(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client, keys = tracking_client(setup, *BCAST), [setup.key + name for name in "abc"]
    write(setup, setup.key + "old")
    setup.world.run(3 * SECOND)
    assert named(client) == [setup.key + "old"]
    client.replies.clear()
    lose_invalidations(setup, *keys)
    setup.fail_over()
    setup.world.run(3 * SECOND)
    assert sorted(filter(None, invalidations(client))) == [[key.encode()] for key in keys]


@both_modes
def test_paused_router_names_the_keys_that_changed_in_two_failovers(options, monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    world, client, keys = setup.world, tracking_client(setup, *options), ["{a}", "{b}"]
    client.call("MGET", *keys)
    setup.acceptor.paused_until_us = world.now + 3 * SECOND
    for key in keys:
        setup.fail_over()
        write(setup, key)
    assert not invalidations(client)
    world.run(6 * SECOND)
    assert set(named(client)) == set(keys)


@pytest.mark.parametrize("kind", [PLAIN, SHARDED])
def test_idle_client_with_bcast_catches_up_after_a_primary_has_refused_its_tracking(kind, monkeypatch):
    def refuse(tracking, words):
        raise Refused("NOPERM User app has no permissions to run the 'client|tracking' command")

    setup = Forwarding(kind, monkeypatch)
    client = tracking_client(setup, *BCAST)
    with monkeypatch.context() as refusing:
        refusing.setattr(Tracking, "configure", refuse)
        setup.fail_over()
        write(setup, setup.key)
        setup.world.run(3 * SECOND)
    assert not named(client) and len(invalidations(client)) < 12
    setup.world.run(3 * SECOND)
    assert named(client) == [setup.key]


def test_client_with_bcast_outlasts_a_failover_beside_a_shard_without_slots(monkeypatch):
    setup = Forwarding(SHARDED, monkeypatch)
    world = setup.world
    moves = world.primary(SECOND_SHARD).node.moves
    moves.start(set(range(8192, 16384)), FIRST)
    world.run_until(lambda: moves.export is None, 20 * SECOND)
    world.run(3 * SECOND)
    assert not world.primary().node.shard_map.slots_of(SECOND_SHARD)
    client = tracking_client(setup, *BCAST)
    setup.fail_over()
    world.run((OVERDUE_SWEEPS_MAX + 5) * SECOND)
    assert None in invalidations(client) and not client.closed


def test_key_is_named_when_its_slot_moves(monkeypatch):
    setup = Forwarding(SHARDED, monkeypatch)
    client = tracking_client(setup)
    client.call("GET", setup.key)
    move(setup.world, setup.key, FIRST, SECOND_SHARD)
    setup.world.run(SECOND)
    assert None in invalidations(client) and named(client) == [setup.key]


def test_name_follows_the_reply_of_a_read_that_was_in_flight(monkeypatch):
    setup = Forwarding(SHARDED, monkeypatch)
    world, client, far = setup.world, tracking_client(setup), key_of(setup.world, SECOND_SHARD)
    setup.delay_replies(60 * SECOND)
    client.send_all(("GET", setup.key), ("GET", far))
    world.run(20_000)
    break_links(setup)
    world.run(2 * SECOND)
    assert [reply for reply in client.replies if reply != [b"invalidate", None]] == [
        None, None, [b"invalidate", [setup.key.encode()]], [b"invalidate", [far.encode()]],
    ]  # fmt: skip


def test_keys_of_transactions_are_named_but_not_written_or_invalidated_ones(monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    client = tracking_client(setup)
    client.pipeline(("MULTI",), ("GET", "queued"), ("SET", "written", 1), ("EXEC",), ("GET", "changed"))
    write(setup, "changed")
    setup.world.run_until(lambda: named(client))
    setup.fail_over()
    assert named(client) == ["changed", "queued"]


def test_full_table_invalidates_the_oldest_keys_of_the_largest_client(monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    router, keys = setup.acceptor.router, [f"key{number}" for number in range(1000)]
    monkeypatch.setattr(guard, "READ_KEYS_SHARE", router.memory_budget.bytes_max // 60_000)
    small, large = tracking_client(setup), tracking_client(setup)
    small.call("GET", "small")
    for begin in range(0, len(keys), 100):
        large.call("MGET", *keys[begin : begin + 100])
    setup.world.run(2 * SECOND)
    evicted = named(large)
    assert 500 < len(evicted) < 700 and evicted == keys[: len(evicted)] and not named(small)
    assert 50_000 < router.memory_budget.held_bytes < 62_000
    setup.fail_over()
    assert named(large) == keys and named(small) == ["small"]


def test_full_table_is_searched_once_for_the_keys_of_many_clients():
    class Counting(dict):
        searches = 0

        def items(self):
            self.searches += 1
            return super().items()

    table, clients = ReadKeys(lambda: 200 * 1000), [Mock() for _ in range(200)]
    table._by_client = Counting()
    for number in range(20):
        for client in clients:
            table.add(client, [b"%d" % number])
    assert 0 < table._by_client.searches < 30
    assert all(500 < table.bytes_of(client) < 1500 for client in clients)


def test_client_is_closed_if_a_cached_script_may_have_read_undeclared_keys(monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    client = tracking_client(setup)
    client.call("EVAL_RO", "return 1", 1, "{k}0")
    setup.fail_over()
    setup.world.run_until(lambda: client.closed)


def test_client_with_bcast_is_closed_if_it_has_missed_a_flush(monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    client = tracking_client(setup, *BCAST)
    setup.world.client(setup.world.primary()).call("FLUSHALL")
    setup.fail_over()
    setup.world.run_until(lambda: client.closed)


def test_newest_changes_are_named_and_the_client_is_closed_if_there_are_too_many(monkeypatch):
    monkeypatch.setattr(key_search, "FOUND_BYTES_MAX", 100)
    setup = Forwarding(PLAIN, monkeypatch)
    client = tracking_client(setup, *BCAST)
    for number in range(10):
        lose_invalidations(setup, f"{{k}}{number}")
    setup.fail_over()
    assert named(client) == ["{k}9", "{k}8", "{k}7"]
    setup.world.run_until(lambda: client.closed)


@pytest.mark.parametrize("kind", [PLAIN, SHARDED])
@both_modes
def test_router_that_reaches_no_node_does_not_leave_a_cache_stale(kind, options, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = tracking_client(setup, *options)
    client.call("GET", setup.key)
    for member in setup.world.members:
        setup.world.pause(member)
    setup.world.run(15 * SECOND)
    assert client.closed if options else setup.key in named(client)


def test_keys_that_a_newer_engine_has_logged_in_its_own_form_are_named(monkeypatch):
    monkeypatch.setattr(engine, "NEWER_VERSION", engine.MODEL_VERSION)
    setup = Forwarding(PLAIN, monkeypatch)
    client = tracking_client(setup, *BCAST)
    lose_invalidations(setup, setup.key)
    assert setup.world.primary().engine.command_table[-1][0] == b"msetex"
    setup.fail_over()
    assert named(client) == [setup.key]


@pytest.mark.parametrize(("command", "is_reported"), [(("FLUSHALL",), True), (("DEL", "{k}"), False)])
def test_command_that_does_not_name_its_keys_is_logged(command, is_reported, monkeypatch):
    setup = Forwarding(PLAIN, monkeypatch)
    client, log = tracking_client(setup, *BCAST), Mock()
    lose_invalidations(setup, "{before}", setup.key)
    RouterClient(setup.world, setup.world.primary()).call(*command)
    monkeypatch.setattr(setup.successor.node, "log", log)
    setup.fail_over()
    assert set(named(client)) == {"{before}", setup.key}
    warning = call("changed_keys_unknown", clients=1, command=command[0])
    assert log.warning.call_args_list == [warning] * is_reported


def test_changes_are_refused_without_bcast(monkeypatch):
    setup = Forwarding(FOLLOWERS[-1], monkeypatch)
    setup.acceptor = setup.world.primary()
    assert "BCAST" in str(tracking_client(setup).call("AZIMUTH.CHANGES", 0))
    client = tracking_client(setup, *BCAST)
    assert "log index" in str(client.call("AZIMUTH.CHANGES", "x"))
    assert client.call("AZIMUTH.CHANGES", 2**62)[1:] == []


@pytest.mark.parametrize(
    ("rules", "expected"),
    [("~*", 4), ("~a* %R~[bx]? %W~c*", 3), ("~c* resetkeys (~a* +get)", 2), ("", 0)],
)
def test_changes_name_only_the_keys_that_the_user_may_read(rules, expected, monkeypatch):
    setup = Forwarding(FOLLOWERS[-1], monkeypatch)
    world, keys = setup.world, [b"a", b"a" * 5000, b"b1", b"c"]
    write(setup, *keys)
    assert RouterClient(world, world.primary()).call("SPUBLISH", "a channel", "message") == 0
    world.primary().node.user_log.propose(Access(1, {"app": User("app", "~* +@all")}))
    world.run(SECOND)
    # The model engine does not accept all of these rules.
    monkeypatch.setattr(world.primary().node.users, "rules_of", {"app": rules}.get)
    client = RouterClient(world, world.primary())
    client.pipeline(("HELLO", 3, "AUTH", "app", "any"), ("CLIENT", "TRACKING", "ON", "BCAST"))
    assert sorted(client.call("AZIMUTH.CHANGES", 0)[1:]) == keys[:expected]


@pytest.mark.parametrize("kind", [PLAIN, SHARDED])
@both_modes
def test_option_closes_a_tracking_connection_after_its_writes_are_answered(kind, options, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, setup.acceptor = setup.world, WorldRouter(setup.world, lost_tracking="close")
    idle, busy, other = tracking_client(setup, *options), tracking_client(setup, *options), setup.client()
    queuing = tracking_client(setup, *options)
    queuing.pipeline(("MULTI",), ("INCR", setup.key))
    setup.delay_replies(60 * SECOND)
    pipeline = hiredis.pack_command(("INCR", setup.key)) * 3
    busy.connection.receive(pipeline[:-5])
    world.run(20_000)
    crash_primary(setup)
    world.run(3 * SECOND)
    assert idle.closed and not (busy.closed or queuing.closed)
    busy.connection.receive(pipeline[-5:])
    world.run_until(lambda: busy.closed)
    assert [reply for reply in busy.replies if isinstance(reply, int)] == [1, 2, 3]
    queuing.send("EXEC")
    world.run_until(lambda: queuing.closed)
    assert [4] in queuing.replies and other.call("GET", setup.key) == b"4"
