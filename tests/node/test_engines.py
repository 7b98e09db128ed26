"""How a node handles an engine that dies, lags, rejects commands, or is older than its peers' engines."""

from collections.abc import Callable, Sequence

import pytest

from azimuth.cluster.node import Node
from azimuth.cluster.raft.messages import TimeoutNow
from azimuth.cluster.raft.roles import RoleEvent
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.sim.model.replies import Refused
from azimuth.cluster.types import NodeId
from tests.support.node_world import Member, World, text_code
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


def test_an_engine_that_dies_alone_is_rebuilt_and_never_answers_meanwhile() -> None:
    world = World(seed=6)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v")
    primary.node.on_died("killed by the test")
    client.send("GET", "k")
    successor = world.primary()
    assert world.client(successor).call("GET", "k") == b"v"
    world.converge()


def test_asking_for_status_while_the_engine_boots_does_not_keep_it_from_serving() -> None:
    world = World(seed=1)
    for member in world.members.values():
        ask, replica = member.engine.ask_offset, member.node.replica

        def ask_unless_booting(ask: Callable[[], None] = ask, replica: ShardReplica = replica) -> None:
            # A booting engine has no connection, and drops the request
            if replica.serving is not Serving.BOOTING:
                ask()

        member.engine.ask_offset = ask_unless_booting  # type: ignore[method-assign]  # injects the fault
        replica.poll_offset()  # what the Admin service does for every Status
    world.primary(within_us=2_000_000)
    world.converge()


def test_losing_a_dedicated_lane_does_not_affect_commands_on_the_shared_lane() -> None:
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v")
    client.call("WATCH", "k")
    own = max(primary.engine._lanes)  # the newest
    client.send("GET", "k")
    client.send("PING", "after")
    primary.engine._lanes[own].end()
    world.run_until(lambda: len(client.replies) == 4)
    assert client.replies[2:] == [b"v", b"after"]
    client.send("MULTI")
    client.send("SET", "k", "mine")
    client.send("EXEC")  # the WATCH was lost with its connection
    world.run(1_000_000)
    assert client.replies[4:] == [b"OK", b"QUEUED", None]


def test_role_rejected_by_a_busy_engine_is_retried_on_every_lane() -> None:
    """After SCRIPT KILL the engine replies BUSY one more time."""
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v")
    engine, role = primary.engine, primary.engine.role

    def busy() -> object:
        raise Refused("BUSY Valkey is busy running a script.")

    engine.role = busy  # type: ignore[method-assign, assignment]  # injects the fault
    client.send("WATCH", "k")
    world.run(50_000)
    assert len(client.replies) == 1
    engine.role = role  # type: ignore[method-assign]
    world.run_until(lambda: client.replies[1:] == [b"OK"])


def test_oversized_effects_restart_the_engine_and_the_shard_stays_available() -> None:
    world = World(seed=3)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "{t}k", "old")
    for member in world.members.values():
        member.node.replica.batcher.entry_bytes_max = lambda: 1000
    client.send("MULTI")
    for number in range(10):
        client.send("SET", f"{{t}}{number}", "x" * 200)
    client.send("EXEC")
    world.run_until(lambda: len(client.replies) == 13)
    assert text_code(client.replies[-1]) == "ERR"
    assert "A script or transaction changed more than" in str(client.replies[-1])
    reader = world.client(world.primary())
    assert reader.call("GET", "{t}k") == b"old"
    assert reader.call("GET", "{t}0") is None
    assert reader.call("SET", "{t}k", "new") == b"OK"
    world.converge()


def write_and_crash_before_commit_is_known(world: World) -> Member:
    """Crash the primary after a write that is in every log, but that no other member knows to be
    committed."""
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "old")
    world.converge()
    others = [member for _, member in sorted(world.members.items()) if member is not primary]
    last = primary.node.raft.last_index
    client.send("SET", "k", "new")
    world.run_until(lambda: all(member.node.raft.last_index > last for member in others))
    world.isolate(primary.id)  # the new commit index does not get through
    world.run_until(lambda: all(member.storage.last_index > last for member in others))
    assert all(member.node.raft.commit_index < member.storage.last_index for member in others)
    world.crash(primary.id)
    world.heal()
    return primary


@pytest.mark.parametrize("seed", [0, 2, 3])  # seeds in which the commit index arrives late enough
def test_new_primary_applies_all_committed_entries_before_serving(seed: int) -> None:
    """This holds even if a tick runs between the commit and its delivery, in the same turn as the acks."""
    world = World(seed=seed)
    for member in world.members.values():

        def messages_and_tick(
            sender: NodeId,
            messages: Sequence[PeerMessage],
            node: Node = member.node,
            receive: Callable[[NodeId, Sequence[PeerMessage]], None] = member.node.on_peer_messages,
        ) -> None:
            receive(sender, messages)
            node.on_tick()

        member.node.on_peer_messages = messages_and_tick  # type: ignore[method-assign]
    crashed = write_and_crash_before_commit_is_known(world)
    assert world.client(world.primary()).call("GET", "k") == b"new"
    world.start(crashed.id)
    world.converge()


def test_a_new_primary_whose_engine_applies_nothing_lets_another_lead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client's script may keep the engine busy for half a minute."""
    world = World()
    primary = world.primary()
    world.converge()
    busy = next(member for _, member in sorted(world.members.items()) if member is not primary)
    monkeypatch.setattr(busy.engine, "feed", lambda data: None)
    assert world.client(primary).call("SET", "k", "v") == b"OK"
    primary.node.transfer(busy.id)
    world.run_until(lambda: busy.node.raft.is_leader)
    assert world.client(world.primary(within_us=5_000_000)).call("GET", "k") == b"v"


def test_a_new_primary_waits_for_an_engine_that_applies_slowly() -> None:
    """REPLICAOF NO ONE would discard bytes that were fed but not yet applied."""
    world = World(seed=2)
    for member in world.members.values():

        def feed_slowly(data: bytes, feed: Callable[[bytes], None] = member.engine.feed) -> None:
            world.at(world.now + 30_000, lambda: feed(data))

        member.engine.feed = feed_slowly  # type: ignore[method-assign]
    crashed = write_and_crash_before_commit_is_known(world)
    assert world.client(world.primary()).call("GET", "k") == b"new"
    world.start(crashed.id)
    world.converge()


def be_silent_until(world: World, member: Member, ready_us: int) -> None:
    """Delay the engine's offset replies until `ready_us`, like a real engine that is loading."""
    ask = member.engine.ask_offset
    member.engine.ask_offset = lambda: member.host.after(max(0, ready_us - world.now), ask)  # type: ignore[method-assign]


def moves_of_leadership(
    world: World, loading_us: dict[str, int], apart_us: int = 0, wait_us: int = 1_000_000
) -> int:
    """Cold-start the shard with engines that load for `loading_us`, and count leader changes until one
    serves."""
    client = world.client(world.primary())
    client.call("SET", "k", "v")
    world.converge()
    for node_id in loading_us:
        world.crash(node_id)
    begin = world.now
    for node_id, loads_us in loading_us.items():
        world.start(node_id)
        be_silent_until(world, world.members[NodeId(node_id)], begin + loads_us)
        world.run(apart_us)
    leaders = set()

    def serves() -> bool:
        members = [world.members[NodeId(node_id)] for node_id in loading_us]
        leaders.update((one.node.raft.term, one.id) for one in members if one.node.raft.is_leader)
        return any(one.node.replica.serving is Serving.PRIMARY for one in members)

    world.run_until(serves, within_us=60_000_000)
    assert world.now < begin + min(loading_us.values()) + wait_us, "the node that was ready first had to wait"
    return len(leaders) - 1


@pytest.mark.parametrize("seed", seeds(2, 8))
@pytest.mark.parametrize("apart_us", [0, 30_000], ids=["at once", "the first gossip is lost"])
def test_leaders_whose_engines_all_load_do_not_hand_over_in_circles(seed: int, apart_us: int) -> None:
    loading_us = {"0001-001": 9_000_000, "0001-002": 8_000_000, "0001-003": 10_000_000}
    assert moves_of_leadership(World(seed=seed), loading_us, apart_us) <= 1  # to the first that is ready


@pytest.mark.parametrize("seed", range(2))
def test_loading_leader_hands_over_although_it_missed_that_a_member_became_ready(seed: int) -> None:
    world = World(seed=seed, shards=8)  # with many peers, random gossip rarely reaches the leader
    deliver, was_loading, dropped_until_us = world.deliver, set(), {}

    def drop_first_announcement(sender: Member, to: NodeId, message: PeerMessage) -> None:
        if isinstance(message, Gossip) and sender.id == "0001-002" and sender.generation > generation:
            if message.loading:
                was_loading.add(to)
            elif to in was_loading and world.now <= dropped_until_us.setdefault(to, world.now):
                return
        deliver(sender, to, message)

    generation = world.members[NodeId("0001-002")].generation
    world.deliver = drop_first_announcement  # type: ignore[method-assign]
    loading_us = {"0001-001": 20_000_000, "0001-003": 20_000_000, "0001-002": 3_000_000}
    moves_of_leadership(world, loading_us, 300_000, wait_us=1_500_000)  # one more gossip interval
    assert dropped_until_us


@pytest.mark.parametrize("is_lost", [False, True], ids=["late", "lost"])
@pytest.mark.parametrize("is_promotion_slow", [False, True], ids=["loading", "slow promotion"])
def test_leader_that_becomes_ready_during_its_transfer_leaves_no_write_in_doubt(
    is_lost: bool, is_promotion_slow: bool
) -> None:
    world = World(seed=1)
    world.client(world.primary()).call("SET", "k", "v")
    world.converge()
    deliver, held, old = world.deliver, [], world.primary()
    others = [member for member in world.members.values() if member is not old]

    def hold_timeout_now(sender: Member, to: NodeId, message: PeerMessage) -> None:
        if isinstance(message, TimeoutNow):
            held.append((sender, to, message))
        else:
            deliver(sender, to, message)

    world.deliver = hold_timeout_now  # type: ignore[method-assign]
    promotions = []
    for member in others:
        if is_promotion_slow:
            promote = member.engine.promote
            member.engine.promote = lambda promote=promote: promote() if held else promotions.append(promote)
        else:
            member.node.replica.may_promote = lambda: bool(held)
    world.crash(old.id)
    world.run_until(lambda: bool(held))
    if is_promotion_slow:
        promotions.pop()()
    client = world.client(held[0][0])
    client.send("SET", "k", "new")
    world.run(50_000)
    if not is_lost:
        deliver(*held[0])
    world.run_until(lambda: bool(client.replies))
    assert text_code(client.replies[0]) == ("" if is_lost else "MOVED")


def test_feed_that_breaks_inside_an_entry_resumes_at_the_same_offset() -> None:
    world = World(seed=12)
    primary = world.primary()
    client = world.client(primary)
    client.call("RPUSH", "list", "first")
    world.converge()
    replica = next(member for _, member in sorted(world.members.items()) if member is not primary)
    feed = replica.engine.feed

    def feed_one_command(data: bytes) -> None:
        replica.engine.feed = feed  # type: ignore[method-assign]
        feed(data[: data.index(b"*3", 1) + 5])  # and a piece of the second
        replica.engine.break_feed()

    replica.engine.feed = feed_one_command  # type: ignore[method-assign]
    for number in range(5):
        client.send("RPUSH", "list", number)
    world.run_until(lambda: len(client.replies) == 6)
    world.converge()
    reader = world.client(replica)
    reader.call("READONLY")
    assert reader.call("LRANGE", "list", 0, -1) == [b"first", b"0", b"1", b"2", b"3", b"4"]


def test_entries_truncated_by_a_newer_leader_make_the_engine_dirty() -> None:
    """The old primary has three uncommitted entries and the new leader's log is shorter, so nothing is ever
    committed at the last one's index."""
    world = World(seed=3)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "old")
    world.converge()
    world.isolate(primary.id)
    for number in range(3):
        client.send("SET", "k", f"{number}" * 40_000)
        world.run(5_000)
    assert len(primary.node.replica.batcher.inflight) == 3
    world.primary(but=primary.id)
    world.run(1_000_000)
    world.heal()
    world.converge()
    assert world.client(world.primary()).call("GET", "k") == b"old"


def test_commits_of_a_newer_leader_do_not_confirm_writes_of_an_old_primary() -> None:
    """A paused primary receives the newer term and its commits in one turn, and they extend beyond its own
    effects."""
    world = World(seed=3)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "old")
    world.converge()
    world.drop_percent = 100
    client.send("SET", "k", "lost")
    world.run_until(lambda: len(primary.node.replica.batcher.inflight) == 1)
    world.run(3_000)
    world.pause(primary.id)
    world.drop_percent = 0
    other = world.client(world.primary(but=primary.id))
    assert other.call("SET", "other", "x" * 1000) == b"OK"
    world.run(100_000)
    world.resume(primary.id)
    world.converge()
    assert other.call("GET", "k") == b"old"


@pytest.mark.parametrize("seed", range(6))
def test_leadership_lost_while_the_engine_is_being_promoted(seed: int) -> None:
    world = World(seed=seed)
    world.client(world.primary()).call("SET", "k", "v")
    world.converge()
    sent: list[Member] = []
    for _, member in sorted(world.members.items()):

        def promote(member: Member = member, promote: Callable[[], None] = member.engine.promote) -> None:
            sent.append(member)
            promote()

        member.engine.promote = promote  # type: ignore[method-assign]
    old = world.primary()
    world.crash(old.id)
    world.run_until(lambda: bool(sent))
    node = sent[0].node
    node.raft._become_follower(RoleEvent.QUORUM_LOST, node.raft.term, None)
    node._notice_role()
    assert node.replica.serving is Serving.DEMOTING
    world.start(old.id)
    world.run(2_000_000)
    world.converge()
    assert world.client(world.primary()).call("GET", "k") == b"v"


def world_with_engines(newer: Callable[[bool], bool]) -> tuple[World, Member]:
    """Return a world with mixed engine versions, and its first leader. `newer(leads)` decides whether a node
    has the newer version."""
    first = World(seed=21).primary().id
    world = World(seed=21)
    for member in world.members.values():
        version = "model 9.1" if newer(member.id == first) else "model 9.0"

        def on_booted(
            said: str, command_table: object, node: Node = member.node, version: str = version
        ) -> None:
            Node.on_booted(node, version, command_table)

        member.node.on_booted = on_booted  # type: ignore[method-assign, assignment]
    return world, world.members[first]


def test_engine_is_taken_out_of_service_by_effects_of_a_newer_version() -> None:
    """During an upgrade, an old engine must not try to apply commands that it may not know."""
    world, leader = world_with_engines(newer=lambda leads: leads)
    assert world.primary() is leader
    others = [member for member in world.members.values() if member is not leader]
    world.run_until(lambda: all(it.node.replica.serving is Serving.REPLICA for it in others))
    assert world.client(leader).call("SET", "k", "v") == b"OK"
    world.run_until(lambda: all(it.node.replica.outdated for it in others))
    assert not any(it.engine.is_running or it.node.replica.serving is not Serving.BOOTING for it in others)
    assert world.client(leader).call("SET", "k", "w") == b"OK", "their logs and votes still count"


def test_newer_engine_applies_effects_of_an_older_version() -> None:
    world, leader = world_with_engines(newer=lambda leads: not leads)
    world.client(world.primary()).call("SET", "k", "v")
    world.converge()
    world.crash(leader.id)
    assert world.client(world.primary(but=leader.id)).call("GET", "k") == b"v"
