"""What sessions may ask beside their data, at bad moments. Whole nodes on virtual time, model engines.

Each of these failed once. The file is long because the cases are many; each stands alone.
"""

import hashlib

import hiredis
import pytest

from azimuth.cluster.shard.acl import BY_TOKEN, Access, User
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model.engine import ModelEngine, ModelLane, _State
from azimuth.cluster.sim.model.replies import OK, Refused, Reply
from tests.support.node_world import Client, Member, World, text_code

SECOND = 1_000_000
Words = tuple[str | int, ...]


def pack(*commands: Words) -> bytes:
    return b"".join(hiredis.pack_command(words) for words in commands)  # type: ignore[arg-type]  # stub: one-tuples


@pytest.fixture
def world() -> World:
    found = World()
    found.primary()
    found.converge()
    return found


@pytest.fixture
def primary(world: World) -> Member:
    return world.primary()


@pytest.fixture
def replica(world: World, primary: Member) -> Member:
    return next(member for _, member in sorted(world.members.items()) if member is not primary)


@pytest.fixture
def client(world: World, primary: Member) -> Client:
    return world.client(primary)


def heard(world: World, client: Client, *commands: Words, within_us: int = SECOND) -> list[object]:
    """What it hears after these, sent one after the other."""
    had = len(client.replies)
    for words in commands:
        client.send(*words)
    world.run(within_us)
    return client.replies[had:]


def test_tracking_that_a_busy_engine_has_refused_is_switched_on_again(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No client hears of that refusal: the connection is a new one, in place of one that was lost."""
    answers: list[Reply] = [OK, Refused("BUSY Valkey is busy running a script."), OK]
    others = connection_commands.HANDLERS[b"client"]

    def answer(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        return answers.pop(0) if argv[1].lower() == b"tracking" else others(engine, lane, argv)

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", answer)
    heard(world, client, ("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("SET", "k", 1))
    client.session._own_lane_lost()
    assert heard(world, client, ("GET", "k"))[0] == b"1"
    world.run(2 * SECOND)
    assert b"1" in heard(world, client, ("GET", "k"))
    assert answers == []


def test_a_pipeline_of_messages_at_a_replica_ends_no_node(world: World, replica: Member) -> None:
    publisher = world.client(replica)
    publisher.session.receive(pack(("PUBLISH", "ch", "m")) * 500)
    world.run(SECOND)
    assert publisher.replies == [0] * 500


def test_functions_may_be_changed_through_any_node(world: World, primary: Member, replica: Member) -> None:
    """A client that has not yet heard of a failover sends them to what was the primary."""
    command = "FUNCTION", "LOAD", "#!lua name=a"
    at_primary, at_replica = (heard(world, world.client(member), command) for member in (primary, replica))
    assert (
        str(at_replica) == str(at_primary) and len(at_replica) == 1
    )  # the model engine has no functions, and says so


def test_a_client_that_is_expelled_hears_nothing_of_what_was_in_flight_afterwards(
    world: World, primary: Member, client: Client
) -> None:
    """Its connection may live on for a while, until it has taken what was written."""
    client.send("SET", "a", 1)
    world.client(primary).send("CLIENT", "KILL", "ID", client.session.id)
    world.run(SECOND)
    assert [str(reply).split()[0] for reply in client.replies] == ["INDOUBT"]


def test_clients_are_listed_and_ended_by_what_they_are(world: World, primary: Member, client: Client) -> None:
    for name, library in (("worker", "jedis"), ("watcher", "redis-py")):
        other = world.client(primary)
        other.call("CLIENT", "SETNAME", name)
        other.call("CLIENT", "SETINFO", "LIB-NAME", library)
    other.call("SUBSCRIBE", "ch")

    def listed(*filters: str | int) -> list[bytes]:
        reply = client.call("CLIENT", "LIST", *filters)
        assert isinstance(reply, bytes), reply
        return [line.split(b" name=")[1].split()[0] for line in reply.splitlines() if b" name= " not in line]

    assert listed() == [b"worker", b"watcher"]
    assert listed("TYPE", "pubsub") == listed("LIB-NAME", "redis-py") == [b"watcher"]
    assert listed("ID", 98, other.session.id, 99) == listed("ID", other.session.id) == [b"watcher"]
    assert listed("USER", "default", "NAME", "worker", "SKIPME", "yes") == [b"worker"]
    assert listed("ID", 99) == []
    for filters, complaint in (
        (("TYPE", "robot"), "Unknown client type 'robot'"),
        (("USER", "nobody"), "No such user 'nobody'"),
        (("ID", "x"), "syntax error"),
        (("NAME", "x", "ID"), "syntax error"),
        (("COLOUR", "red"), "syntax error"),
    ):
        for verb in ("LIST", "KILL"):
            assert complaint in str(client.call("CLIENT", verb, *filters)), (verb, filters)
    assert client.call("CLIENT", "KILL", "NAME", "watcher") == 1
    world.run(SECOND)
    assert other.closed


def test_a_replica_answers_transactions_that_only_read(
    world: World, primary: Member, replica: Member, client: Client
) -> None:
    assert client.call("SET", "a", 1) == b"OK"
    world.converge()
    reader = world.client(replica)
    assert heard(world, reader, ("MULTI",), ("PING",), ("EXEC",))[-1] == [b"PONG"]
    assert "MOVED" in str(heard(world, reader, ("MULTI",), ("GET", "a"), ("EXEC",))[1])
    reader.call("READONLY")
    assert heard(world, reader, ("MULTI",), ("GET", "a"), ("EXEC",))[-1] == [b"1"]
    assert heard(world, reader, ("WATCH", "a"), ("MULTI",), ("GET", "a"), ("EXEC",))[-1] == [b"1"]
    assert "MOVED" in str(heard(world, reader, ("MULTI",), ("SET", "a", 2), ("EXEC",))[1])


def test_a_transaction_of_too_many_commands_is_refused_whole(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hundreds of thousands of small ones keep a node busy for longer than an election."""
    monkeypatch.setattr("azimuth.cluster.front.session.transaction.TRANSACTION_COMMANDS_MAX", 3)
    increment = ("INCR", "n")
    assert heard(world, client, ("MULTI",), *[increment] * 3, ("EXEC",))[-1] == [1, 2, 3]
    *_, refusal, ended = heard(world, client, ("MULTI",), *[increment] * 4, ("EXEC",))
    assert "transaction exceeds 3 commands" in str(refusal) and "EXECABORT" in str(ended)
    assert client.call("GET", "n") == b"3"


def test_a_client_that_has_closed_its_side_takes_no_jobs(
    world: World, primary: Member, client: Client
) -> None:
    client.session.receive(pack(("SET", "a", 1), ("BLPOP", "q", 0)))
    assert client.session.end_of_input(), "the reply to SET may still be wanted"
    world.run(5 * SECOND)
    assert client.closed and client.replies == [b"OK"]
    other = world.client(primary)
    assert other.call("RPUSH", "q", "job") == 1
    world.run(SECOND)
    assert other.call("LRANGE", "q", 0, -1) == [b"job"]


def test_a_client_that_speaks_to_a_node_that_is_about_to_end_gets_its_reply_and_the_end(
    world: World, primary: Member, replica: Member
) -> None:
    """Both at once, so that nothing more is said to a node that will not answer."""
    writes, reads, queues = (world.client(replica) for _ in range(3))
    assert reads.call("READONLY") == b"OK"
    assert queues.call("MULTI") == b"OK"
    replica.node.clients.dismiss_all()
    assert not (writes.closed or reads.closed)
    writes.session.receive(pack(("SET", "a", 1), ("SET", "a", 2)))
    assert [str(reply).split()[0] for reply in writes.replies] == ["MOVED", "MOVED"] and writes.closed
    assert reads.call("GET", "a") is None and reads.closed
    late = world.client(replica)
    assert late.call("PING") == b"PONG" and late.closed
    queues.call("GET", "a")
    assert not queues.closed, "it is in the middle of something"
    replica.node.clients.disconnect_all()
    assert queues.closed


def test_a_blocked_client_takes_no_job_while_its_connection_closes(
    world: World, primary: Member, client: Client
) -> None:
    client.send("BLPOP", "q", 0)
    world.run(SECOND)
    assert client.session.may_block and not client.session.end_of_input()
    other = world.client(primary)
    assert other.call("RPUSH", "q", "job") == 1
    assert other.call("LRANGE", "q", 0, -1) == [b"job"]


def test_a_client_that_leaves_during_a_pause_is_gone(world: World, primary: Member, client: Client) -> None:
    assert client.call("CLIENT", "PAUSE", 3_600_000) == b"OK"
    waiting = world.client(primary)
    waiting.send("GET", "a")
    assert not waiting.session.end_of_input()


def test_a_longer_pause_is_one_for_clients_that_wait_already(
    world: World, primary: Member, client: Client
) -> None:
    other = world.client(primary)
    other.call("CLIENT", "PAUSE", 500, "WRITE")
    client.send("GETDEL", "a")
    world.run(SECOND // 4)
    other.call("CLIENT", "PAUSE", 10_000)
    world.run(3 * SECOND)
    assert client.replies == []
    world.run(8 * SECOND)
    assert client.replies == [None]


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ([("CLIENT", "REPLY", "SKIP"), ("CLIENT", "REPLY", "OFF"), ("PING",)], []),
        ([("CLIENT", "REPLY", "SKIP"), ("CLIENT", "REPLY", "SKIP"), ("SET", "a", 1), ("ECHO", "x")], [b"x"]),
        ([("CLIENT", "REPLY", "SKIP"), ("SET", "a", "x" * (9 << 20)), ("ECHO", "x")], [b"x"]),
        ([("CLIENT", "REPLY", "SKIP"), ("NOSUCH",), ("ECHO", "x")], [b"x"]),
    ],
)
def test_one_reply_is_skipped_and_no_other(
    world: World, client: Client, commands: list[Words], replies: list[object]
) -> None:
    assert heard(world, client, *commands) == replies


def test_a_skipped_command_that_a_failover_takes_along_is_still_the_only_one(
    world: World, primary: Member, client: Client
) -> None:
    assert heard(world, client, ("CLIENT", "REPLY", "SKIP"), ("BLPOP", "q", 0)) == []
    primary.node.transfer(None)
    world.run(3 * SECOND)
    assert heard(world, client, ("ECHO", "x")) == [b"x"]


def test_what_stands_before_a_command_that_blocks_is_answered_first(
    world: World, primary: Member, client: Client
) -> None:
    client.session.receive(pack(("WATCH", "a"), ("BLPOP", "q", 0)))
    world.run(SECOND)
    assert client.replies == [b"OK"]
    primary.node.transfer(None)
    world.run(3 * SECOND)
    assert str(client.replies[1]).startswith("MOVED ")


def test_inside_a_transaction_a_client_is_known_by_the_id_that_we_gave_it(
    world: World, primary: Member, client: Client
) -> None:
    """The engine would take our number for one of its own."""
    client.send("BLPOP", "q", 0)
    world.run(SECOND)
    other = world.client(primary)
    assert heard(world, other, ("MULTI",), ("CLIENT", "UNBLOCK", 999), ("EXEC",))[-1] == [0]
    assert client.replies == []
    unblock = "CLIENT", "UNBLOCK", client.session.id
    assert heard(world, other, ("MULTI",), unblock, ("EXEC",))[-1] == [1]
    assert client.replies == [None]


def test_a_client_that_had_no_subscription_left_may_subscribe_to_another_engine(
    world: World, replica: Member
) -> None:
    listener = world.client(replica)
    assert listener.call("SUBSCRIBE", "ch") == [b"subscribe", b"ch", 1]
    assert listener.call("UNSUBSCRIBE", "ch") == [b"unsubscribe", b"ch", 0]
    replica.engine.crash("by the test")
    world.run(10 * SECOND)
    world.converge()
    assert listener.call("SUBSCRIBE", "ch") == [b"subscribe", b"ch", 1]


def test_when_names_begin_to_matter_every_client_has_to_say_theirs(
    world: World, primary: Member, client: Client
) -> None:
    """Their connections to the engine have the rights of before."""
    assert client.call("SET", "a", 1) == b"OK"
    primary.node.propose_access(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run_until(lambda: primary.node.users.access.version == 1)
    world.run(10_000)
    assert client.closed


def test_a_client_that_does_not_take_its_last_replies_is_cut_off(world: World, client: Client) -> None:
    aborted = []
    client.abort = lambda: aborted.append(True)  # type: ignore[method-assign]
    client.session.disconnect()
    world.run(12 * SECOND)
    assert aborted


def slow_engine(world: World, member: Member) -> None:
    """What it says takes a while, so that something can happen meanwhile."""
    member.engine._defer = lambda act: member.node.host.after(300, act)  # type: ignore[attr-defined]


def test_redirected_invalidations_end_with_the_engine_that_knew_what_was_read(
    world: World, primary: Member, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client would read on and trust in being told."""
    said: list[bytes] = []
    others = connection_commands.HANDLERS[b"client"]

    def listen(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        if argv[1].lower() != b"tracking":
            return others(engine, lane, argv)
        said.append(argv[-1])
        return OK

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", listen)
    listener = world.client(primary)
    listener.call("HELLO", 3)
    number = listener.session.id
    assert "does not exist" in str(client.call("CLIENT", "TRACKING", "ON", "REDIRECT", 99))
    assert client.call("CLIENT", "TRACKING", "ON", "redirect", number) == b"OK"
    assert len(said) == 1
    client.call("MULTI")
    refused = client.call("CLIENT", "TRACKING", "ON", "REDIRECT", number)
    assert str(refused) == "ERR REDIRECT is not supported inside a transaction"
    primary.node.transfer(None)
    world.run(SECOND)
    assert client.closed and listener.replies[-1] == [b"invalidate", None]
    assert not listener.closed


def test_a_shared_lane_on_which_the_engine_speaks_unasked_is_given_up(
    world: World, primary: Member, client: Client
) -> None:
    client.call("HELLO", 3)
    assert client.call("SET", "a", "1") == b"OK"
    for lane in list(primary.engine._lanes.values()):
        if lane.resp3:
            lane.say(b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n")
    world.run(SECOND)
    assert heard(world, client, ("GET", "a"), ("ECHO", "x")) == [b"1", b"x"]


def test_an_engine_that_boots_is_told_its_users_on_one_connection(
    world: World, primary: Member, replica: Member
) -> None:
    """A tick may come between its socket and the word that it has booted."""
    primary.node.propose_access(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run(SECOND)
    slow_engine(world, replica)
    replica.engine.crash("by the test")
    world.run_until(lambda: replica.engine._state is _State.BOOTING)
    world.run(250)
    replica.node.on_tick()
    world.run(SECOND)
    assert replica.node.users.engine is not None and replica.node.users.engine.version == 1


def test_a_subscription_that_is_lost_is_one_error(world: World, primary: Member, client: Client) -> None:
    client.call("HELLO", 3)
    slow_engine(world, primary)
    client.send("SUBSCRIBE", "a", "b", "c")
    world.run(100)
    had = len(client.replies)
    primary.engine.crash("by the test")
    world.run(1_000)
    client.send("ECHO", "mine")
    world.run(10 * SECOND)
    assert [str(reply).split(" ")[0] for reply in client.replies[had:-1]] == ["TRYAGAIN"]
    assert client.replies[-1] == b"mine"


def test_a_client_that_logs_in_as_another_hears_what_the_other_may_hear(
    world: World, primary: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: dict[ModelLane, bytes] = {}
    subscribed: list[tuple[bytes, bytes]] = []
    execute = ModelEngine.execute

    def with_names(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        if argv[0] == b"AUTH":
            names[lane] = argv[1]
        elif argv[0].upper() == b"SUBSCRIBE":
            subscribed.append((names[lane], argv[1]))
        return OK if argv[0] in (b"AUTH", b"ACL") else execute(engine, lane, argv)

    monkeypatch.setattr(ModelEngine, "execute", with_names)
    rules = "~* &* +@all"
    primary.node.propose_access(Access(1, {name: User(name, rules) for name in ("alice", "bob")}))
    world.run(SECOND)
    client = world.client(primary)
    client.call("HELLO", 3, "AUTH", "alice", "x")
    client.call("SUBSCRIBE", "one")
    client.call("HELLO", 3, "AUTH", "bob", "x")
    world.run(SECOND)
    client.call("SUBSCRIBE", "two")
    assert [name.endswith(b"alice") for name, _ in subscribed] == [True, False, False]
    assert [channel.lower() for _, channel in subscribed] == [b"one", b"one", b"two"]


def test_a_planned_failover_waits_for_a_transaction_on_its_way(
    world: World, primary: Member, client: Client
) -> None:
    for words in (("WATCH", "k"), ("MULTI",), ("SET", "k", 1)):
        client.call(*words)
    slow_engine(world, primary)
    client.send("EXEC")
    world.run(10)
    primary.node.transfer(None)
    world.run(3 * SECOND)
    assert client.replies[-1] == [b"OK"]


def test_nothing_comes_after_reset(world: World, client: Client) -> None:
    client.call("SUBSCRIBE", "a")
    subscriptions = client.session.subscriptions
    assert subscriptions is not None
    client.session.receive(pack(("SUBSCRIBE", "b"), ("RESET",), ("GET", "x")))
    subscriptions._on_data(
        b"*3\r\n$9\r\nsubscribe\r\n$1\r\nb\r\n:2\r\n*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nm\r\n"
    )
    world.run(SECOND)
    assert client.replies[-2:] == [b"RESET", None]


def test_a_question_to_an_engine_that_is_ended_is_answered(replica: Member) -> None:
    users = replica.node.users.engine
    assert users is not None
    answers: list[bytes] = []
    users.ask_whether("default", [b"PUBLISH", b"ch", b"m"], answers.append)
    replica.node.replica._end_engine()
    assert answers[0].startswith(b"-TRYAGAIN")


def test_wait_waits_for_as_many_as_it_names(world: World, primary: Member, client: Client) -> None:
    """A majority has what was acknowledged; the third member may take longer."""
    late = next(member for _, member in sorted(world.members.items()) if member is not primary)
    assert heard(world, client, ("SET", "k", "v"), ("WAIT", 2, 0)) == [b"OK", 2]
    world.crash(late.id)
    assert heard(world, client, ("SET", "k", "w"), ("WAIT", 1, 0)) == [b"OK", 1]
    assert client.call("WAITAOF", 1, 1, 0) == [1, 1], "it is on disk wherever it is"
    client.replies.pop()
    client.send("WAIT", 2, 300)
    world.run(200_000)
    client.send("PING")  # its turn comes after
    assert client.replies[4:] == []
    world.run(200_000)
    assert client.replies[4:] == [1, b"PONG"]
    client.send("WAIT", 2, 0)
    world.run(5 * SECOND)
    assert client.replies[6:] == []
    world.start(late.id)
    world.run(5 * SECOND)
    assert client.replies[6:] == [2]


def test_wait_says_what_is_wrong(world: World, primary: Member, replica: Member, client: Client) -> None:
    for words, text in (
        (("WAIT", "x", 0), "value is not an integer"),
        (("WAIT", 1, "x"), "timeout is not an integer"),
        (("WAIT", 1, -1), "timeout is negative"),
        (("WAITAOF", 2, 0, 0), "between 0 and 1"),
        (("WAITAOF", 0, -1, 0), "must be positive"),
    ):
        (reply,) = heard(world, client, words)
        assert text in str(reply)
    (reply,) = heard(world, world.client(replica), ("WAIT", 1, 0))
    assert "replica instances" in str(reply)


def test_info_tells_the_shards_replicas(world: World, primary: Member, replica: Member) -> None:
    world.run(SECOND)
    told = primary.node.clients.replication()
    assert [(each.port, each.state) for each in told.replicas] == [
        (node.port, "online") for node in primary.node.shard.nodes if node.id != primary.id
    ]
    assert {each.offset for each in told.replicas} == {primary.node.replica.commit_offset}
    assert replica.node.clients.replication().primary == (primary.node.spec.host, primary.node.spec.port)


def test_where_others_can_reach_it_no_client_comes_in_without_being_a_user(
    world: World, primary: Member
) -> None:
    """A node that listens beyond this machine. Until an operator makes a user it serves no client."""
    node = primary.node
    node.users._needs_users = True
    refused = heard(world, world.client(primary), ("SET", "k", "v"), ("GET", "k"), ("PING",))
    assert [str(reply).split()[0] for reply in refused] == ["NOAUTH"] * 3
    assert not node.users.log_in("default", b"")
    password = hashlib.sha256(b"secret").hexdigest()
    node.propose_access(Access(1, {"app": User("app", "~* +@all", (password,))}))
    world.run(SECOND)
    assert node.users.log_in("app", b"secret") and not node.users.log_in("app", b"")
    assert not node.users.log_in("default", b"")


def test_clients_are_not_sent_to_replicas_that_are_silent_or_being_filled(
    world: World, primary: Member, replica: Member
) -> None:
    client = world.client(primary)

    def told() -> list[int]:
        [[_, _, *nodes]] = client.call("CLUSTER", "SLOTS")  # type: ignore[misc]
        return sorted(port for _, port, *_ in nodes)

    ports = sorted(node.port for node in world.topology.nodes)
    port = world.topology.node(replica.id).port
    world.run(SECOND)
    assert told() == ports
    world.crash(replica.id)
    world.run(7 * SECOND)
    assert told() == [other for other in ports if other != port]
    assert f":{port}@" in str(client.call("CLUSTER", "NODES")) and "slave,fail" in str(
        client.call("CLUSTER", "NODES")
    )
    world.start(replica.id)
    world.run(3 * SECOND)
    assert told() == ports


def test_a_transaction_takes_what_the_front_answers_itself(world: World, client: Client) -> None:
    commands: tuple[Words, ...] = (
        ("SET", "k", "v"),
        ("CLIENT", "SETNAME", "n"),
        ("CLIENT", "GETNAME"),
        ("SELECT", 5),
        ("WAIT", 0, 0),
        ("GET", "k"),
    )
    *before, done = heard(world, client, ("MULTI",), *commands, ("EXEC",), within_us=3 * SECOND)
    assert before == [b"OK"] + [b"QUEUED"] * len(commands)
    assert isinstance(done, list)
    assert done[:3] == [b"OK", b"OK", b"n"] and "out of range" in str(done[3])
    assert done[4] in (1, 2) and done[5] == b"v"
    assert (
        heard(world, client, ("MULTI",), ("CLIENT", "REPLY", "OFF"), ("EXEC",))[-1]
        .args[0]
        .startswith(  # type: ignore[attr-defined]
            "EXECABORT"
        )
    )


def test_what_the_engine_remembers_for_a_connection_is_said_again_on_the_next(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[tuple[int, str]] = []
    others = connection_commands.HANDLERS[b"client"]

    def listen(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        if argv[1].lower() not in (b"tracking", b"caching"):
            return others(engine, lane, argv)
        said.append((lane.client_id, b" ".join(argv[1:]).decode()))
        return OK

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", listen)
    prefixes = [f"TRACKING ON BCAST PREFIX {prefix}" for prefix in "ab"]
    heard(world, client, ("HELLO", 3), *(("CLIENT", *each.split()) for each in prefixes), ("GET", "k"))
    client.session._own_lane_lost()
    heard(world, client, ("GET", "k"))
    first, second = sorted({lane for lane, _ in said})
    assert said == [(lane, each) for lane in (first, second) for each in prefixes]
    heard(world, client, ("CLIENT", "TRACKING", "OFF"), ("GET", "k"))
    client.session._own_lane_lost()
    heard(world, client, ("GET", "k"))
    assert len(said) == 5


def test_pauses_add_up_to_the_longer_one_and_all_means_all(
    world: World, primary: Member, client: Client
) -> None:
    other = world.client(primary)
    pauses = ("CLIENT", "PAUSE", 3000), ("CLIENT", "PAUSE", 10, "WRITE")
    assert heard(world, client, ("MULTI",), *pauses, ("EXEC",))[-1] == [b"OK"] * 2
    assert heard(world, client, pauses[1], within_us=SECOND // 2) == []
    assert heard(world, other, ("PING",)) == []
    world.run(3 * SECOND)
    assert other.replies == [b"PONG"]
    client.call("CLIENT", "PAUSE", 5000, "WRITE")
    no_writes = "#!lua flags=no-writes\nreturn 1"
    assert heard(world, other, ("GET", "k"), ("EVAL", no_writes, 0))[0] is None and len(other.replies) == 3
    assert heard(world, other, ("SET", "k", "v")) == []
    assert heard(world, client, ("CLIENT", "UNPAUSE")) == [b"OK"] and other.replies[-1] == b"OK"


def test_filters_of_client_list_are_valkeys(world: World, primary: Member, client: Client) -> None:
    other = world.client(primary)
    other.call("CLIENT", "SETNAME", "other")
    world.run(5 * SECOND)
    client.call("PING")
    ids = client.session.id, other.session.id

    def listed(*words: str | int) -> object:
        reply = client.call("CLIENT", "LIST", *words)
        return (
            [int(line.split()[0][3:]) for line in reply.splitlines()]
            if isinstance(reply, bytes)
            else str(reply)
        )

    assert listed() == list(ids)
    assert listed("ID", ids[0], ids[1], "NOT-ID", ids[0]) == [ids[1]]
    assert listed("NAME", "nobody", "NAME", "other") == [ids[1]]
    assert listed("MAXAGE", 4) == list(ids) and listed("MAXAGE", 400) == []
    assert listed("NOT-NAME", "other", "FLAGS", "N", "DB", 0) == [ids[0]]
    assert listed("SKIPME", "yes", "TYPE", "normal") == [ids[1]]
    assert listed("IDLE", 0) == "ERR idle should be greater than 0"
    assert "Unknown flags" in str(listed("FLAGS", "Q")) and listed("NAME") == "ERR syntax error"


def test_a_login_by_token_ends_after_twelve_hours_and_is_none_of_a_transactions() -> None:
    world = World()
    node = world.primary().node
    node.clients.may = lambda user, spec: True  # this engine has no ACL
    node.users.checks_token = lambda user, token: (user, token) == ("app", "signed")
    node.propose_access(Access(1, {"app": User("app", "~* &* +@all", (BY_TOKEN,))}))
    world.run(SECOND)
    client = world.client(world.primary())
    assert client.call("HELLO", 2, "AUTH", "app", "signed")
    assert text_code(client.call("HELLO", 2, "AUTH", "app", "forged")) == "WRONGPASS"
    assert client.call("MULTI") == b"OK"
    assert "inside MULTI" in str(client.call("HELLO", 2, "AUTH", "app", "signed"))
    client.call("DISCARD")
    client.session.login_ends_us = node.host.now_us() + 3 * SECOND  # instead of half a day
    world.run(2 * SECOND)
    assert not client.closed
    world.run_until(lambda: client.closed)


def test_idle_clients_are_disconnected_but_not_clients_that_listen(
    world: World, client: Client, primary: Member
) -> None:
    listener, blocked, busy = (world.client(primary) for _ in range(3))
    listener.call("SUBSCRIBE", "ch")
    blocked.send("BLPOP", "nothing", 0)
    client.call("PING")
    primary.node.clients.take_parameters({"timeout": "3"})
    for _ in range(8):
        busy.call("PING")
        world.run(SECOND)
    assert [one.closed for one in (client, listener, blocked, busy)] == [True, False, False, False]


def test_parameters_that_a_client_sets_are_every_nodes(world: World, primary: Member, client: Client) -> None:
    written = {"timeout": "0", "maxmemory": "0", "hash-max-listpack-entries": "512"}
    for member in world.members.values():
        member.node.clients.take_parameters(written)
    assert (
        client.call("CONFIG", "SET", "maxmemory", "100mb", "timeout", 300, "hash-max-ziplist-entries", 3)
        == b"OK"
    )
    assert client.call("CONFIG", "GET", "maxmemory") == [b"maxmemory", b"100mb"]
    said = {"timeout": "300", "maxmemory": "100mb", "hash-max-listpack-entries": "3"}
    world.run(SECOND)
    assert [dict(member.node.clients.parameters.values) for member in world.members.values()] == [said] * 3

    other = world.members[max(world.members)].node.clients
    for member in world.members.values():
        member.node.clients.take_parameters({**written, "maxmemory": "7"})  # the description has changed
    world.run(SECOND)
    assert other.parameters.values == {**said, "maxmemory": "7"}, "what it says anew counts, and only that"


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["appendonly", "yes", "save", ""], "OK"),
        (["appendonly", "no"], "argument 'appendonly'"),
        (["timeout", "soon", "maxmemory", "1"], "argument 'timeout'"),
        (["nonsense", "1"], "Unknown option"),
        (["two\r\nlines", "1"], "Unknown option"),
        (["maxmemory", "1" * 1000], "too long"),
        (["maxmemory", "1", "dir", "/"], "can't set immutable config"),
    ],
)
def test_what_cannot_be_set_is_refused_with_all_that_comes_with_it(
    primary: Member, client: Client, words: list[str], says: str
) -> None:
    primary.node.clients.take_parameters({"timeout": "0", "maxmemory": "0"})
    engine = primary.engine
    engine.parameters.update({b"dir": b"/data", b"timeout": b"0"})
    assert says in str(client.call("CONFIG", "SET", *words))
    assert b"maxmemory" not in engine.parameters
    assert client.call("CONFIG", "GET", "dir", "timeout") == [b"timeout", b"0"], (
        "the rest is no client's business"
    )


def test_a_transaction_fails_if_a_script_ran_while_it_was_gathered(primary: Member, client: Client) -> None:
    client.call("MULTI")
    assert client.call("SET", "a", 1) == b"QUEUED"
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    assert text_code(client.call("SET", "a", 2)) == "BUSY"
    assert client.call("CLIENT", "ID") == b"QUEUED", "what Valkey answers in the meantime, too"
    primary.engine.busy_reply = b""
    assert client.call("SET", "a", 3) == b"QUEUED"
    assert text_code(client.call("EXEC")) == "EXECABORT"
    assert client.call("GET", "a") is None


def test_exec_says_that_a_script_runs_also_if_a_command_was_refused_before(
    primary: Member, client: Client
) -> None:
    client.call("MULTI")
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    client.call("SET", "a", 2)
    assert str(client.call("EXEC")) == "EXECABORT Transaction discarded because of: BUSY a script runs"
    primary.engine.busy_reply = b""
    assert client.call("SET", "a", 1) == b"OK", "it is over"


def test_a_ping_tells_whether_commands_are_executed(primary: Member, client: Client) -> None:
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    assert text_code(client.call("PING")) == "BUSY"
    primary.engine.busy_reply = b""
    assert client.call("PING", "x") == b"x"


def test_a_client_that_monitors_hears_of_a_transaction_when_it_is_executed(
    world: World, primary: Member
) -> None:
    client, listener = world.client(primary), world.client(primary)
    listener.call("MONITOR")
    for words in (("MULTI",), ("SET", "a", 1), ("DISCARD",), ("MULTI",), ("SET", "b", 1), ("EXEC",)):
        client.call(*words)
    said = [str(line).split("] ")[1] for line in listener.replies[1:]]
    assert said == ['"MULTI"\'', '"DISCARD"\'', '"MULTI"\'', '"SET" "b" "1"\'', '"EXEC"\'']
    assert listener.call("RESET") == b"RESET"


def test_subscriptions_outlive_another_version_of_the_protocol(
    world: World, primary: Member, client: Client
) -> None:
    client.call("HELLO", 3)
    client.call("SUBSCRIBE", "ch")
    client.call("HELLO", 2)
    world.run(SECOND)
    assert world.client(primary).call("PUBLISH", "ch", "m") == 1
    world.run(SECOND)
    assert client.raw.endswith(b"*3\r\n$7\r\nmessage\r\n$2\r\nch\r\n$1\r\nm\r\n")


def test_what_no_transaction_may_have_is_refused_in_valkeys_words(client: Client) -> None:
    client.call("MULTI")
    assert str(client.call("SAVE")) == "ERR Command 'save' not allowed inside a transaction"
    assert str(client.call("EXEC")).startswith("EXECABORT ")


def test_a_client_says_what_it_understands(client: Client) -> None:
    assert client.call("CLIENT", "CAPA", "redirect", "more") == b"OK"
    assert b" capa=r " in bytes(client.call("CLIENT", "LIST", "CAPA", "r"))  # type: ignore[call-overload]
    assert client.call("CLIENT", "LIST", "NOT-CAPA", "r") == b""


def test_a_transaction_of_scripts_that_only_read_is_not_held_back_by_a_pause_of_writes(
    world: World, primary: Member, client: Client
) -> None:
    assert client.call("CLIENT", "PAUSE", 60_000, "WRITE") == b"OK"
    client.call("MULTI")
    client.call("EVAL", "#!lua flags=no-writes\nreturn 1", 0)
    assert len(client.call("EXEC")) == 1


def test_a_client_that_is_held_back_by_a_pause_counts_as_blocked(
    world: World, primary: Member, client: Client
) -> None:
    held = world.client(primary)
    client.call("CLIENT", "PAUSE", 60_000, "WRITE")
    before = held.session.usage().commands
    held.send("SET", "k", 1)
    world.run(SECOND)
    assert (held.session.flags, held.session.usage().commands) == ("b", before)
    assert primary.node.clients.facts()["blocked_clients"] == 1
    client.call("CLIENT", "UNPAUSE")
    world.run(SECOND)
    assert held.replies == [b"OK"] and held.session.flags == "N"


def test_statistics_begin_anew_when_a_client_says_so(primary: Member, client: Client) -> None:
    client.call("SET", "k", 1)
    clients = primary.node.clients
    assert clients.facts()["total_commands_processed"] != 0
    clients.reset_statistics()
    assert clients.facts()["total_commands_processed"] == clients.facts()["total_net_input_bytes"] == 0
