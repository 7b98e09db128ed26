"""A router reads from the replicas in its zone, and from the primary whenever a replica cannot answer."""

from collections import Counter
from types import SimpleNamespace

import hiredis
import msgpack
import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.front.native.zone import READ_LEASE_US, Traffic
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from azimuth.cluster.front.session.node_commands import NodeCommands
from azimuth.cluster.node import Node
from azimuth.cluster.node.key_uses import KeyUses
from azimuth.cluster.router.host import ReadFrom
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.data import HANDLERS
from azimuth.cluster.slot_moves.source import Phase
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import MOMENT, SECOND, set_passwords
from tests.support.node_world import Client, World, text_code

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

DELAY_US_MAX = 150_000  # of virtual time, until the primary has answered instead of a replica
in_both_modes = pytest.mark.parametrize("mode", [ReadFrom.ZONE, ReadFrom.ZONE_SESSION])


@pytest.fixture(autouse=True)
def wall_clock(monkeypatch):
    monkeypatch.setattr(Node, "wall_ms", lambda node: node.host.now_us() // 1000)


def zone_of(member) -> str:
    return member.host.world.topology.node(member.id).az


def follower_of(world, shard=FIRST):
    """Return a member of `shard` in a zone that has no primary."""
    busy = {zone_of(world.primary(each.id)) for each in world.topology.shards}
    members = (world.members[node.id] for node in world.topology.shard(shard).nodes)
    return next(member for member in members if zone_of(member) not in busy)


class ZoneRouter(MultiplexingRouter):
    """A router in the zone of the node `replica`, unless another `zone` is given."""

    def __init__(self, world, mode=ReadFrom.ZONE, replica=None, zone="") -> None:
        self.replica = replica or follower_of(world)
        self.zone = zone or zone_of(self.replica)
        super().__init__(world, zone=self.zone, read_from=mode)

    def _counts(self) -> Counter[str]:
        status = self.router.status()
        return Counter({"zone": status.traffic.get(self.zone, Traffic()).reads, **status.read_fallbacks})

    def run(self, client, *commands: tuple) -> tuple[list[object], dict[str, int]]:
        """Return the replies or error codes, and the counts of reads in the zone and of fallbacks."""
        before = self._counts()
        replies = [text_code(reply) or reply for reply in client.pipeline(*commands)]
        return replies, dict(self._counts() - before)

    def reader(self, *keys: str, login: tuple = ()):
        """Return a client whose reads of `keys` go to the router's zone."""
        client = self.client()
        assert not login or client.call(*login) == b"OK"
        for key in keys:
            self.await_zone(client, key)
        return client

    def await_zone(self, client, key: str) -> None:
        for _ in range(60):
            if self.run(client, ("GET", key))[1] == {"zone": 1}:
                return
            self.world.run(MOMENT)
        raise AssertionError("no read is answered in the router's zone")

    def stop_refreshing(self) -> None:
        """Request no more confirmations except those that a read waits for."""
        self.router.zone_reads.on_tick = lambda: None
        self.world.run(MOMENT)

    def assert_falls_back(self, client, value: bytes, reason: str) -> None:
        began_us = self.world.now
        assert self.run(client, ("GET", "k")) == ([value], {reason: 1})
        assert self.world.now - began_us < DELAY_US_MAX


@pytest.fixture
def world():
    world = PlainWorld(seed=2)
    assert world.client(world.primary()).call("SET", "k", "old") == b"OK"
    return world


@pytest.fixture
def sharded():
    """Return two shards whose keys `first` and `second` have the value "old"."""
    world = World(seed=3, shards=2)
    world.first, world.second = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    for shard, key in (FIRST, world.first), (SECOND_SHARD, world.second):
        assert world.client(world.primary(shard)).call("SET", key, "old") == b"OK"
    return world


def set_rules(world, **rules: str) -> None:
    """Replace the users with some that need no password, and wait until the primary has them."""
    node = world.primary().node
    version = node.users.access.version + 1
    node.user_log.propose(Access(version, {name: User(name, text, ()) for name, text in rules.items()}))
    world.run_until(lambda: node.users.access.version == version and node.users.lanes_open)


def shift_clock(member, by_us: int) -> None:
    member.engine._clock = SimpleNamespace(now_us=lambda: member.host.now_us() + by_us)


# -- replicas that cannot answer -----------------------------------------------------------------------------


@in_both_modes
@pytest.mark.parametrize(
    ("fault", "reason"), [("crash", "unavailable"), ("pause", "unavailable"), ("isolate", "behind")]
)
def test_primary_answers_for_a_replica_that_fails(world, mode, fault, reason):
    router = ZoneRouter(world, mode)
    client = router.reader("k")
    world.isolate(router.replica.id)
    assert client.call("SET", "k", "new") == b"OK"
    getattr(world, fault)(router.replica.id)
    router.assert_falls_back(client, b"new", reason)
    router.assert_falls_back(client, b"new", "no_replica")


def test_replica_gets_reads_again_when_it_has_caught_up(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    world.isolate(router.replica.id)
    client.call("SET", "k", "new")
    router.assert_falls_back(client, b"new", "behind")
    world.heal()
    router.await_zone(client, "k")
    assert client.replies[-1] == b"new"


def test_primary_answers_while_the_replica_loads_its_engine(world):
    router = ZoneRouter(world)
    client, replica = router.reader("k"), router.replica
    replica.engine.feed = lambda data: None
    replica.engine.crash("killed by the test")
    world.run_until(lambda: replica.node.replica.serving is not Serving.REPLICA)
    router.assert_falls_back(client, b"old", "unavailable")
    world.run_until(lambda: replica.node.replica.serving is Serving.REBUILDING)
    router.assert_falls_back(client, b"old", "no_replica")


@pytest.mark.parametrize("node", ["journal-only", "absent"])
def test_primary_answers_in_a_zone_without_a_usable_replica(node):
    world = PlainWorld(seed=2, replicas=1 if node == "journal-only" else 2)
    world.client(world.primary()).call("SET", "k", "old")
    replica = world.members[min(world.journal_only)] if world.journal_only else follower_of(world)
    if node != "journal-only":
        world.crash(replica.id)
    router = ZoneRouter(world, replica=replica)
    client = router.client()
    client.call("GET", "k")
    before = router.router.status().read_fallbacks["no_replica"]
    assert client.call("GET", "k") == b"old"
    assert router.router.status().read_fallbacks["no_replica"] == before + 1


# -- staleness, expiry and permissions -----------------------------------------------------------------------


def test_session_misses_a_write_of_another_client_only_for_the_bound(world):
    router = ZoneRouter(world, ReadFrom.ZONE_SESSION)
    client, writer = router.reader("k"), world.client(world.primary())
    world.isolate(router.replica.id)
    router.stop_refreshing()
    writer.call("SET", "k", "new")
    assert router.run(client, ("GET", "k")) == ([b"old"], {"zone": 1})
    world.run(SECOND // 2)
    router.assert_falls_back(client, b"new", "behind")


def test_key_that_the_replicas_clock_hides_is_read_at_the_primary(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    client.call("SET", "k", "lasting", "EX", 100)
    assert router.run(client, ("GET", "k")) == ([b"lasting"], {"zone": 1})
    shift_clock(router.replica, 200 * SECOND)
    router.assert_falls_back(client, b"lasting", "expiry")


def test_key_that_has_expired_is_not_returned_by_a_replica_whose_clock_is_behind(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    shift_clock(router.replica, -SECOND)
    world.primary().engine.tick = lambda: None  # it deletes the key only when a command uses it
    client.call("SET", "k", "short", "PX", 20)
    world.run(MOMENT)
    assert router.run(client, ("GET", "k")) == ([None], {"expiry": 1})


@pytest.mark.parametrize("user", ["app", "default"])
def test_revoked_permission_applies_to_the_next_read(world, user):
    set_rules(world, **{user: "~* +get"})
    router = ZoneRouter(world)
    client = router.reader("k", login=("AUTH", user, "any") if user == "app" else ())
    set_rules(world, **{user: "~* +set"})
    assert client.pipeline(("GET", "k"))[0].args[0].startswith("NOPERM")
    world.run(2 * SECOND)
    assert router.run(client, ("GET", "k")) == (["NOPERM"], {"error": 1})


def test_command_behind_a_replica_read_runs_with_the_rights_of_its_user(world):
    set_passwords(world, reader="secret")
    client = Client(world, replica := follower_of(world))
    client.call("AUTH", "reader", "secret")
    read = ("AZIMUTH.READ", replica.node.raft.commit_index, 0, 2)
    others = [("STRLEN", "k"), ("SET", "k", "new"), ("MULTI",), ("ROLE",), (*read, "STRLEN", "k")]
    for other in others:
        client.replies.clear()
        client.connection.receive(b"".join(map(hiredis.pack_command, [(*read, "GET", "k"), other])))
        world.run_until(lambda: len(client.replies) == 2)
        assert [client.replies[0], text_code(client.replies[1])] == [b"old", "NOPERM"], other


def test_command_behind_a_replica_read_has_no_other_rights_at_a_replica_of_a_shard(sharded):
    set_rules(sharded, reader="~* +get")
    sharded.run(MOMENT)
    client = Client(sharded, replica := follower_of(sharded))
    client.call("AUTH", "reader", "any")
    client.session.connection_record.readonly = True  # the model engine's users cannot be allowed READONLY
    read = ("AZIMUTH.READ", replica.node.raft.commit_index, 0, 2, "GET", sharded.first)
    client.replies.clear()
    client.connection.receive(hiredis.pack_command(read) + hiredis.pack_command(("STRLEN", sharded.first)))
    sharded.run_until(lambda: len(client.replies) == 2)
    assert [client.replies[0], text_code(client.replies[1])] == [b"old", "NOPERM"]


# -- equal replies and side effects --------------------------------------------------------------------------


def test_primary_answers_the_reads_whose_order_depends_on_the_engine(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    client.pipeline(("HSET", "hash", "a", 1), ("SADD", "set", "a"))
    assert router.run(client, ("HGETALL", "hash"), ("SMEMBERS", "set")) == ([[b"a", b"1"], [b"a"]], {})
    assert router.run(client, ("HGET", "hash", "a"), ("SCARD", "set")) == ([b"1", 1], {"zone": 2})


def record_calls(monkeypatch, name: bytes) -> list[tuple[int, list[bytes]]]:
    """Return a list that receives the database and the arguments of each call of a command in any engine."""
    calls, handler = [], HANDLERS[name]
    monkeypatch.setitem(
        HANDLERS, name, lambda db, argv: calls.append((db.database, argv[1:])) or handler(db, argv)
    )
    return calls


def set_parameter(world, name: str, value: str) -> None:
    for member in world.members.values():
        member.node.parameters.read({name: value}, {})


def test_replica_measures_no_value_that_it_returns(world, monkeypatch):
    router = ZoneRouter(world)
    client, calls = router.reader("k"), record_calls(monkeypatch, b"memory")
    assert router.run(client, ("MGET", "k", "absent")) == ([[b"old", None]], {"zone": 1})
    assert calls == [(0, [b"USAGE", b"absent"])]


@pytest.mark.parametrize(("policy", "keys"), [("lru", [b"a", b""]), ("lfu", [b"a", b"", b"a"])])
def test_primary_touches_the_keys_that_a_replica_has_read(world, monkeypatch, policy, keys):
    set_parameter(world, "maxmemory-policy", f"allkeys-{policy}")
    router = ZoneRouter(world)
    client = router.reader("k", login=("SELECT", 15))
    world.run(SECOND)
    calls = record_calls(monkeypatch, b"touch")
    for count in (1, 2):
        assert router.run(client, ("MGET", "a", "", "a"), ("EXISTS", "b"), ("TYPE", "c"))[1] == {"zone": 3}
        world.run(SECOND)
        assert calls == [(15, keys)] * count


def test_primary_ignores_a_malformed_batch_of_used_keys(world, monkeypatch):
    (uses,) = (part for part in world.primary().node.parts if isinstance(part, KeyUses))
    calls = record_calls(monkeypatch, b"touch")
    for batch in (None, [], [[], [b"a"]], [16, [b"a"]], [0, [None]], [0, [b"k"]]):
        uses.on_message(follower_of(world).id, msgpack.packb(batch))
    world.run(MOMENT)
    assert calls == [(0, [b"k"])]


def test_denied_read_touches_no_key(world, monkeypatch):
    set_rules(world, default="~* +get")
    router, calls = ZoneRouter(world), record_calls(monkeypatch, b"touch")
    assert router.run(router.reader("k"), ("STRLEN", "other")) == (["NOPERM"], {"error": 1})
    world.run(SECOND)
    assert calls == [(0, [b"k"])]


def test_primary_answers_while_the_batch_of_used_keys_is_full(world, monkeypatch):
    router = ZoneRouter(world)
    client = router.reader("k")
    with monkeypatch.context() as stalled:
        stalled.setattr(KeyUses, "on_tick", lambda *args: None)
        world.run(SECOND)
        for number in range(20):
            client.call("GET", f"{number:30000}")
        router.assert_falls_back(client, b"old", "error")
    router.await_zone(client, "k")


def test_primary_answers_while_misses_cause_notifications(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    set_parameter(world, "notify-keyspace-events", "Em")
    router.assert_falls_back(client, b"old", "unconfirmed")
    set_parameter(world, "notify-keyspace-events", "EA")
    router.await_zone(client, "k")


@pytest.mark.parametrize("protocol", [2, 3])
def test_session_sees_the_write_behind_a_message_that_another_shard_has_relayed(sharded, protocol):
    router, key = ZoneRouter(sharded, ReadFrom.ZONE_SESSION), sharded.second
    reader, subscriber = router.reader(key), router.client()
    subscriber.pipeline(("HELLO", protocol), ("SUBSCRIBE", "changed"))
    sharded.run(SECOND)
    sharded.isolate(follower_of(sharded, SECOND_SHARD).id)
    router.stop_refreshing()
    writer = sharded.client(sharded.primary(SECOND_SHARD))
    writer.call("SET", key, "new")
    assert router.run(reader, ("GET", key)) == ([b"old"], {"zone": 1})
    writer.call("PUBLISH", "changed", key)
    sharded.run_until(lambda: len(subscriber.replies) == 3, READ_LEASE_US // 4)
    assert router.run(reader, ("GET", key)) == ([b"new"], {"behind": 1})


# -- the state of a connection -------------------------------------------------------------------------------


def test_tracking_client_reads_at_the_primary_and_gets_its_invalidation(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    client.pipeline(("HELLO", 3), ("CLIENT", "TRACKING", "ON"))
    assert router.run(client, ("GET", "k")) == ([b"old"], {})
    world.client(world.primary()).call("SET", "k", "new")
    world.run_until(lambda: client.replies[-1] == [b"invalidate", [b"k"]])
    client.call("CLIENT", "TRACKING", "OFF")
    router.await_zone(client, "k")


def test_watching_client_and_its_transaction_read_at_the_primary(world):
    router = ZoneRouter(world)
    client = router.reader("k")
    assert router.run(client, ("WATCH", "k"), ("GET", "k")) == ([b"OK", b"old"], {})
    assert router.run(client, ("GET", "k")) == ([b"old"], {})
    assert router.run(client, ("MULTI",), ("GET", "k"), ("EXEC",)) == ([b"OK", b"QUEUED", [b"old"]], {})
    router.await_zone(client, "k")


@in_both_modes
@pytest.mark.parametrize("keys", [["k"], ["other", "k"], [*map(str, range(40)), "k"]], ids=len)
def test_read_on_another_connection_sees_a_write_that_precedes_the_watch(world, mode, keys):
    """The transaction does not fail for such a write, so a program that misses it would overwrite it."""
    router, primary = ZoneRouter(world, mode), world.primary()
    watcher, bystander, reader = (router.reader("k") for _ in range(3))
    writer = world.client(primary)
    writer.call("GET", "k")
    world.isolate(primary.id)
    writer.send("SET", "k", "new")
    world.run(MOMENT // 10)
    watcher.replies.clear()
    watcher.send("WATCH", *keys)
    assert bystander.call("WATCH", "other", "third") == b"OK"
    world.run(MOMENT // 10)
    assert (watcher.replies, writer.replies) == ([], [b"old"])
    world.heal()
    world.run_until(lambda: watcher.replies == [b"OK"])
    assert router.run(reader, ("GET", "k")) == ([b"new"], {"zone": 1})


def test_read_on_another_connection_sees_a_write_whose_message_precedes_the_subscription(world):
    router, primary = ZoneRouter(world), world.primary()
    subscriber, reader, writer = router.client(), router.reader("k"), world.client(primary)
    subscriber.call("SUBSCRIBE", "other")
    writer.call("GET", "k")
    world.isolate(primary.id)
    for command in ("MULTI",), ("SET", "k", "new"), ("PUBLISH", "done", "k"), ("EXEC",):
        writer.send(*command)
    world.run(MOMENT // 10)
    subscriber.send("SUBSCRIBE", "done")
    world.run(MOMENT // 5)
    assert len(subscriber.replies) == 1
    world.heal()
    world.run_until(lambda: len(subscriber.replies) == 2)
    assert router.run(reader, ("GET", "k")) == ([b"new"], {"zone": 1})


def test_reads_at_the_replica_follow_the_database_protocol_and_user(world):
    set_passwords(world, app="secret", reader="other")
    router = ZoneRouter(world)
    client = router.reader("k", login=("AUTH", "app", "secret"))
    assert client.pipeline(("GET", "k"), ("SELECT", 1), ("GET", "k")) == [b"old", b"OK", None]
    client.call("ZADD", "ranks", 1, "a")
    read = ("ZSCORE", "ranks", "a")
    router.await_zone(client, "k")
    assert router.run(client, read) == ([b"1"], {"zone": 1})
    assert client.pipeline(("HELLO", 3), read)[1] == 1.0
    router.await_zone(client, "k")
    assert router.run(client, read) == ([1.0], {"zone": 1})
    client.call("SELECT", 0)
    router.await_zone(client, "k")
    assert text_code(client.pipeline(("AUTH", "reader", "other"), read)[1]) == "NOPERM"
    router.await_zone(client, "k")
    assert router.run(client, read) == (["NOPERM"], {"error": 1})


@in_both_modes
@pytest.mark.parametrize("is_paused", [False, True])
def test_half_closed_client_gets_all_replies_in_order(world, mode, is_paused):
    router = ZoneRouter(world, mode)
    client = router.reader("k")
    if is_paused:
        world.pause(router.replica.id)
    client.replies.clear()
    client.send_all(("GET", "k"), ("GET", "k"), ("SET", "k", "new"), ("GET", "k"))
    client.connection.end_of_input()
    world.run_until(lambda: client.closed)
    assert client.replies == [b"old", b"old", b"OK", b"new"]


@pytest.mark.parametrize(
    ("mode", "wait_us"),
    [(ReadFrom.ZONE, WAIT_US_MAX), (ReadFrom.ZONE_SESSION, READ_LEASE_US)],
    ids=["replica first", "other client first"],
)
def test_waits_for_another_client_and_a_replica_add_up_to_abandonment(world, mode, wait_us, monkeypatch):
    router = ZoneRouter(world, mode)
    observer, earlier = router.reader("k"), router.client()
    client = router.client() if mode is ReadFrom.ZONE else router.reader("k")
    assert client.call("DEL", "other") == 0
    assert earlier.call("ECHO", "e") == b"e"  # with a session, its first command waits for the handshake
    if mode is ReadFrom.ZONE_SESSION:
        router.stop_refreshing()  # the read lease then ends during the wait for the other client
    with monkeypatch.context() as stalled:
        stalled.setattr(NodeCommands, "open", lambda *args: None)
        earlier.send("DEL", "other")
        world.run(1_000)
        client.send_all(("GET", "other"), ("SET", "k", "late"))
        world.run(wait_us)
    assert b"OK" not in client.replies
    if not client.connection.end_of_input():
        client.hang_up()
    earlier.hang_up()
    world.run(SECOND)
    assert observer.call("GET", "k") == b"old"


# -- several shards ------------------------------------------------------------------------------------------


@in_both_modes
def test_split_read_uses_a_primary_and_a_replica_in_the_zone(sharded, mode):
    local, other = sharded.primary(FIRST), sharded.primary(SECOND_SHARD)
    assert zone_of(local) != zone_of(other)
    (replica,) = (one for one in sharded.topology.shard(SECOND_SHARD).nodes if one.az == zone_of(local))
    router = ZoneRouter(sharded, mode, sharded.members[replica.id])
    client = router.reader(sharded.first, sharded.second)
    client.call("SET", sharded.second, "new")
    read = ("MGET", sharded.second, sharded.first, sharded.second)
    assert router.run(client, read) == ([[b"new", b"old", b"new"]], {"zone": 2})
    sharded.pause(replica.id)
    replies, _ = router.run(client, read, ("SET", sharded.first, "later"), read)
    assert replies == [[b"new", b"old", b"new"], b"OK", [b"new", b"later", b"new"]]


def test_write_waits_for_the_read_that_a_replica_has(sharded):
    router, key = ZoneRouter(sharded), sharded.first
    client = router.reader(key)
    sharded.pause(router.replica.id)
    client.replies.clear()
    client.send_all(("GET", key), ("SET", key, "new"))
    sharded.run(MOMENT)
    assert sharded.client(sharded.primary()).call("GET", key) == b"old"
    sharded.run_until(lambda: len(client.replies) == 2)
    assert client.replies == [b"old", b"OK"]


def test_read_in_the_total_order_sees_what_was_written_during_the_read_before(sharded):
    router = ZoneRouter(sharded)
    first, second = sharded.first, sharded.second
    client, slow = router.reader(first, second), follower_of(sharded, FIRST)
    sharded.isolate(follower_of(sharded, SECOND_SHARD).id)
    sharded.pause(slow.id)
    client.replies.clear()
    client.send_all(("GET", second), ("GET", first), ("GET", second))
    sharded.run(MOMENT // 2)
    sharded.client(sharded.primary(SECOND_SHARD)).call("SET", second, "new")
    sharded.resume(slow.id)
    sharded.run_until(lambda: len(client.replies) == 3)
    assert client.replies == [b"old", b"old", b"new"]


def test_failed_read_that_arrived_with_the_tls_handshake_goes_to_the_primary(sharded, monkeypatch):
    """Python reads such commands from the socket, before it offers the connection to C."""
    router, first, second = ZoneRouter(sharded), sharded.first, sharded.second
    router.reader(first, second)
    reads = [("GET", first), ("GET", second), ("HGET", first, "field"), ("GET", second)]
    early = b"".join(map(hiredis.pack_command, reads))
    sessionless = router.router.sessionless
    admit = sessionless.maybe_admit
    monkeypatch.setattr(sessionless, "maybe_admit", lambda *arguments: admit(*arguments[:-1], early))
    client = router.client()
    sharded.run_until(lambda: len(client.replies) == len(reads), SECOND)
    assert [text_code(reply) or reply for reply in client.replies] == [b"old", b"old", "WRONGTYPE", b"old"]
    assert router.router.status().read_fallbacks["error"] > 0
    assert client.session.connection_record.bytes_in == len(early)


def test_moved_slot_is_not_read_at_its_former_shard_by_a_router_that_has_not_noticed(sharded):
    """The router's data thread keeps the slots from before the move."""
    router = ZoneRouter(sharded)
    client = router.reader(sharded.first, sharded.second)
    routes = router.router.routes
    router.router.native_path.upstreams.set_slots = lambda *arguments, **options: None
    layouts_seen = routes.layouts_seen
    move(sharded, sharded.first, FIRST, SECOND_SHARD)
    sharded.run_until(
        lambda: routes.layouts_seen > layouts_seen and not sharded.primary(FIRST).node.moves.busy
    )
    assert router.run(client, ("GET", sharded.first)) == ([b"old"], {"slot": 1})


def test_session_sees_its_write_to_a_slot_that_has_moved_away_and_back(sharded):
    router, key = ZoneRouter(sharded, ReadFrom.ZONE_SESSION), sharded.first
    client, routes = router.reader(key, sharded.second), router.router.routes
    sharded.isolate(router.replica.id)
    router.stop_refreshing()
    router.router.native_path.core.zone.enable(60 * SECOND)  # the confirmation outlasts the moves

    def move_key(source, target) -> None:
        move(sharded, key, source, target)
        sharded.run_until(lambda: routes.owners[key_slot(key.encode())] == target)
        sharded.run_until(lambda: not sharded.primary(source).node.moves.busy)

    move_key(FIRST, SECOND_SHARD)
    assert client.call("SET", key, "new") == b"OK"
    move_key(SECOND_SHARD, FIRST)
    assert router.run(client, ("GET", key)) == ([b"new"], {"behind": 1})


# -- read leases ---------------------------------------------------------------------------------------------


def cut_off(world, router: ZoneRouter) -> None:
    """Keep the router's replica from learning of changes, and its data thread from learning of new slots."""
    world.isolate(router.replica.id)
    router.stop_refreshing()
    router.router.native_path.upstreams.set_slots = lambda *arguments, **options: None


def third_member(world, router: ZoneRouter):
    """Return the member of the first shard that is neither its primary nor the router's replica."""
    members = (world.members[node.id] for node in world.topology.shard(FIRST).nodes)
    return next(one for one in members if one not in (world.primary(), router.replica))


def test_session_does_not_read_a_moved_slot_at_a_replica_that_is_cut_off(sharded):
    router, key = ZoneRouter(sharded, ReadFrom.ZONE_SESSION), sharded.first
    client = router.reader(key)
    cut_off(sharded, router)
    move(sharded, key, FIRST, SECOND_SHARD)
    assert sharded.client(sharded.primary(SECOND_SHARD)).call("SET", key, "new") == b"OK"
    assert client.call("GET", key) == b"new"


def test_slots_are_served_while_their_move_waits_for_read_leases(sharded):
    router, key = ZoneRouter(sharded, ReadFrom.ZONE_SESSION), sharded.first
    client, moves = router.reader(key), sharded.primary().node.moves
    export = moves.start({key_slot(key.encode())}, SECOND_SHARD)
    sharded.run(READ_LEASE_US + MOMENT)
    assert export.phase is Phase.CATCH_UP and not moves.table.held
    assert sharded.client(sharded.primary()).call("SET", key, "new") == b"OK"
    assert router.run(client, ("GET", key)) == ([b"new"], {"zone": 1})
    sharded.run_until(lambda: moves.export is None, SECOND)
    assert not export.trouble


def test_session_obeys_a_change_of_users_once_the_primary_stops_waiting(world):
    set_rules(world, app="~* +get")
    router = ZoneRouter(world, ReadFrom.ZONE_SESSION)
    client = router.reader("k", login=("AUTH", "app", "any"))
    cut_off(world, router)
    set_rules(world, app="~* +set")
    world.run_until(lambda: not world.primary().node.router_leases.is_waiting)
    assert text_code(client.call("GET", "k")) == "NOPERM"


def test_new_primary_moves_no_slot_while_a_read_lease_of_its_predecessor_may_last(sharded):
    """A router that cannot reach the predecessor would not notice the failover, and keep that lease."""
    router = ZoneRouter(sharded, ReadFrom.ZONE_SESSION)
    router.reader(sharded.first)
    router.stop_refreshing()
    successor, last_granted_us = third_member(sharded, router), sharded.now - MOMENT
    sharded.primary().node.transfer(successor.id)
    sharded.run_until(lambda: successor.node.is_primary)
    export = successor.node.moves.start({key_slot(sharded.first.encode())}, SECOND_SHARD)
    sharded.run(last_granted_us + READ_LEASE_US - sharded.now)
    assert export.phase is Phase.CATCH_UP
    sharded.run_until(lambda: not export.left, SECOND)


def test_forward_jump_of_the_clock_does_not_end_the_wait_for_read_leases(world):
    primary = world.primary()
    ZoneRouter(world, ReadFrom.ZONE_SESSION).reader("k")
    timers = []
    primary.host.call_later = lambda delay_us, callback: timers.append((delay_us, callback))
    primary.node.router_leases.on_users_changed()
    waited_us = -timers[0][0]  # the jump makes the first timer fire at once
    while timers:
        delay_us, callback = timers.pop()
        waited_us += delay_us
        assert primary.node.router_leases.is_waiting
        callback()
    assert waited_us >= 1.2 * READ_LEASE_US


def test_changes_do_not_wait_if_no_router_has_asked_for_a_read_lease(sharded):
    ZoneRouter(sharded, ReadFrom.ZONE).reader(sharded.first)
    leases = sharded.primary().node.router_leases
    set_rules(sharded, default="~* +@all")
    assert not leases.is_waiting and leases.maybe_end_for_move()


@pytest.mark.parametrize("asked", ["primary", "other router", "own router"])
def test_client_kill_idle_spares_a_client_that_reads_only_in_its_zone(world, asked):
    router = ZoneRouter(world)
    busy, idle = router.reader("k"), router.reader("k")
    other = MultiplexingRouter(world) if asked == "other router" else router
    other.router._last_id += 1_000_000  # all routers of a test draw the same random numbers
    for _ in range(16):
        assert router.run(busy, ("GET", "k")) == ([b"old"], {"zone": 1})
        world.run(SECOND // 4)
    asker = world.client(world.primary()) if asked == "primary" else other.client()
    assert asker.call("CLIENT", "KILL", "IDLE", 1) >= 1
    world.run(SECOND)
    assert (busy.closed, idle.closed) == (False, True)
