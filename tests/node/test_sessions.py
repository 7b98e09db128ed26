"""Regression tests for connection state and non-data commands during failures. Whole nodes on virtual time,
with model engines."""

import hashlib

import hiredis
import pytest

from azimuth.cluster.access.acl import BY_TOKEN, Access, User
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model.engine import ModelEngine, ModelLane, _State
from azimuth.cluster.sim.model.replies import OK, Refused, Reply
from tests.support.node_world import Client, Member, World, text_code

pytestmark = pytest.mark.nightly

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


def exchange(world: World, client: Client, *commands: Words, within_us: int = SECOND) -> list[object]:
    """Send the commands, run for `within_us`, and return the new replies."""
    had = len(client.replies)
    for words in commands:
        client.send(*words)
    world.run(within_us)
    return client.replies[had:]


def test_tracking_that_a_busy_engine_has_refused_is_switched_on_again(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not see the rejection, because it happens on a lane that replaces a lost one."""
    answers: list[Reply] = [OK, Refused("BUSY Valkey is busy running a script."), OK]
    others = connection_commands.HANDLERS[b"client"]

    def answer(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        return answers.pop(0) if argv[1].lower() == b"tracking" else others(engine, lane, argv)

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", answer)
    exchange(world, client, ("HELLO", 3), ("CLIENT", "TRACKING", "ON", "OPTIN"), ("SET", "k", 1))
    client.session.lanes.on_dedicated_lost()
    assert exchange(world, client, ("GET", "k"))[0] == b"1"
    world.run(2 * SECOND)
    assert b"1" in exchange(world, client, ("GET", "k"))
    assert answers == []


@pytest.mark.nightly
@pytest.mark.parametrize("is_passed_on", [False, True])
def test_publish_on_a_replica_is_not_in_doubt_if_only_that_replica_changes_its_role(
    world: World, replica: Member, is_passed_on: bool, monkeypatch
) -> None:
    client = world.client(replica)
    effects = replica.node.clients.cross_shard
    step = "_send_from_replica" if is_passed_on else "publish_from_replica"
    run_step = getattr(effects, step)
    monkeypatch.setattr(effects, step, lambda *args: (run_step(*args), replica.node.lose_lanes()))
    client.send("PUBLISH", "news", "m")
    world.run_until(lambda: bool(client.replies))
    assert client.replies == [0]


def test_pipeline_of_publishes_on_a_replica_does_not_crash_the_node(world: World, replica: Member) -> None:
    publisher = world.client(replica)
    publisher.connection.receive(pack(("PUBLISH", "ch", "m")) * 500)
    world.run_until(lambda: len(publisher.replies) == 500)  # each waits for a confirmation of the users
    assert publisher.replies == [0] * 500


def test_functions_may_be_changed_through_any_node(world: World, primary: Member, replica: Member) -> None:
    """A client that has not noticed a failover sends the command to the former primary."""
    command = "FUNCTION", "LOAD", "#!lua name=a"
    at_primary, at_replica = (exchange(world, world.client(member), command) for member in (primary, replica))
    assert (
        str(at_replica) == str(at_primary) and len(at_replica) == 1
    )  # the model engine has no functions, and returns an error


def test_killed_client_gets_no_late_replies(world: World, primary: Member, client: Client) -> None:
    """The connection may stay open until the client has read the remaining output."""
    client.send("SET", "a", 1)
    client.let_node_read()
    world.client(primary).send("CLIENT", "KILL", "ID", client.session.id)
    world.run(SECOND)
    assert [str(reply).split()[0] for reply in client.replies] == ["INDOUBT"]


def test_client_list_and_kill_apply_filters(world: World, primary: Member, client: Client) -> None:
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
    assert world.client(primary).call("PING") == b"PONG"
    for option in ("NAME", "LIB-NAME", "LIB-VER"):
        assert client.call("CLIENT", "KILL", option, "") == 0, "an unset value is not an empty one"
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
    assert exchange(world, reader, ("MULTI",), ("PING",), ("EXEC",))[-1] == [b"PONG"]
    assert "with replica instances" in str(exchange(world, reader, ("MULTI",), ("WAIT", 0, 1), ("EXEC",))[-1])
    assert "MOVED" in str(exchange(world, reader, ("MULTI",), ("GET", "a"), ("EXEC",))[1])
    reader.call("READONLY")
    assert exchange(world, reader, ("MULTI",), ("GET", "a"), ("EXEC",))[-1] == [b"1"]
    assert exchange(world, reader, ("WATCH", "a"), ("MULTI",), ("GET", "a"), ("EXEC",))[-1] == [b"1"]
    assert "MOVED" in str(exchange(world, reader, ("MULTI",), ("SET", "a", 2), ("EXEC",))[1])


def test_a_transaction_of_too_many_commands_is_refused_whole(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hundreds of thousands of small commands keep a node busy for longer than an election timeout."""
    monkeypatch.setattr("azimuth.cluster.front.session.transaction.TRANSACTION_COMMANDS_MAX", 3)
    increment = ("INCR", "n")
    assert exchange(world, client, ("MULTI",), *[increment] * 3, ("EXEC",))[-1] == [1, 2, 3]
    # PING moves the pipeline to Python. The native path's own limit is far below the real one.
    *_, refusal, ended = exchange(world, client, ("PING",), ("MULTI",), *[increment] * 4, ("EXEC",))
    assert "transaction exceeds 3 commands" in str(refusal) and "EXECABORT" in str(ended)
    assert client.call("GET", "n") == b"3"


def test_half_closed_client_does_not_pop_elements(world: World, primary: Member, client: Client) -> None:
    client.connection.receive(pack(("SET", "a", 1), ("BLPOP", "q", 0)))
    assert client.connection.end_of_input(), "the reply to SET may still be wanted"
    world.run(5 * SECOND)
    assert client.closed and client.replies == [b"OK"]
    other = world.client(primary)
    assert other.call("RPUSH", "q", "job") == 1
    world.run(SECOND)
    assert other.call("LRANGE", "q", 0, -1) == [b"job"]


def test_stopping_node_closes_a_connection_together_with_its_next_reply(
    world: World, primary: Member, replica: Member
) -> None:
    """That way the client sends nothing more to a node that will not answer."""
    writes, reads, queues = (world.client(replica) for _ in range(3))
    assert reads.call("READONLY") == b"OK"
    assert queues.call("MULTI") == b"OK"
    replica.node.clients.dismiss_all()
    assert not (writes.closed or reads.closed)
    writes.connection.receive(pack(("SET", "a", 1), ("SET", "a", 2)))
    writes.let_node_read()
    assert [str(reply).split()[0] for reply in writes.replies] == ["MOVED", "MOVED"] and writes.closed
    assert reads.call("GET", "a") is None and reads.closed
    late = world.client(replica)
    assert late.call("PING") == b"PONG" and late.closed
    queues.call("GET", "a")
    assert not queues.closed, "it is inside a transaction"
    replica.node.clients.disconnect_all()
    assert queues.closed


def test_blocked_client_pops_nothing_while_its_connection_closes(
    world: World, primary: Member, client: Client
) -> None:
    client.send("BLPOP", "q", 0)
    world.run(SECOND)
    assert "b" in client.session.flags
    stays_open = client.connection.end_of_input()
    other = world.client(primary)
    assert other.call("RPUSH", "q", "job") == 1
    assert other.call("LRANGE", "q", 0, -1) == [b"job"]
    assert client.closed or not stays_open, "either the session or its caller closes the socket"


def test_client_that_closes_during_a_pause_is_disconnected(
    world: World, primary: Member, client: Client
) -> None:
    assert client.call("CLIENT", "PAUSE", 3_600_000) == b"OK"
    waiting = world.client(primary)
    waiting.send("GET", "a")
    stays_open = waiting.connection.end_of_input()
    waiting.let_node_read()
    assert waiting.closed or not stays_open, "either the session or its caller closes the socket"


def test_extended_pause_applies_to_clients_that_already_wait(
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
    assert exchange(world, client, *commands) == replies


def test_reply_skip_covers_only_one_command_across_a_failover(
    world: World, primary: Member, client: Client
) -> None:
    assert exchange(world, client, ("CLIENT", "REPLY", "SKIP"), ("BLPOP", "q", 0)) == []
    primary.node.transfer(None)
    world.run(3 * SECOND)
    assert exchange(world, client, ("ECHO", "x")) == [b"x"]


def test_commands_before_a_blocking_command_are_answered_first(
    world: World, primary: Member, client: Client
) -> None:
    client.connection.receive(pack(("WATCH", "a"), ("BLPOP", "q", 0)))
    world.run(SECOND)
    assert client.replies == [b"OK"]
    primary.node.transfer(None)
    world.run(3 * SECOND)
    assert str(client.replies[1]).startswith("MOVED ")


def test_client_unblock_in_a_transaction_uses_the_nodes_client_ids(
    world: World, primary: Member, client: Client
) -> None:
    """The engine would mistake the node's client ID for one of its own."""
    client.send("BLPOP", "q", 0)
    world.run(SECOND)
    other = world.client(primary)
    assert exchange(world, other, ("MULTI",), ("CLIENT", "UNBLOCK", 999), ("EXEC",))[-1] == [0]
    assert client.replies == []
    unblock = "CLIENT", "UNBLOCK", client.session.id
    assert exchange(world, other, ("MULTI",), unblock, ("EXEC",))[-1] == [1]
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


def test_configuring_the_first_user_disconnects_existing_clients(
    world: World, primary: Member, client: Client
) -> None:
    """Their engine connections still have the previous permissions."""
    assert client.call("SET", "a", 1) == b"OK"
    primary.node.user_log.propose(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run_until(lambda: primary.node.users.access.version == 1)
    world.run(10_000)
    assert client.closed


def test_closing_client_that_does_not_read_its_last_replies_is_aborted(world: World, client: Client) -> None:
    aborted = []
    client.abort = lambda: aborted.append(True)  # type: ignore[method-assign]
    client.write = lambda data: None
    client.connection.set_backpressure(True)
    client.session.output.write(bytes(1 << 20))  # more than the native path's socket holds
    client.session.disconnect()
    world.run(12 * SECOND)
    assert aborted


def slow_engine(world: World, member: Member) -> None:
    """Delay the engine's replies, so that other events can happen meanwhile."""
    member.engine._defer = lambda act: member.host.after(300, act)  # type: ignore[attr-defined]


def test_client_with_redirected_tracking_is_disconnected_at_a_failover(
    world: World, primary: Member, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the client would keep reading and rely on invalidations that never come."""
    seen: list[bytes] = []
    others = connection_commands.HANDLERS[b"client"]

    def listen(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        if argv[1].lower() != b"tracking":
            return others(engine, lane, argv)
        seen.append(argv[-1])
        return OK

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", listen)
    listener = world.client(primary)
    listener.call("HELLO", 3)
    number = listener.session.id
    assert "does not exist" in str(client.call("CLIENT", "TRACKING", "ON", "REDIRECT", 99))
    assert client.call("CLIENT", "TRACKING", "ON", "redirect", number) == b"OK"
    assert len(seen) == 1
    client.call("MULTI")
    refused = client.call("CLIENT", "TRACKING", "ON", "REDIRECT", number)
    assert str(refused) == "ERR REDIRECT is not supported inside a transaction"
    primary.node.transfer(None)
    world.run(SECOND)
    assert client.closed and listener.replies[-1] == [b"invalidate", None]
    assert listener.closed


@pytest.mark.parametrize(
    "data", [b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n", b"\r\n"], ids=["push", "not RESP"]
)
def test_shared_lane_is_closed_after_unexpected_data(
    world: World, primary: Member, client: Client, data: bytes
) -> None:
    client.call("HELLO", 3)
    assert client.call("SET", "a", "1") == b"OK"
    for lane in list(primary.engine._lanes.values()):
        if lane.resp3:
            lane.say(data)
    world.run(SECOND)
    assert exchange(world, client, ("GET", "a"), ("ECHO", "x")) == [b"1", b"x"]


def test_booting_engine_receives_its_users_on_one_connection(
    world: World, primary: Member, replica: Member
) -> None:
    """A tick may run after the engine's socket is ready but before the node learns that it has booted."""
    primary.node.user_log.propose(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run(SECOND)
    slow_engine(world, replica)
    replica.engine.crash("by the test")
    world.run_until(lambda: replica.engine._state is _State.BOOTING)
    world.run(250)
    replica.node.on_tick()
    world.run(SECOND)
    assert replica.node.users.engine is not None and replica.node.users.engine.version == 1


def test_lost_subscribe_command_is_sent_again(world: World, primary: Member, client: Client) -> None:
    client.call("HELLO", 3)
    slow_engine(world, primary)
    client.send("SUBSCRIBE", "a")
    world.run(100)
    had = len(client.replies)
    primary.engine.crash("by the test")
    world.run(1_000)
    client.send("ECHO", "mine")
    world.run(10 * SECOND)
    assert client.replies[had:] == [[b"subscribe", b"a", 1], b"mine"]


def test_subscriptions_are_renewed_as_the_new_user_after_a_login(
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
    primary.node.user_log.propose(Access(1, {name: User(name, rules) for name in ("alice", "bob")}))
    world.run(SECOND)
    client = world.client(primary)
    client.call("HELLO", 3, "AUTH", "alice", "x")
    client.call("SUBSCRIBE", "one")
    client.call("HELLO", 3, "AUTH", "bob", "x")
    world.run(SECOND)
    client.call("SUBSCRIBE", "two")
    assert [name.endswith(b"alice") for name, _ in subscribed] == [True, False, False]
    assert [channel.lower() for _, channel in subscribed] == [b"one", b"one", b"two"]


def test_planned_failover_waits_for_a_transaction_in_flight(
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


def test_no_message_is_delivered_after_reset(world: World, client: Client) -> None:
    client.call("SUBSCRIBE", "a")
    subscriptions = client.session.subscriptions
    assert subscriptions is not None
    client.connection.receive(pack(("SUBSCRIBE", "b"), ("RESET",), ("GET", "x")))
    subscriptions._on_data(
        b"*3\r\n$9\r\nsubscribe\r\n$1\r\nb\r\n:2\r\n*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nm\r\n"
    )
    world.run(SECOND)
    assert client.replies[-2:] == [b"RESET", None]


def test_pending_request_gets_tryagain_when_the_engine_is_stopped(replica: Member) -> None:
    users = replica.node.users.engine
    assert users is not None
    answers: list[bytes] = []
    users.ask_whether("default", [b"PUBLISH", b"ch", b"m"], answers.append)
    replica.node.replica._end_engine()
    assert answers[0].startswith(b"-TRYAGAIN")


def test_wait_blocks_until_enough_replicas_have_the_write(
    world: World, primary: Member, client: Client
) -> None:
    """An acknowledged write is on a majority; the third member may take longer."""
    late = next(member for _, member in sorted(world.members.items()) if member is not primary)
    assert exchange(world, client, ("SET", "k", "v"), ("WAIT", 2, 0)) == [b"OK", 2]
    world.crash(late.id)
    assert exchange(world, client, ("SET", "k", "w"), ("WAIT", 1, 0)) == [b"OK", 1]
    assert client.call("WAITAOF", 1, 1, 0) == [1, 1], "it is on disk wherever it is"
    client.replies.pop()
    client.send("WAIT", 2, 300)
    world.run(200_000)
    client.send("PING")  # answered after WAIT
    assert client.replies[4:] == []
    world.run(200_000)
    assert client.replies[4:] == [1, b"PONG"]
    client.send("WAIT", 2, 0)
    world.run(5 * SECOND)
    assert client.replies[6:] == []
    world.start(late.id)
    world.run(5 * SECOND)
    assert client.replies[6:] == [2]


def test_wait_reports_invalid_arguments(
    world: World, primary: Member, replica: Member, client: Client
) -> None:
    for words, text in (
        (("WAIT", "x", 0), "value is not an integer"),
        (("WAIT", 1, "x"), "timeout is not an integer"),
        (("WAIT", 1, -1), "timeout is negative"),
        (("WAITAOF", 2, 0, 0), "value is out of range, value must between 0 and 1"),
        (("WAITAOF", "x", 0, 0), "value is not an integer"),
        (("WAITAOF", 0, -1, 0), "must be positive"),
    ):
        (reply,) = exchange(world, client, words)
        assert text in str(reply)
    (reply,) = exchange(world, world.client(replica), ("WAIT", 1, 0))
    assert "replica instances" in str(reply)


def test_info_lists_the_shards_replicas(world: World, primary: Member, replica: Member) -> None:
    world.run(SECOND)
    reported = primary.node.clients.replicas.replication()
    assert [(each.port, each.state) for each in reported.replicas] == [
        (node.port, "online") for node in primary.node.shard.nodes if node.id != primary.id
    ]
    assert {each.offset for each in reported.replicas} == {primary.node.replica.commit_offset}
    assert replica.node.clients.replicas.replication().primary == (
        primary.node.spec.host,
        primary.node.spec.port,
    )


def test_node_on_a_public_address_requires_a_login(world: World, primary: Member) -> None:
    """A node that is reachable from other machines serves no client until an operator creates a user."""
    node = primary.node
    node.users._needs_users = True
    refused = exchange(world, world.client(primary), ("SET", "k", "v"), ("GET", "k"), ("PING",))
    assert [str(reply).split()[0] for reply in refused] == ["NOAUTH"] * 3
    assert not node.users.log_in("default", b"")
    password = hashlib.sha256(b"secret").hexdigest()
    node.user_log.propose(Access(1, {"app": User("app", "~* +@all", (password,))}))
    world.run(SECOND)
    assert node.users.log_in("app", b"secret") and not node.users.log_in("app", b"")
    assert not node.users.log_in("default", b"")


def test_cluster_slots_omits_unreachable_or_loading_replicas(
    world: World, primary: Member, replica: Member
) -> None:
    client = world.client(primary)

    def reported() -> list[int]:
        [[_, _, *nodes]] = client.call("CLUSTER", "SLOTS")  # type: ignore[misc]
        return sorted(port for _, port, *_ in nodes)

    ports = sorted(node.port for node in world.topology.nodes)
    port = world.topology.node(replica.id).port
    world.run(SECOND)
    assert reported() == ports
    world.crash(replica.id)
    world.run(7 * SECOND)
    assert reported() == [other for other in ports if other != port]
    assert f":{port}@" in str(client.call("CLUSTER", "NODES")) and "slave,fail" in str(
        client.call("CLUSTER", "NODES")
    )
    world.start(replica.id)
    world.run(3 * SECOND)
    assert reported() == ports


def test_transaction_may_contain_commands_that_the_front_answers(world: World, client: Client) -> None:
    commands: tuple[Words, ...] = (
        ("SET", "k", "v"),
        ("CLIENT", "SETNAME", "n"),
        ("CLIENT", "GETNAME"),
        ("SELECT", 5),
        ("WAIT", 0, 0),
        ("GET", "k"),
    )
    *before, done = exchange(world, client, ("MULTI",), *commands, ("EXEC",), within_us=3 * SECOND)
    assert before == [b"OK"] + [b"QUEUED"] * len(commands)
    assert isinstance(done, list)
    assert done[:3] == [b"OK", b"OK", b"n"] and "out of range" in str(done[3])
    assert done[4:] == [0, b"v"], "WAIT does not block here, and no replica has reported the write yet"
    assert (
        exchange(world, client, ("MULTI",), ("CLIENT", "REPLY", "OFF"), ("EXEC",))[-1]
        .args[0]
        .startswith(  # type: ignore[attr-defined]
            "EXECABORT"
        )
    )


def test_pipelined_commands_keep_their_order_around_a_transaction(world: World, client: Client) -> None:
    set_inside = ("MULTI",), ("PING",), ("CLIENT", "SETNAME", "z"), ("EXEC",), ("CLIENT", "GETNAME")
    assert exchange(world, client, *set_inside)[-1] == b"z"
    read_inside = ("MULTI",), ("CLIENT", "GETNAME"), ("EXEC",), ("CLIENT", "SETNAME", "later")
    assert exchange(world, client, *read_inside)[-2] == [b"z"]


def test_tracking_state_is_replayed_on_a_new_lane(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[tuple[int, str]] = []
    others = connection_commands.HANDLERS[b"client"]

    def listen(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> Reply:
        if argv[1].lower() not in (b"tracking", b"caching"):
            return others(engine, lane, argv)
        seen.append((lane.client_id, b" ".join(argv[1:]).decode()))
        return OK

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", listen)
    prefixes = [f"TRACKING ON BCAST PREFIX {prefix}" for prefix in "ab"]
    exchange(world, client, *(("CLIENT", *each.split()) for each in prefixes), ("GET", "k"))
    client.session.lanes.on_dedicated_lost()
    exchange(world, client, ("GET", "k"))
    first, second = sorted({lane for lane, _ in seen})
    assert seen == [(lane, each) for lane in (first, second) for each in prefixes]
    exchange(world, client, ("CLIENT", "TRACKING", "OFF"), ("GET", "k"))
    client.session.lanes.on_dedicated_lost()
    exchange(world, client, ("GET", "k"))
    assert len(seen) == 5


def test_overlapping_pauses_use_the_longer_time_and_the_stricter_mode(
    world: World, primary: Member, client: Client
) -> None:
    other = world.client(primary)
    pauses = ("CLIENT", "PAUSE", 3000), ("CLIENT", "PAUSE", 10, "WRITE")
    assert exchange(world, client, ("MULTI",), *pauses, ("EXEC",))[-1] == [b"OK"] * 2
    assert exchange(world, client, pauses[1], within_us=SECOND // 2) == []
    assert exchange(world, other, ("PING",)) == []
    world.run(3 * SECOND)
    assert other.replies == [b"PONG"]
    client.call("CLIENT", "PAUSE", 5000, "WRITE")
    no_writes = "#!lua flags=no-writes\nreturn 1"
    assert exchange(world, other, ("GET", "k"), ("EVAL", no_writes, 0))[0] is None and len(other.replies) == 3
    assert exchange(world, other, ("SET", "k", "v")) == []
    assert exchange(world, client, ("CLIENT", "UNPAUSE")) == [b"OK"] and other.replies[-1] == b"OK"


def test_paused_replica_redirects_writes_at_once(world: World, replica: Member) -> None:
    client = world.client(replica)
    assert client.call("CLIENT", "PAUSE", 60_000, "WRITE") == b"OK"
    alone, _, queued = exchange(world, client, ("SET", "k", 1), ("MULTI",), ("SET", "k", 1))
    assert str(alone).startswith("MOVED ") and str(queued).startswith("MOVED ")


def test_client_list_filters_match_valkey(world: World, primary: Member, client: Client) -> None:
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


def test_token_login_expires_and_is_rejected_inside_a_transaction() -> None:
    world = World()
    node = world.primary().node
    node.users.may = lambda user, spec: True  # this engine has no ACL
    node.users._verify_token = lambda user, token: (user, token) == ("app", "signed")
    node.user_log.propose(Access(1, {"app": User("app", "~* &* +@all", (BY_TOKEN,))}))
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


def test_idle_timeout_spares_subscribed_and_blocked_clients(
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


def test_config_set_applies_to_all_nodes(world: World, primary: Member, client: Client) -> None:
    written = {"timeout": "0", "maxmemory": "0", "hash-max-listpack-entries": "512"}
    for member in world.members.values():
        member.node.clients.take_parameters(written)
    assert (
        client.call("CONFIG", "SET", "maxmemory", "100mb", "timeout", 300, "hash-max-ziplist-entries", 3)
        == b"OK"
    )
    assert client.call("CONFIG", "GET", "maxmemory") == [b"maxmemory", b"104857600"]
    seen = {"timeout": "300", "maxmemory": "104857600", "hash-max-listpack-entries": "3"}
    world.run(SECOND)
    assert [dict(member.node.clients.parameters.values) for member in world.members.values()] == [seen] * 3


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["appendonly", "yes", "save", ""], "argument 'appendonly'"),
        (["appendonly", "no"], "argument 'appendonly'"),
        (["timeout", "soon", "maxmemory", "1"], "argument 'timeout'"),
        (["timeout", "soon", "timeout", "5"], "argument 'timeout'"),
        (["nonsense", "1"], "Unknown option"),
        (["two\r\nlines", "1"], "Unknown option"),
        (["maxmemory", "1" * 1000], "too long"),
        (["maxmemory", "1", "dir", "/"], "can't set immutable config"),
    ],
)
def test_config_set_is_rejected_as_a_whole_if_one_parameter_is_invalid(
    primary: Member, client: Client, words: list[str], expected: str
) -> None:
    primary.node.clients.take_parameters({"timeout": "0", "maxmemory": "0"})
    engine = primary.engine
    engine.parameters.update({b"dir": b"/data", b"timeout": b"0", b"appendonly": b"no"})
    assert expected in str(client.call("CONFIG", "SET", *words))
    assert b"maxmemory" not in engine.parameters
    assert client.call("CONFIG", "GET", "dir", "timeout") == [b"timeout", b"0"], "other settings are hidden"


def test_transaction_fails_if_a_script_ran_while_commands_were_queued(
    primary: Member, client: Client
) -> None:
    client.call("MULTI")
    assert client.call("SET", "a", 1) == b"QUEUED"
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    primary.node.clients.update_native_path()
    assert text_code(client.call("SET", "a", 2)) == "BUSY"
    assert client.call("CLIENT", "ID") == b"QUEUED", "what Valkey answers in the meantime, too"
    primary.engine.busy_reply = b""
    assert client.call("SET", "a", 3) == b"QUEUED"
    assert text_code(client.call("EXEC")) == "EXECABORT"
    assert client.call("GET", "a") is None


def test_exec_reports_busy_even_if_a_command_was_rejected_before(primary: Member, client: Client) -> None:
    client.call("MULTI")
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    primary.node.clients.update_native_path()
    client.call("SET", "a", 2)
    assert str(client.call("EXEC")) == "EXECABORT Transaction discarded because of: BUSY a script runs"
    primary.engine.busy_reply = b""
    assert client.call("SET", "a", 1) == b"OK", "the transaction has ended"


def test_ping_returns_busy_while_a_script_runs(primary: Member, client: Client) -> None:
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    assert text_code(client.call("PING")) == "BUSY"
    primary.engine.busy_reply = b""
    assert client.call("PING", "x") == b"x"


def test_end_of_a_script_is_noticed_while_a_batch_is_still_unanswered(
    world: World, primary: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch stays unanswered after its script has ended if the node reads a large reply in steps."""
    engine = primary.engine
    monkeypatch.setattr(primary.node.clients.lanes, "waits_since", lambda then_us: True)
    monkeypatch.setattr(engine, "ping", lambda on_answer: setattr(engine, "busy_reply", b""))
    engine.busy_reply = b"-BUSY a script runs\r\n"
    world.run(200_000)
    assert engine.busy_reply == b""


def test_monitor_shows_a_transaction_when_it_is_executed(world: World, primary: Member) -> None:
    client, listener = world.client(primary), world.client(primary)
    listener.call("MONITOR")
    for words in (("MULTI",), ("SET", "a", 1), ("DISCARD",), ("MULTI",), ("SET", "b", 1), ("EXEC",)):
        client.call(*words)
    seen = [str(line).split("] ")[1] for line in listener.replies[1:]]
    assert seen == ['"MULTI"\'', '"DISCARD"\'', '"MULTI"\'', '"SET" "b" "1"\'', '"EXEC"\'']
    assert listener.call("RESET") == b"RESET"


def test_subscriptions_survive_a_protocol_switch(world: World, primary: Member, client: Client) -> None:
    client.call("HELLO", 3)
    client.call("SUBSCRIBE", "ch")
    client.call("HELLO", 2)
    world.run(SECOND)
    assert world.client(primary).call("PUBLISH", "ch", "m") == 1
    world.run(SECOND)
    assert client.raw.endswith(b"*3\r\n$7\r\nmessage\r\n$2\r\nch\r\n$1\r\nm\r\n")


def test_command_not_allowed_in_a_transaction_gets_valkeys_error(client: Client) -> None:
    client.call("MULTI")
    assert str(client.call("SAVE")) == "ERR Command 'save' not allowed inside a transaction"
    assert str(client.call("EXEC")).startswith("EXECABORT ")


def test_client_capa_is_shown_in_client_list(client: Client) -> None:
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
    before = held.session.commands_run
    held.send("SET", "k", 1)
    world.run(SECOND)
    assert (held.session.flags, held.session.commands_run) == ("b", before)
    assert primary.node.clients.facts()["blocked_clients"] == 1
    client.call("CLIENT", "UNPAUSE")
    world.run(SECOND)
    assert held.replies == [b"OK"] and held.session.flags == "N"


def test_resetting_statistics_clears_the_counters(primary: Member, client: Client) -> None:
    client.call("SET", "k", 1)
    clients = primary.node.clients
    assert clients.facts()["total_commands_processed"] != 0
    clients.info.reset()
    assert clients.facts()["total_commands_processed"] == clients.facts()["total_net_input_bytes"] == 0
