"""Scripts, transactions, WATCH, blocking commands, databases and users run in C, and keep the guarantees
there. Each test uses whole nodes in virtual time; tests/mutants/native_front.py names them."""

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.users import ACCESS, PASSWORD, READER, WRITER
from azimuth.cluster.sim.model.lane import ModelLane
from azimuth.cluster.sim.model.scripts import NUMBERED, NUMBERED_DIGEST
from tests.native.client_streams import encode
from tests.node.sharded_world import FIRST, SECOND_SHARD, STRAY, move
from tests.support.node_world import World, text_code

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

WITHIN_LEASE_US = 30_000
# Commands are separated by semicolons. The last reply of each request acknowledges a write to the slot of
# `k`.
WRITES = {
    "simple": "RPUSH k v",
    "eval": "EVAL SCRIPT 2 {k}n k v",
    "evalsha": f"EVALSHA {NUMBERED_DIGEST} 2 {{k}}n k v",
    "transaction": "MULTI; RPUSH k v; LLEN k; EXEC",
    "script in a transaction": f"MULTI; EVALSHA {NUMBERED_DIGEST} 2 {{k}}n k v; EXEC",
    "watch": "WATCH k; MULTI; RPUSH k v; EXEC",
    "blocking": "BLPOP k 0",
}
READS = {
    "simple": "LLEN k",
    "transaction": "MULTI; LLEN k; EXEC",
    "watch": "WATCH k; LLEN k",
}


class NativeWorld(World):
    native = True


class PlainWorld(NativeWorld):
    plain = True


class Node:
    """The primary of shard 0001, on which the script is known and the list `k` has two elements."""

    def __init__(self, world=None):
        self.world = world or NativeWorld(1)
        self.member = self.world.primary()
        self.world.run(300_000)
        if len(self.world.topology.shards) == 1:
            for kind in ("eval", "evalsha"):
                self.call(self.client(), WRITES[kind])

    def client(self):
        return self.world.client(self.member)

    def send(self, client, request):
        """Send the commands of `request` in one piece, and return how many there are."""
        commands = [
            [NUMBERED if word == "SCRIPT" else word for word in each.split()] for each in request.split(";")
        ]
        client.connection.receive(b"".join(encode([word.encode() for word in words]) for words in commands))
        return len(commands)

    def call(self, client, request):
        """Send `request`, and return its last reply."""
        expected = len(client.replies) + self.send(client, request)
        self.world.run_until(lambda: len(client.replies) == expected)
        self.world.run(1_000)
        return client.replies[-1]

    def native_commands(self):
        return self.member.node.clients.native_path.core.counters()[0]

    def call_in_c(self, client, request):
        """Do the same as `call`, and assert that C executed every command."""
        before = self.native_commands()
        reply = self.call(client, request)
        assert self.native_commands() - before == request.count(";") + 1, f"{request} left the native path"
        return reply

    def lose_engine_connections(self):
        for lane in list(self.member.engine._lanes.values()):
            lane.end()


@pytest.mark.parametrize("kind", WRITES)
def test_write_runs_in_c_for_each_user_protocol_and_database(kind):
    node = Node(PlainWorld(1))
    node.member.node.user_log.propose(ACCESS)
    node.world.run(100_000)
    for database, protocol in ((0, 2), (1, 3), (2, 2)):
        client = node.client()
        node.call(client, f"HELLO {protocol} AUTH {WRITER} {PASSWORD}; SELECT {database}; DEL k")
        node.call(client, WRITES["evalsha"])  # Python runs the first call of a script
        node.call(client, WRITES["eval"])
        assert not text_code(node.call_in_c(client, WRITES[kind]))
        assert node.call_in_c(client, "LLEN k") == (1 if kind == "blocking" else 3)


@pytest.mark.parametrize("kind", WRITES)
def test_write_is_not_acknowledged_before_it_is_committed_and_is_then_in_doubt(kind):
    node = Node()
    client = node.client()
    node.world.isolate(node.member.id)
    commands = node.send(client, WRITES[kind])
    node.world.run(WITHIN_LEASE_US)
    assert len(client.replies) < commands
    node.world.run_until(lambda: len(client.replies) == commands)
    assert text_code(client.replies[-1]) == "INDOUBT"


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("read", READS)
def test_read_does_not_show_an_uncommitted_write(read, write):
    node = Node()
    writer, reader = node.client(), node.client()
    *before, last = READS[read].split(";")
    if before:
        node.call(reader, ";".join(before))
    *before, last_of_write = WRITES[write].split(";")
    if before:
        node.call(writer, ";".join(before))
    node.world.isolate(node.member.id)
    node.send(writer, last_of_write)
    node.world.run(2_000)
    answered = len(reader.replies)
    node.send(reader, last)
    node.world.run(WITHIN_LEASE_US)
    assert len(reader.replies) == answered
    node.world.run_until(lambda: len(reader.replies) > answered)
    assert text_code(reader.replies[-1]) == "TRYAGAIN"


@pytest.mark.parametrize("write", ["DEL {k}other k", "DEL {k}other k {k}last", "MSET {k}other 1 k 2"])
def test_read_does_not_show_an_uncommitted_change_of_a_later_key_of_a_command(write):
    node = Node()
    writer, reader = node.client(), node.client()
    node.world.isolate(node.member.id)
    node.send(writer, write)
    node.world.run(2_000)
    node.send(reader, "LLEN k")
    node.world.run_until(lambda: reader.replies)
    assert text_code(reader.replies[0]) == "TRYAGAIN"


def test_blocked_client_does_not_get_an_uncommitted_element():
    node = Node()
    worker = node.client()
    node.send(worker, "BLPOP jobs 0")
    node.world.run(10_000)
    node.world.isolate(node.member.id)
    node.send(node.client(), "RPUSH jobs job")
    node.world.run_until(lambda: bool(worker.replies))
    assert text_code(worker.replies[0]) == "INDOUBT"


@pytest.mark.parametrize("read", READS)
def test_paused_primary_answers_no_read_after_another_was_elected(read):
    node = Node()
    reader = node.client()
    *before, last = READS[read].split(";")
    if before:
        node.call(reader, ";".join(before))
    node.world.isolate(node.member.id)
    node.world.pause(node.member.id)
    assert node.world.client(node.world.primary(but=node.member.id)).call("RPUSH", "k", "new") == 3
    node.member.paused = False  # its timers stay held, so the node does not notice that its lease has expired
    answered = len(reader.replies)
    node.send(reader, last)
    node.world.run(WITHIN_LEASE_US)
    assert all(text_code(reply) for reply in reader.replies[answered:])


def test_transaction_is_aborted_if_a_watched_key_changed():
    node = Node()
    client = node.client()
    node.call_in_c(client, "WATCH k")
    node.call_in_c(node.client(), "RPUSH k other")
    assert node.call_in_c(client, "MULTI; RPUSH k mine; EXEC") is None
    assert node.call_in_c(client, "MULTI; RPUSH k mine; EXEC") == [4]


@pytest.mark.parametrize("ending", ["UNWATCH", "MULTI; DISCARD", "MULTI; EXEC"])
def test_watch_does_not_outlive_its_transaction(ending):
    node = Node()
    client = node.client()
    node.call(client, f"WATCH k; {ending}")
    node.call_in_c(node.client(), "RPUSH k other")
    assert node.call_in_c(client, "WATCH {k}other; MULTI; RPUSH k mine; EXEC") == [4]


@pytest.mark.parametrize("between", ["LLEN k", "PING", "WATCH {k}other", "MULTI"])
def test_transaction_is_aborted_if_the_connection_that_held_its_watch_was_lost(between):
    node = Node()
    client = node.client()
    node.call_in_c(client, "WATCH k")
    node.lose_engine_connections()
    node.world.run(300_000)
    node.call(node.client(), "RPUSH k other")
    node.call(client, between)
    assert node.call(client, "MULTI; " * (between != "MULTI") + "RPUSH k mine; EXEC") is None


@pytest.mark.parametrize("request_", ["PING; MULTI; RPUSH k mine; EXEC", "MULTI; RPUSH k mine; PING; EXEC"])
def test_watch_still_guards_a_transaction_that_python_finishes(request_):
    node = Node()
    client = node.client()
    node.call_in_c(client, "WATCH k")
    node.call_in_c(node.client(), "RPUSH k other")
    assert node.call(client, request_) is None


@pytest.mark.parametrize("invalid", ["GET k k", "GOT k", "GET other"])
def test_transaction_with_an_invalid_command_executes_nothing(invalid):
    node = Node()
    client = node.client()
    assert text_code(node.call(client, f"MULTI; RPUSH k v; {invalid}; EXEC")) in ("EXECABORT", "CROSSSLOT")
    assert node.call_in_c(client, "LLEN k") == 2


def test_blocked_client_delays_no_other_client_and_takes_nothing_after_it_disconnects():
    node = Node()
    worker, other = node.client(), node.client()
    node.send(worker, "BLPOP jobs 0")
    node.world.run(10_000)
    assert node.call_in_c(other, "LLEN k") == 2
    worker.hang_up()
    node.call_in_c(other, "RPUSH jobs job")
    assert node.call_in_c(other, "LLEN jobs") == 1


def test_commands_behind_a_blocking_command_wait_for_it():
    node = Node()
    worker, other = node.client(), node.client()
    node.send(worker, "BLPOP jobs 0; RPUSH k after")
    node.world.run(10_000)
    assert node.call_in_c(other, "LLEN k") == 2
    node.call(other, "RPUSH jobs job")
    node.world.run_until(lambda: len(worker.replies) == 2)
    assert worker.replies == [[b"jobs", b"job"], 3]


@pytest.mark.parametrize("kind", ["simple", "transaction", "watch", "blocking"])
def test_read_only_user_cannot_write_on_a_connection_of_another_user(kind):
    node = Node()
    node.member.node.user_log.propose(ACCESS)
    node.world.run(100_000)
    writer, reader = node.client(), node.client()
    node.call(writer, f"AUTH {WRITER} {PASSWORD}")
    node.call(reader, f"AUTH {WRITER} {PASSWORD}")
    node.call(reader, f"RPUSH k v; {WRITES[kind]}")
    node.call(reader, f"AUTH {READER} {PASSWORD}")
    length = node.call_in_c(writer, "LLEN k")
    assert text_code(node.call(reader, WRITES[kind])) in ("NOPERM", "EXECABORT")
    assert node.call_in_c(writer, "LLEN k") == length


@pytest.mark.parametrize("kind", WRITES)
def test_slot_of_another_shard_is_redirected(kind):
    node = Node(NativeWorld(1, shards=2))
    client = node.client()
    for script in ("EVAL SCRIPT", f"EVALSHA {NUMBERED_DIGEST}"):
        assert not text_code(node.call(client, script + " 2 {b}n b v"))
    node.call(client, WRITES[kind].replace(" k", " a").replace("{k}", "{a}"))
    assert "MOVED" in map(text_code, client.replies)
    assert sorted(node.member.engine.keys()) == [b"b", b"{b}n"]


def test_script_with_keys_of_two_slots_is_refused():
    node = Node()
    assert text_code(node.call(node.client(), f"EVALSHA {NUMBERED_DIGEST} 2 n k v")) == "CROSSSLOT"


@pytest.mark.parametrize("immediate_pops", [0, 3])
@pytest.mark.parametrize("delay_us", [None, 0, 10_000])
def test_planned_failover_redirects_a_blocking_command_at_any_stage(delay_us, immediate_pops):
    """After some pops without a wait, C first attempts the command on the shared lane."""
    node = Node()
    worker = node.client()
    for _ in range(immediate_pops):
        node.call(worker, "RPUSH jobs job")
        node.call(worker, "BLPOP jobs 0")
    answered = len(worker.replies)
    node.send(worker, "BLPOP jobs 0")
    if delay_us is not None:
        node.world.run(delay_us)
    node.member.node.transfer(None)
    node.world.run_until(lambda: len(worker.replies) > answered)
    assert text_code(worker.replies[-1]) == "MOVED"


def test_busy_consumer_gets_each_element_once_and_blocks_when_the_list_is_empty():
    node = Node()
    worker = node.client()
    node.call(worker, "RPUSH jobs 0 1 2 3 4 5")
    assert [node.call_in_c(worker, "BLPOP jobs 0")[1] for _ in range(6)] == [b"%d" % n for n in range(6)]
    node.send(worker, "BLPOP jobs 0")
    node.world.run(50_000)
    node.call_in_c(node.client(), "RPUSH jobs late")
    assert worker.replies[7:] == [[b"jobs", b"late"]]


@pytest.mark.usefixtures("undeclared_write")
@pytest.mark.parametrize("in_transaction", [False, True])
def test_script_that_writes_a_key_of_another_shard_is_not_acknowledged_and_the_key_is_deleted(in_transaction):
    node = Node(NativeWorld(1, shards=2))
    client = node.client()
    assert client.call("EVAL", STRAY, 1, "b", "{b}local") == 1
    node.world.run(1_000)
    before = node.native_commands()
    if in_transaction:
        client.call("MULTI")
    reply = client.call("EVAL", STRAY, 1, "b", "a")
    assert text_code(client.call("EXEC") if in_transaction else reply) == "INDOUBT"
    assert node.native_commands() > before
    node.world.run_until(lambda: b"a" not in set(node.member.engine.keys()))


@pytest.mark.usefixtures("undeclared_write")
@pytest.mark.parametrize("first", [("GET", "b"), ("ECHO", "e")], ids=["native", "python"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_script_on_a_dedicated_lane_is_checked_after_its_client_has_gone(first, in_transaction, monkeypatch):
    node = Node(NativeWorld(1, shards=2))
    world, client, say, script = node.world, node.client(), ModelLane.say, ("EVAL", STRAY, 1, "b", "a")
    monkeypatch.setattr(ModelLane, "say", lambda *args: world.at(world.now + 1_000, lambda: say(*args)))
    commands = [first, ("WATCH", "b"), *([("MULTI",), script, ("EXEC",)] if in_transaction else [script])]
    client.connection.receive(b"".join(map(hiredis.pack_command, commands)))
    world.run_until(lambda: b"a" in set(node.member.engine.keys()))
    client.hang_up()
    world.run_until(lambda: b"a" not in set(node.member.engine.keys()))
    assert all(lane.closed for lane in node.member.node.clients.lanes._abandoned)


@pytest.mark.parametrize(
    ("before", "after", "outcome"),
    [
        ("MULTI; RPUSH b v", "EXEC", "MOVED"),
        ("BLPOP b 0", "", "MOVED"),
        ("WATCH b", "MULTI; RPUSH c v; EXEC", None),
    ],
)
def test_migration_of_a_slot_ends_what_clients_have_begun_on_it(before, after, outcome):
    node = Node(NativeWorld(1, shards=2))
    node.world.primary(SECOND_SHARD)
    node.world.run(2_000_000)
    client = node.client()
    commands = node.send(client, before)
    node.world.run(10_000)
    assert node.native_commands() == commands
    move(node.world, "b", FIRST, SECOND_SHARD)
    node.world.run_until(lambda: len(client.replies) == commands)
    reply = node.call(client, after) if after else client.replies[-1]
    assert (text_code(reply) or reply) == outcome
    assert node.member.engine.keys() == []


def test_read_does_not_show_an_uncommitted_flush():
    node = Node()
    reader = node.client()
    node.world.isolate(node.member.id)
    node.send(node.client(), "FLUSHALL")
    node.world.run(2_000)
    assert text_code(node.call_in_c(reader, "LLEN k")) == "TRYAGAIN"


@pytest.mark.parametrize("closes_in_doubt", [False, True])
def test_plain_client_gets_indoubt_unless_it_must_be_disconnected(closes_in_doubt):
    node = Node(PlainWorld(1))
    client = node.client()
    node.call(client, "CLIENT CAPA other")
    client.session.closes_in_doubt = closes_in_doubt
    node.world.isolate(node.member.id)
    before = node.native_commands()
    node.send(client, "RPUSH k v")
    node.world.run_until(lambda: client.closed or len(client.replies) > 1)
    assert node.native_commands() == before + 1
    assert (client.closed, [*map(text_code, client.replies[1:])]) == (
        closes_in_doubt,
        ["INDOUBT"] * (not closes_in_doubt),
    )


def test_read_waits_for_effects_that_the_node_has_not_received_yet(monkeypatch):
    node = Node()
    reader = node.client()
    monkeypatch.setattr(node.member.engine, "_write_tap", lambda effects: None)
    node.send(node.client(), "RPUSH k v")
    node.world.run(2_000)
    node.send(reader, "LLEN k")
    node.world.run(WITHIN_LEASE_US)
    assert reader.replies == []


def test_write_waits_while_clients_are_paused():
    node = Node()
    client = node.client()
    node.call_in_c(client, "LLEN k")
    node.call(node.client(), "CLIENT PAUSE 1000 WRITE")
    node.send(client, "MULTI; RPUSH k v; EXEC")
    node.world.run(500_000)
    assert node.call(node.client(), "LLEN k") == 2
    node.world.run_until(lambda: client.replies[-1:] == [[3]])


def test_client_that_half_closes_its_connection_while_blocked_takes_nothing():
    node = Node()
    worker, other = node.client(), node.client()
    node.send(worker, "BLPOP jobs 0; RPUSH k after")
    node.world.run(10_000)
    worker.connection.end_of_input()
    node.call(other, "RPUSH jobs job")
    assert [node.call(other, "LLEN jobs"), node.call(other, "LLEN k")] == [1, 2]


def test_killed_client_is_told_that_its_connection_is_being_closed():
    world = NativeWorld(0)
    primary = world.primary()
    world.run(300_000)
    client = world.client(primary)
    client.send("BLPOP", "k", 0)
    world.run(100_000)
    assert primary.node.clients.native_path.busy
    assert world.client(primary).call("CLIENT", "KILL", "ID", client.session.id) == 1
    world.run_until(lambda: client.closed)
    assert [str(reply) for reply in client.replies] == [
        "INDOUBT This connection is being closed; the write may or may not have happened"
    ]
