"""The guarantees that clients get when a primary fails. Whole nodes on virtual time."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import pytest

from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node import Node
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Gossip, MembersRecord
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.shard.routing.slot_ownership import Ownership, Run, Since
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import NodeId, ShardId
from tests.support.node_world import Member, World, text, text_code
from tests.support.seeds import seeds


def test_a_write_is_acknowledged_after_a_majority_holds_it() -> None:
    world = World()
    primary = world.primary()
    client = world.client(primary)
    assert client.call("SET", "k", "v") == b"OK"
    holders = [
        member
        for member in world.members.values()
        if any(b"\r\nk\r\n" in entry.payload for entry in member.storage._entries)
    ]
    assert len(holders) >= 2
    assert client.call("GET", "k") == b"v"
    world.converge()


def test_without_a_majority_nothing_is_acknowledged_and_nothing_is_shown() -> None:
    world = World()
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "old")
    world.isolate(primary.id)
    client.send("SET", "k", "new")
    client.send("GET", "k")
    world.run(50_000)
    assert client.replies == [b"OK"]
    successor = world.primary(but=primary.id)
    assert world.client(successor).call("GET", "k") == b"old"
    world.run_until(lambda: len(client.replies) == 3)
    assert text(client.replies[1]).startswith("INDOUBT")
    assert text(client.replies[2]).startswith("TRYAGAIN")
    world.heal()
    world.converge()
    assert world.client(world.primary()).call("GET", "k") == b"old"


def test_deposed_primary_with_uncommitted_writes_is_rebuilt() -> None:
    world = World(seed=3)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "a", "1")
    world.run(200_000)
    world.isolate(primary.id)
    client.send("SET", "a", "lost")
    world.primary(but=primary.id)
    world.heal()
    world.converge()
    assert primary.node.replica.serving is Serving.REPLICA
    reader = world.client(primary)
    assert reader.call("READONLY") == b"OK"
    assert reader.call("GET", "a") == b"1"


@pytest.mark.parametrize("seed", range(5))
def test_acknowledged_writes_survive_a_power_cut_of_everything(seed: int) -> None:
    world = World(seed=seed)
    client = world.client(world.primary())
    for number in range(20):
        assert client.call("RPUSH", "list", f"v{number}") == number + 1
    for node_id in sorted(world.members):
        world.crash(node_id)
    order = sorted(world.members)
    world.rng.shuffle(order)
    for node_id in order:
        world.start(node_id)
        world.run(world.rng.randint(0, 300_000))
    reader = world.client(world.primary())
    assert reader.call("LRANGE", "list", 0, -1) == [f"v{number}".encode() for number in range(20)]
    world.converge()


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(2, 12))
def test_counters_count_once_through_crashes_and_partitions(seed: int) -> None:
    world = World(seed=100 + seed)
    world.drop_percent = seed % 4
    acked = in_doubt = 0
    highest = 0
    for turn in range(8):
        primary = world.primary()
        client = world.client(primary)
        for _ in range(5):
            client.send("INCR", "n")
        world.run(world.rng.randint(0, 3_000))
        victim = primary.id if world.rng.random() < 0.7 else world.rng.choice(sorted(world.members))
        how = world.rng.choice(["crash", "isolate", "pause"])
        getattr(world, how)(victim)
        world.run(1_500_000)
        world.heal()
        if how == "crash":
            world.start(victim)
        elif how == "pause":
            world.resume(victim)
        world.run(500_000)
        answered = [reply for reply in client.replies if isinstance(reply, int)]
        assert all(later > earlier for earlier, later in zip([highest, *answered], answered, strict=False)), (
            turn
        )
        acked += len(answered)
        definite = sum(
            1 for reply in client.replies if text_code(reply) in ("MOVED", "CLUSTERDOWN", "TRYAGAIN")
        )
        in_doubt += 5 - len(answered) - definite
        highest = max([highest, *answered])
    world.drop_percent = 0
    final = int(bytes(world.client(world.primary()).call("GET", "n") or b"0"))  # type: ignore[call-overload]
    assert acked <= final <= acked + in_doubt
    assert final >= highest
    world.converge()


def test_a_paused_primary_that_wakes_serves_nothing_stale() -> None:
    world = World(seed=8)
    old = world.primary()
    client = world.client(old)
    client.call("SET", "k", "old")
    world.pause(old.id)
    new = world.primary(but=old.id)
    assert world.client(new).call("SET", "k", "new") == b"OK"
    # The GET waits in the socket buffer of the paused node, and is its first input after resuming.
    client.send("GET", "k")
    world.resume(old.id)
    world.run_until(lambda: len(client.replies) == 2)
    assert text_code(client.replies[1]) in ("TRYAGAIN", "MOVED", "CLUSTERDOWN")
    world.converge()


def test_a_replica_that_restarts_serves_nothing_older_than_before() -> None:
    world = World(seed=12)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v")
    world.converge()
    replica = next(member for _, member in sorted(world.members.items()) if member is not primary)
    world.crash(replica.id)
    world.isolate(replica.id)
    world.start(replica.id)
    reader = world.client(replica)
    assert reader.call("READONLY") == b"OK"
    # The replica has the entry but cannot know whether it was committed. It must not serve an empty engine.
    assert text_code(reader.call("GET", "k")) in ("LOADING", "CLUSTERDOWN")
    world.heal()
    world.converge()
    assert reader.call("GET", "k") == b"v"


def test_a_whole_cluster_that_restarts_has_no_replica_that_serves_an_empty_engine() -> None:
    world = World(seed=13)
    world.client(world.primary()).call("SET", "k", "v")
    world.converge()
    for node_id in sorted(world.members):
        world.crash(node_id)
    for node_id in sorted(world.members):
        world.start(node_id)
    readers = [world.client(member) for _, member in sorted(world.members.items())]
    for reader in readers:
        reader.send("READONLY")
    for _ in range(200):
        world.run(5_000)
        for reader in readers:
            reader.send("GET", "k")
    world.run(2_000_000)
    values = [reply for reader in readers for reply in reader.replies[1:]]
    assert b"v" in values
    assert None not in values


def test_planned_failover_loses_nothing_and_leaves_no_client_in_doubt() -> None:
    world = World(seed=5)
    primary = world.primary()
    client = world.client(primary)
    for _ in range(20):
        client.send("INCR", "n")
    world.run(500)
    to = primary.node.transfer(None)
    for _ in range(20):
        client.send("INCR", "n")
    successor = world.primary(but=primary.id)
    assert successor.id == to
    world.run_until(lambda: len(client.replies) == 40)
    assert client.replies[:20] == list(range(1, 21))
    assert all(text_code(reply) == "MOVED" for reply in client.replies[20:] if not isinstance(reply, int))
    acked = sum(1 for reply in client.replies if isinstance(reply, int))
    assert world.client(successor).call("GET", "n") == str(acked).encode()
    world.converge()


def test_a_member_without_engine_hands_leadership_over() -> None:
    world = World(seed=1, replicas=0)
    primary = world.primary()
    assert primary.id == "0001-001"
    client = world.client(primary)
    client.call("SET", "k", "v")
    world.crash(primary.id)
    world.run(1_500_000)
    world.start(primary.id)
    assert world.client(world.primary(within_us=20_000_000)).call("GET", "k") == b"v"


def test_keys_of_another_shard_are_moved() -> None:
    world = World(seed=2, shards=3)
    first, second, third = (world.primary(f"000{number}") for number in (1, 2, 3))
    world.run(1_000_000)
    answers = {member.id: world.client(member).call("SET", "foo", "1") for member in (first, second, third)}
    assert sorted(text_code(reply) for reply in answers.values()) == ["", "MOVED", "MOVED"]
    owner = world.topology.shard_of_slot(12182)  # type: ignore[arg-type]  # the slot of "foo"
    leader = world.primary(owner.id)
    for node_id, reply in answers.items():
        if node_id != leader.id:
            assert text(reply) == f"MOVED 12182 127.0.0.1:{leader.node.spec.port}"
    assert text_code(world.client(first).call("MSET", "foo", 1, "bar", 2)) == "CROSSSLOT"


def test_new_primary_of_the_first_shard_copies_its_functions_to_the_other_shards() -> None:
    """Model engines have no functions, so the test fakes their replies."""
    restored: list[tuple[str, bytes]] = []

    def execute(node: Node, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        if words[1] == b"RESTORE":
            restored.append((node.node_id, words[2]))
        has = b"v1" if node.shard.id == "0001" else b"v0"
        on_reply(b"$2\r\n%s\r\n" % has if words[1] == b"DUMP" else b"+OK\r\n")

    world = World(seed=2, shards=2)
    dead = [world.primary(shard).id for shard in ("0001", "0002")]
    world.run(3_000_000)
    for node_id in dead:
        world.crash(node_id)
    for member in world.members.values():
        member.node._shard_host.execute = partial(execute, member.node)  # type: ignore[method-assign]
    world.run(10_000_000)
    assert restored == [(world.primary("0002").id, b"v1")]


def test_node_with_an_older_membership_asks_the_gossip_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node may know no other peer that still exists (seed 61069)."""
    world = World(seed=4)
    world.primary()
    sender, receiver = NodeId("0001-001"), world.members[NodeId("0001-002")].node
    answers: list[PeerMessage] = []
    monkeypatch.setattr(
        world, "deliver", lambda _, to, message: answers.append(message) if to == sender else None
    )
    receiver.on_peer_messages(sender, [Gossip((), members=((ShardId("0001"), 9),))])
    assert [type(answer) for answer in answers] == [Gossip]
    world.members[sender].node.on_members_record(
        MembersRecord(ShardId("0001"), 9, members_of(world.topology.nodes).encode())
    )
    monkeypatch.undo()
    world.members[sender].node.on_peer_messages(receiver.node_id, answers)
    world.run_until(lambda: receiver.roster.versions() == ((ShardId("0001"), 9),), 100_000)


def test_member_that_recovers_without_its_log_keeps_the_newest_membership() -> None:
    """The snapshot that the member receives may list members that have been removed."""
    world = World(seed=4)
    world.primary()
    one, two, three = world.topology.nodes
    four = replace(three, id=NodeId("0001-004"))
    node = world.members[one.id].node
    node.on_members_record(MembersRecord(node.shard.id, 9, members_of([one, two, four]).encode()))
    node._recovering = True
    node._build(node.replica.engine, [])
    assert node.raft.recovery is not None
    assert node.raft.recovery.others() == [two.id, four.id]


@pytest.mark.nightly
def test_no_client_is_redirected_to_a_journal_only_node() -> None:
    world = World(seed=3, shards=2, replicas=0)
    client = world.client(world.primary("0001"))
    second = world.primary("0002")
    key = next(key for key in map(str, range(100)) if second.node.clients.owns(key_slot(key.encode())))
    world.run(1_000_000)
    assert text(client.call("GET", key)).endswith(f":{second.node.spec.port}")
    world.crash(second.id)
    journals = {f"{node.host}:{node.port}" for node in world.topology.nodes if node.journal_only}
    for _ in range(10):
        world.run(500_000)
        assert text(client.call("GET", key)).split()[-1] not in journals


def test_a_transaction_is_all_or_nothing_and_in_one_entry() -> None:
    world = World(seed=4)
    client = world.client(world.primary())
    assert client.call("MULTI") == b"OK"
    assert client.call("SET", "{t}a", 1) == b"QUEUED"
    assert client.call("INCR", "{t}b") == b"QUEUED"
    assert client.call("EXEC") == [b"OK", 1]
    entries = [entry.payload for entry in world.primary().storage._entries if b"MULTI" in entry.payload]
    assert len(entries) == 1 and entries[0].endswith(b"EXEC\r\n")
    client.call("MULTI")
    assert text_code(client.call("NOSUCH")) == "ERR"
    assert text_code(client.call("EXEC")) == "EXECABORT"
    client.call("MULTI")
    client.call("SET", "{t}a", 2)
    assert client.call("DISCARD") == b"OK"
    assert client.call("GET", "{t}a") == b"1"


def test_watch_sees_changes_of_others() -> None:
    world = World(seed=4)
    primary = world.primary()
    one, other = world.client(primary), world.client(primary)
    assert one.call("WATCH", "k") == b"OK"
    other.call("SET", "k", "other")
    one.call("MULTI")
    one.call("SET", "k", "one")
    assert one.call("EXEC") is None
    assert one.call("GET", "k") == b"other"
    one.call("WATCH", "k")
    one.call("MULTI")
    one.call("SET", "k", "one")
    assert one.call("EXEC") == [b"OK"]


def test_a_watch_does_not_survive_its_primary() -> None:
    world = World(seed=9)
    primary = world.primary()
    client = world.client(primary)
    client.call("WATCH", "k")
    world.isolate(primary.id)
    world.primary(but=primary.id)
    world.heal()
    world.run(1_000_000)
    client.call("MULTI")
    client.send("SET", "k", "v")
    world.run(2_000_000)
    client.send("EXEC")
    world.run(2_000_000)
    assert client.replies[-1] is None or text_code(client.replies[-1]) == "EXECABORT"


def test_replies_keep_the_order_of_a_mixed_pipeline() -> None:
    world = World(seed=7)
    client = world.client(world.primary())
    for number in range(50):
        client.send("SET", f"k{number}", number)
        client.send("PING", f"p{number}")
        client.send("GET", f"k{number}")
        client.send("MULTI")
        client.send("INCR", f"k{number}")
        client.send("EXEC")
        client.send("NOSUCH")
    world.run_until(lambda: len(client.replies) == 350)
    for number in range(50):
        got = client.replies[number * 7 : number * 7 + 7]
        assert got[:3] == [b"OK", f"p{number}".encode(), str(number).encode()]
        assert got[3:6] == [b"OK", b"QUEUED", [number + 1]]
        assert text_code(got[6]) == "ERR"


def test_expired_keys_go_through_the_log_without_any_client() -> None:
    world = World(seed=7)
    client = world.client(world.primary())
    client.call("SET", "k", "v", "PX", 100)
    world.run(2_000_000)
    world.converge()
    assert any(
        b"UNLINK" in entry.payload or b"DEL" in entry.payload for entry in world.primary().storage._entries
    )


def test_journal_only_node_makes_the_number_of_voters_odd() -> None:
    world = World(replicas=1)
    assert [node.journal_only for node in world.topology.shards[0].nodes] == [False, False, True]
    assert NodeId("0001-003") in world.journal_only


def test_effects_held_back_by_a_failed_transfer_are_proposed_afterwards() -> None:
    world = World(seed=5)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "short", "v", "PX", 60)
    target = next(member for _, member in sorted(world.members.items()) if member is not primary)
    world.run(20_000)
    world.pause(target.id)
    primary.node.transfer(target.id)
    world.run_until(lambda: primary.node.raft.transferring_to is not None)
    offset = primary.node.replica.commit_offset
    world.run(200_000)  # the key expires meanwhile
    assert primary.node.replica.batcher.tapped > offset == primary.node.replica.commit_offset
    world.run(3_000_000)
    assert primary.node.raft.is_leader
    assert client.call("GET", "other") is None
    assert primary.node.replica.commit_offset > offset
    world.resume(target.id)
    world.converge()


def test_planned_failover_waits_for_commands_that_are_on_their_way_to_the_engine() -> None:
    world = World(seed=5)
    primary = world.primary()
    client = world.client(primary)
    for _ in range(20):
        client.send("INCR", "n")
    client.let_node_read()
    primary.node.transfer(None)
    world.run_until(lambda: len(client.replies) == 20)
    assert client.replies == list(range(1, 21))
    assert world.client(world.primary(but=primary.id)).call("GET", "n") == b"20"


@pytest.mark.parametrize("name", ["RESET", "QUIT"])
def test_reset_and_quit_leave_a_transaction(name: str) -> None:
    world = World(seed=3)
    client = world.client(world.primary())
    client.call("MULTI")
    client.call("SET", "k", "v")
    assert client.call(name) == (b"RESET" if name == "RESET" else b"OK")
    assert client.closed == (name == "QUIT")
    if name == "RESET":
        assert client.call("GET", "k") is None


@pytest.mark.parametrize(("command", "code"), [(("SET", "k", "mine"), "INDOUBT"), (("GET", "k"), "TRYAGAIN")])
def test_lost_watch_gets_no_definite_error_if_its_transaction_may_have_written(command, code) -> None:
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("WATCH", "other")  # opens the client's own lane
    world.isolate(primary.id)
    world.client(primary).send("SET", "k", "uncommitted")  # so the reply to WATCH has to wait
    for words in (("WATCH", "k"), ("MULTI",), command, ("EXEC",)):
        client.send(*words)
    world.run_until(lambda: len(client.replies) == 5)
    assert [text_code(client.replies[at]) for at in (1, 4)] == [code, code]


def test_exec_fails_after_the_watch_connection_was_lost() -> None:
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("WATCH", "k")
    client.call("GET", "k")
    primary.node.lose_lanes()  # as when the engine closes the shared lane
    world.client(primary).call("SET", "k", "other")
    client.call("MULTI")
    client.call("SET", "k", "mine")
    assert client.call("EXEC") is None
    assert client.call("GET", "k") == b"other"


def test_restarted_replica_does_not_go_back_behind_unsynced_entries_that_it_served() -> None:
    """A replica may serve committed entries before its own disk has them, but must not go back after a power
    cut."""
    world = World(seed=12)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "old")
    world.converge()
    replica = next(member for _, member in sorted(world.members.items()) if member is not primary)
    world.slow_disks.add(replica.id)
    for number in range(20):  # too large for one message, so they arrive one after the other
        assert client.call("SET", "k", "x" * (600_000 + number)) == b"OK"
    reader = world.client(replica)
    reader.call("READONLY")
    world.run_until(lambda: reader.call("STRLEN", "k") == 600_019)
    world.crash(replica.id)
    world.slow_disks.clear()
    world.start(replica.id)
    reader = world.client(replica)
    reader.send("READONLY")
    for _ in range(1000):
        world.run(100)
        reader.send("STRLEN", "k")
    world.run(2_000_000)
    values = {reply for reply in reader.replies[1:] if isinstance(reply, int)}
    assert values == {600_019}


def test_a_command_for_another_lane_waits_for_the_replies_of_the_first() -> None:
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v")
    shared = primary.engine._lanes[max(primary.engine._lanes)]
    write = shared.write
    shared.write = lambda data: world.at(world.now + 20_000, lambda: write(data))  # type: ignore[method-assign]
    client.send("GET", "k")
    client.send("WATCH", "k")
    client.send("GET", "k")
    world.run_until(lambda: len(client.replies) == 4)
    assert client.replies[1:] == [b"v", b"OK", b"v"]


def test_transaction_sent_before_the_command_table_is_known_stays_atomic(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clients pipeline a transaction. If MULTI were rejected, the following commands would run individually,
    although the client would conclude that none had run."""
    monkeypatch.setattr(World, "native", False)  # the native path never serves without the table
    world = World()
    primary = world.primary()
    client = world.client(primary)
    table, primary.node.clients.table = primary.node.clients.table, None
    for words in (("MULTI",), ("RPUSH", "k", "a"), ("EXEC",), ("MULTI",), ("RPUSH", "k", "b"), ("EXEC",)):
        client.send(*words)
    world.run_until(lambda: len(client.replies) == 2)  # the wait for a primary has timed out
    primary.node.clients.table = table
    world.run_until(lambda: len(client.replies) == 6)
    assert client.replies[0] == client.replies[3] == b"OK"
    assert text(client.replies[1]).startswith("CLUSTERDOWN")
    assert text(client.replies[2]).startswith("EXECABORT")
    assert client.replies[4:] == [b"QUEUED", [1]]
    assert client.call("LRANGE", "k", 0, -1) == [b"b"]


def test_commands_waiting_for_a_primary_are_retried_only_when_that_may_help(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Retrying thousands of clients a hundred times a second would saturate the node."""
    tries = 0
    retry = Session.retry

    def counted(session: Session) -> bool:
        nonlocal tries
        tries += 1
        return retry(session)

    world = World()
    alone, *others = (member for member in world.members.values() if member is not world.primary())
    client = world.client(alone)
    others.append(world.primary())
    for member in others:
        world.crash(member.id)
    world.run_until(lambda: alone.node.raft.leader is None)
    monkeypatch.setattr(Session, "retry", counted)
    client.send("GET", "k")
    world.run_until(lambda: client.replies != [], within_us=1_100_000)
    assert text_code(client.replies[0]) == "CLUSTERDOWN"
    assert tries < 5
    client.send("GET", "k")
    for member in others:
        world.start(member.id)
    world.run_until(lambda: len(client.replies) == 2, within_us=1_100_000)
    assert text_code(client.replies[1]) != "CLUSTERDOWN", "served, or sent to the primary"


def test_planned_failover_redirects_blocked_commands() -> None:
    world = World(seed=5)
    primary = world.primary()
    blocked = world.client(primary)
    blocked.send("BLPOP", "queue", 0)
    world.run(20_000)
    assert primary.node.transfer(None)
    successor = world.primary(but=primary.id)
    world.run_until(lambda: len(blocked.replies) == 1)
    assert text(blocked.replies[0]).startswith("MOVED "), (
        "not executed, and a client that follows blocks there"
    )
    there = world.client(successor)
    there.send("BLPOP", "queue", 0)
    world.run(20_000)
    assert world.client(successor).call("RPUSH", "queue", "a") == 1
    world.run_until(lambda: there.replies == [[b"queue", b"a"]])


def test_command_for_a_slot_of_an_unknown_shard_waits_until_the_shard_is_known() -> None:
    """Updates of slots and of shards arrive separately. A GET in between must not crash the node."""
    world = World(shards=2)
    member = world.primary()
    client = world.client(member)
    slot = key_slot(b"k")
    update = Ownership([Run(slot, slot, Since(1, ShardId("0003")))])
    member.node.moves.learn_update(update)
    client.send("GET", "k")
    world.run(20_000)
    assert client.replies == []
    place = world.topology.nodes[0]
    new = replace(place, id=NodeId("0003-001"), shard=ShardId("0003"), port=7100, peer_port=17100)
    world.members[new.id] = Member(new.id)
    member.node.on_members_record(MembersRecord(ShardId("0003"), 1, members_of([new]).encode()))
    world.run_until(lambda: bool(client.replies), within_us=100_000)
    assert text(client.replies[0]) == f"MOVED {slot} 127.0.0.1:7100"


def test_removed_member_is_notified_at_once() -> None:
    """Soon no node will send to the removed member, so gossip cannot be relied on."""
    world = World(replicas=4)
    primary = world.primary()
    gone, other, *_ = (member for member in world.members.values() if member is not primary)
    change = Change([], [gone.id, other.id], allow_unsafe_placement=True)
    world.run_until(lambda: not primary.node.member_changes.advance(change, can_serve=True))
    world.run(10_000)
    assert gone.node.roster.was_removed


@pytest.mark.parametrize("read_mode", ["lease", "quorum"])
def test_read_runs_raft_only_if_it_needs_a_read_index_round(
    read_mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(read_mode=read_mode)
    primary = world.primary()
    client, node = world.client(primary), primary.node
    assert client.call("SET", "k", "v") == b"OK"
    world.run(100_000)
    touches, touch = [], node.touch
    monkeypatch.setattr(node, "touch", lambda: (touches.append(world.now), touch()))
    monkeypatch.setattr(node, "_touch_if_needed", lambda: None)  # so that no tick or message does the work
    client.send("STRLEN", "k")
    world.run_until(lambda: bool(touches) or client.replies[-1:] == [1])
    assert bool(touches) == (read_mode == "quorum")
