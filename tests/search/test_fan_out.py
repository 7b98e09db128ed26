"""Tests that a query's answers are complete or an error, with modelled shards and virtual time."""

from functools import partial
from types import SimpleNamespace

import msgpack
import pytest

from azimuth.cluster.errors import ClusterDown, NoPermission
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk
from azimuth.cluster.search import messages
from azimuth.cluster.search.fan_out import FanOut, Gathered, Request
from azimuth.cluster.search.memory import NO_MEMORY, TOO_LARGE
from azimuth.cluster.search.messages import DefinitionsDiffer, ShardAnswer, ShardDelay, ShardQuery
from azimuth.cluster.search.shard_queries import ShardQueries
from tests.search.accounts import MB, search_memory

TIMEOUT_US = 4_000_000
SEARCH = ShardQuery(0, b"idx", (b"FT.SEARCH", b"idx", b"*"))


class Shard:
    """A primary whose engine replies with `documents`."""

    def __init__(self, world, name, slots):
        self.world, self.name, self.slots = world, name, slots
        self.documents = name.encode()
        self.stamp, self.is_filling = b"1", False
        self.serves, self.awaits, self.is_paused, self.is_busy = True, False, False, False
        self.executed, self.checks = 0, []
        self.queries, self.memory, self.discards = ShardQueries(self), search_memory(), b""
        self.now_us = world.now_us

    def send(self, to, message):
        self.world.send(to, message)

    def is_serving(self):
        return self.serves

    def read_refusal(self):
        return ""

    def own_slots(self):
        return self.slots

    def has_foreign_keys(self):
        return False

    def awaits_slots(self):
        return self.awaits

    def is_paused_for_move(self):
        return self.is_paused

    def has_valkey_search(self):
        return False

    def transact(self, commands, protocol, on_reply):
        def execute():
            self.executed += 1
            self.checks.append(commands[0])
            state = self.stamp and msgpack.packb([b"idx", self.stamp, [b"doc:"], self.is_filling, 40, b"v"])
            self.state = state
            reply = encode_array([encode_bulk(state), encode_bulk(self.documents)])
            reply = self.discards if self.discards and len(commands) > 1 else reply
            on_reply(b"-EXECABORT\r\n" if self.is_busy else reply)

        self.world.call_later(500, execute)


class World:
    """The node that asks, and three shards whose primaries are named like them."""

    def __init__(self):
        self.now, self.timers, self.resends = 0, [], 0
        self.owners = {
            "a": ((0, 99),),
            "b": ((100, 199),),
            "c": ((200, 16383),),
        }  # as the asking node knows them
        self.shards = {name: Shard(self, name, slots) for name, slots in self.owners.items()}
        self.loses = lambda message: False
        self.fan_out, self.memory = FanOut(self), search_memory(4 * MB)
        self.unavailable = ClusterDown

    def now_us(self):
        return self.now

    def call_later(self, delay_us, callback):
        self.timers.append((self.now + delay_us, callback))

    def primary_of(self, shard):
        return shard

    def slot_owners(self):
        return self.owners

    def send(self, to, message):
        if not self.loses(message):
            self.call_later(100, partial(self._receive, to, messages.decode(messages.encode(message))))

    def _receive(self, to, message):
        if isinstance(message, ShardQuery):
            self.shards[to].queries.on_query("asker", message)
        elif isinstance(message, DefinitionsDiffer):
            self.resends += 1
        else:
            (self.fan_out.on_delay if isinstance(message, ShardDelay) else self.fan_out.on_answer)(message)

    def after(self, delay_us, shard, **changes):
        def change():
            vars(self.shards[shard]).update(changes)
            self.shards[shard].queries.run_held()

        self.call_later(delay_us, change)

    def ask(self, query=SEARCH, authorize=lambda index: None, **options):
        """Run a query to its end. Returns the shards' documents, or the error as text."""
        results = []
        self.fan_out.start(Request(query, TIMEOUT_US, authorize, results.append, results.append, **options))
        while self.timers:
            self.timers.sort(key=lambda timer: timer[0])
            self.now, callback = self.timers.pop(0)
            callback()
        (result,) = results
        if isinstance(result, Gathered):
            return [reply.strip().split(b"\r\n")[-1].decode() for reply in result.replies]
        return result.resp().decode()


@pytest.fixture
def world():
    return World()


def test_every_shard_executes_a_query_once(world):
    assert world.ask() == ["a", "b", "c"]
    assert [shard.executed for shard in world.shards.values()] == [1, 1, 1]


def test_shard_passes_the_last_state_to_its_check_until_the_engine_stops_serving(world):
    shard = world.shards["a"]
    world.ask()
    world.ask()
    shard.queries.forget(has_engine_failed=False)
    world.ask()
    assert [shard.state in check for check in shard.checks] == [False, True, False]


def test_query_about_definitions_goes_to_the_first_shard_only(world):
    world.shards["b"].serves, world.shards["a"].awaits = False, True
    assert world.ask(SEARCH._replace(reads_documents=False)) == ["a"]


def test_missing_shard_is_an_error_that_names_it(world):
    world.shards["b"].serves = False
    assert world.ask().startswith("-CLUSTERDOWN Shard b does not answer")


def test_query_outlasts_a_failover_and_lost_messages(world):
    world.shards["b"].serves = False
    world.after(1_500_000, "b", serves=True)
    world.loses = lambda message: isinstance(message, ShardAnswer) and world.now < 600_000
    assert world.ask() == ["a", "b", "c"]


@pytest.mark.parametrize("has_engine_failed", [False, True])
def test_query_is_repeated_after_a_step_down_but_not_after_an_engine_failure(world, has_engine_failed):
    shard = world.shards["b"]
    shard.transact = lambda *_: None
    world.call_later(5_000, partial(shard.queries.forget, has_engine_failed=has_engine_failed))
    world.call_later(5_000, lambda: delattr(shard, "transact"))
    result = world.ask()
    assert shard.executed == (not has_engine_failed)
    assert "-ERR Shard b lost its engine" in result if has_engine_failed else result == ["a", "b", "c"]


def test_index_that_stays_unfilled_is_an_error(world):
    world.shards["c"].is_filling = True
    assert world.ask().startswith("-TRYAGAIN The index 'idx' is still being filled (40%)")


def test_query_waits_until_the_index_is_filled(world):
    vars(world.shards["c"]).update(is_filling=True, documents=b"some")
    world.after(900_000, "c", is_filling=False, documents=b"all")
    assert world.ask() == ["a", "b", "all"]


@pytest.mark.parametrize("stamp", [b"", b"0"])
def test_shard_with_another_definition_is_an_error_and_gets_repaired(world, stamp):
    world.shards["b"].stamp = stamp
    assert world.ask().startswith("-TRYAGAIN Not all shards have the same index 'idx'")
    assert world.resends


@pytest.mark.parametrize(("a", "b"), [((0, 99), (50, 199)), ((0, 49), (100, 199))], ids=["duplicate", "gap"])
def test_answers_from_before_and_after_a_move_are_not_combined(world, a, b):
    vars(world.shards["a"]).update(slots=(a,), documents=b"a before" if a == (0, 99) else b"a after")
    vars(world.shards["b"]).update(slots=(b,), documents=b"b before" if b == (100, 199) else b"b after")
    world.after(5_000, "a", slots=((0, 49),), documents=b"a after")
    world.after(5_000, "b", slots=((50, 199),), documents=b"b after")
    world.call_later(8_000, lambda: world.owners.update(a=((0, 49),), b=((50, 199),)))
    assert world.ask() == ["a after", "b after", "c"]


def test_query_waits_until_a_shard_serves_its_new_slots(world):
    vars(world.shards["b"]).update(awaits=True, documents=b"a part of b")
    world.after(700_000, "b", awaits=False, documents=b"b")
    assert world.ask() == ["a", "b", "c"]


def test_query_is_repeated_if_slots_are_given_away_while_it_runs(world):
    world.after(300, "a", slots=((0, 49),), documents=b"a after")
    world.after(700, "b", slots=((50, 199),), documents=b"b after")
    world.call_later(700, lambda: world.owners.update(a=((0, 49),), b=((50, 199),)))
    assert world.ask() == ["a after", "b after", "c"]


def test_shard_that_the_node_did_not_know_is_asked_too(world):
    world.shards["a"].slots = ((0, 49),)
    world.shards["d"] = Shard(world, "d", ((50, 99),))
    world.call_later(50_000, lambda: world.owners.update(a=((0, 49),), d=((50, 99),)))
    assert world.ask() == ["a", "b", "c", "d"]


def test_removed_shard_is_not_awaited(world):
    world.shards["b"].serves = False
    world.after(50_000, "a", slots=((0, 199),), documents=b"a and b")
    world.call_later(50_000, lambda: (world.owners.pop("b"), world.owners.update(a=((0, 199),))))
    assert world.ask() == ["a and b", "c"]


@pytest.mark.parametrize(
    ("state", "why"), [("awaits", "is moving slots"), ("is_busy", "is busy with a script")]
)
def test_error_says_why_a_shard_does_not_answer(world, state, why):
    setattr(world.shards["c"], state, True)
    assert world.ask().startswith(f"-TRYAGAIN Shard c {why}")


def test_documents_are_not_deleted_during_the_last_pause_of_a_move(world):
    world.shards["a"].is_paused = True
    assert world.ask(ShardQuery(0, b"idx", (), deletes_with_stamp=b"1")).startswith("-TRYAGAIN Shard a")
    assert world.shards["a"].executed == 0


def test_permission_is_checked_before_anything_about_the_index_is_shown(world):
    def refuse(index):
        raise NoPermission(index.prefixes[0].decode())

    world.shards["a"].is_filling = True
    assert world.ask(authorize=refuse) == "-NOPERM doc:\r\n"


def test_shard_executes_only_search_commands(world):
    assert world.ask(ShardQuery(0, None, (b"FLUSHALL",), reads_documents=False)) == [
        "-ERR Not a search command"
    ]
    assert world.shards["a"].executed == 0


def gather(world, count):
    """Run `count` queries at once. Returns their results, and the most memory that they held."""
    results, peak_bytes = [], 0
    for _ in range(count):
        world.fan_out.start(Request(SEARCH, TIMEOUT_US, id, results.append, results.append))
    while len(results) < count:
        world.timers.sort(key=lambda timer: timer[0])
        world.now, callback = world.timers.pop(0)
        callback()
        peak_bytes = max(peak_bytes, world.memory.held_bytes)
    assert world.memory.held_bytes == 0
    return results, peak_bytes


def test_shard_sends_an_error_with_its_state_instead_of_an_oversized_reply(world):
    world.shards["a"].discards = TOO_LARGE
    (gathered,), _ = gather(world, 1)
    assert gathered.state.name == b"idx" and b"larger than 64 MB: ask for fewer" in gathered.replies[0]


def test_replies_that_are_too_large_together_become_an_error(world):
    for shard in world.shards.values():
        shard.documents = bytes(400_000)
    (gathered,), _ = gather(world, 1)
    assert b"larger than 1 MB" in gathered.replies[2] and b"client_memory_bytes_max" in gathered.replies[2]


def test_queries_take_turns_if_their_replies_do_not_fit_together(world):
    for shard in world.shards.values():
        shard.documents = bytes(300_000)
    results, peak_bytes = gather(world, 6)
    assert [one.replies for one in results] == [[encode_bulk(bytes(300_000))] * 3] * 6
    assert MB // 2 < peak_bytes <= 2 * MB


@pytest.mark.parametrize("place", ["shard", "asker"])
def test_query_without_memory_fails_with_the_cause(world, place):
    world.shards["b"].documents = bytes(300_000)
    if place == "shard":
        world.shards["b"].discards = NO_MEMORY
    else:
        world.memory.budget().held_bytes = 4 * MB
    (error,), _ = gather(world, 1)
    assert error.resp().startswith(b"-TRYAGAIN Shard b has a reply for which the clients' memory budget")


@pytest.mark.parametrize("gone", ["nobody", "client", "shard"])
def test_query_waits_for_a_slot_move_unless_its_client_or_another_shard_is_gone(world, gone):
    def on_query(sender, query):
        answer = ShardAnswer(query.number, world.owners["c"], state, b"c")
        is_done = world.now > 130_000_000
        world.send(sender, answer if is_done else ShardDelay(query.number, messages.FILTER_DELAY))

    state = msgpack.packb([b"idx", b"1", [b"doc:"], False, 100])
    world.shards["c"].queries.on_query = on_query
    world.shards["b"].serves = gone != "shard"
    expected = {"nobody": "abc", "client": "-TRYAGAIN Shard c is moving", "shard": "-CLUSTERDOWN Shard b"}
    assert "".join(world.ask(client=SimpleNamespace(is_closed=gone == "client"))).startswith(expected[gone])
    assert (world.now > 2 * TIMEOUT_US) == (gone == "nobody")
    assert world.memory.held_bytes == 0


def test_answer_has_the_fields_that_older_releases_read():
    assert msgpack.unpackb(messages.encode(ShardAnswer(7, (), b"", b"r"))) == [1, 1, 7, [], b"", b"r"]


def test_message_of_an_unknown_format_is_an_error():
    with pytest.raises(ValueError, match="format 2, and this version reads 1"):
        messages.decode(msgpack.packb([2, 0]))
