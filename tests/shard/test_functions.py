"""A change of functions reaches every shard, whatever gets lost; clients that go round are not confused."""

import random
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from azimuth.cluster.front.protocol.resp import encode_array, encode_command
from azimuth.cluster.shard.functions import ClusterFunctions
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.routing.gossip import (
    FunctionsChange,
    FunctionsChanged,
    FunctionsReply,
    FunctionsRequest,
)
from azimuth.cluster.types import NodeId, ShardId, Term

SHARDS = [ShardId(name) for name in "123"]
EXISTS, NOT_FOUND = b"-ERR Library 'l' already exists\r\n", b"-ERR Library not found\r\n"
TICK_US = 500_000
NAME, OK = b"$1\r\nl\r\n", b"+OK\r\n"


class World:
    """One node a shard, of the same name; engines with one library."""

    def __init__(self) -> None:
        self.now = 0
        self.later: list[tuple[int, Callable[[], None]]] = []
        self.nodes = {name: Place(self, name) for name in SHARDS}
        self.loses: Callable[[object], bool] = lambda message: False

    def run(self, duration_us: int = 1_000_000) -> None:
        end = self.now + duration_us
        while due := [entry for entry in self.later if entry[0] <= end]:
            entry = min(due, key=lambda each: each[0])
            self.later.remove(entry)
            self.now = max(self.now, entry[0])
            entry[1]()
        self.now = end

    def run_idle(self, duration_us: int) -> None:
        """No client says anything."""
        for _ in range(duration_us // TICK_US):
            for node in self.nodes.values():
                node.functions.on_tick()
            self.run(TICK_US)

    def libraries(self) -> list[bytes | None]:
        return [node.library for node in self.nodes.values()]


class Place:
    def __init__(self, world: World, name: ShardId) -> None:
        self.world, self.name = world, name
        self.library: bytes | None = None
        self.term: Term | None = Term(1)
        self.error = b""
        self.executed = self.restored = 0
        self.editor: Callable[[bytes], bytes] | None = None
        self.deaf = False  # for its engine's replies
        self.functions = ClusterFunctions(self, SHARDS, name, 0)

    def fail_over(self, term: int) -> None:
        """To another node, with what was committed."""
        self.term = Term(term)
        self.functions.forget()
        self.functions = ClusterFunctions(self, SHARDS, self.name, 0)

    def call(self, *words: bytes) -> list[bytes]:
        """What the client hears, once it does."""
        heard: list[bytes] = []
        self.functions.ask([b"FUNCTION", *words], heard.append)
        return heard

    def engine(self, words: Sequence[bytes]) -> bytes:
        if self.error:
            return self.error
        match words[1:]:
            case (b"DUMP",):
                dump = self.library or b""
                return b"$%d\r\n%b\r\n" % (len(dump), dump)
            case b"LIST", b"WITHCODE":
                return encode_array([encode_command([b"library_code", self.library])] if self.library else [])
            case b"RESTORE", dump, b"FLUSH":
                self.restored += 1
                self.library = dump or None
                return OK
            case b"LOAD", *replace, code:
                if self.library is not None and not replace:
                    return EXISTS
                self.library = code
                return NAME
            case _:
                before, self.library = self.library, None
                return NOT_FOUND if before is None else OK

    def library_editor(self) -> Callable[[bytes], bytes] | None:
        return self.editor

    def now_us(self) -> int:
        return self.world.now

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self.world.later.append((self.world.now + delay_us, callback))

    def primary_of(self, shard: ShardId) -> NodeId | None:
        return NodeId(shard)

    def send_functions(self, to: NodeId, message: FunctionsMessage) -> None:
        if not self.world.loses(message):
            other = self.world.nodes[ShardId(to)].functions
            self.call_later(1_000, partial(self.deliver, other, message))

    def deliver(self, other: ClusterFunctions, message: FunctionsMessage) -> None:
        match message:
            case FunctionsRequest():
                other.on_request(NodeId(self.name), self.name, message)
            case FunctionsReply():
                other.on_reply(message)
            case FunctionsChange():
                other.on_change(NodeId(self.name), message)
            case FunctionsChanged():
                other.on_changed(self.name, message)

    def served_term(self) -> Term | None:
        return self.term

    def execute(self, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        self.executed += 1
        reply = self.engine(words)
        if not self.deaf:
            self.call_later(1_000, lambda: on_reply(reply))


def test_one_call_reaches_all_shards_and_is_answered_then() -> None:
    for asked in SHARDS:
        world = World()
        heard = world.nodes[asked].call(b"LOAD", b"v1")
        assert heard == []
        world.run()
        assert heard == [NAME]
        assert world.libraries() == [b"v1"] * 3
        heard = world.nodes[SHARDS[1]].call(b"DELETE", b"l")
        world.run()
        assert heard == [OK]
        assert world.libraries() == [None] * 3


def test_a_client_that_goes_round_by_itself_hears_no_error_and_a_repetition_does() -> None:
    world = World()

    def go_round(*words: bytes) -> list[bytes]:
        replies = []
        for node in world.nodes.values():
            heard = node.call(*words)
            world.run()
            replies += heard
        return replies

    assert go_round(b"LOAD", b"v1") == [NAME] * 3
    assert go_round(b"LOAD", b"v1") == [EXISTS] * 3
    assert go_round(b"LOAD", b"REPLACE", b"v2") == [NAME] * 3
    assert go_round(b"DELETE", b"l") == [OK] * 3
    assert go_round(b"DELETE", b"l") == [NOT_FOUND] * 3
    at_once = [node.call(b"LOAD", b"v3") for node in world.nodes.values()]
    world.run()
    assert at_once == [[NAME]] * 3


def test_what_was_done_before_the_last_change_is_no_answer() -> None:
    world = World()
    first, second, _ = world.nodes.values()
    for words in ((b"LOAD", b"v1"), (b"LOAD", b"REPLACE", b"v2")):
        first.call(*words)
        world.run()
    late = second.call(b"LOAD", b"v1")
    world.run()
    assert (late, world.libraries()) == ([EXISTS], [b"v2"] * 3)


def test_changes_at_the_same_time_end_the_same_everywhere() -> None:
    world = World()
    heard = [node.call(b"LOAD", b"REPLACE", b"by " + name.encode()) for name, node in world.nodes.items()]
    world.nodes[SHARDS[2]].term = None  # it is electing a leader
    world.run(3_000_000)
    assert heard == [[], [], []]
    world.nodes[SHARDS[2]].term = Term(2)
    world.run(3_000_000)
    assert heard == [[NAME]] * 3
    assert len(set(world.libraries())) == 1


def test_messages_get_lost() -> None:
    for seed in range(50):
        world = World()
        rng = random.Random(seed)
        world.loses = lambda message, rng=rng: rng.random() < 0.4  # type: ignore[misc]
        heard = world.nodes[SHARDS[1]].call(b"LOAD", b"v1")
        world.run(9_000_000)
        assert heard == [NAME], seed
        assert world.libraries() == [b"v1"] * 3


def in_doubt() -> World:
    """The third shard was busy when v2 took the place of v1."""
    world = World()
    first, _, third = world.nodes.values()
    first.call(b"LOAD", b"v1")
    world.run()
    third.error = b"-BUSY a script\r\n"
    heard = first.call(b"LOAD", b"REPLACE", b"v2")
    world.run(12_000_000)
    assert heard == [b"-INDOUBT The functions may not be the same everywhere: shard 3: BUSY a script\r\n"]
    assert world.libraries() == [b"v2", b"v2", b"v1"]
    third.error = b""
    return world


def test_a_shard_that_could_not_follow_does_with_the_next_command_even_if_that_is_refused() -> None:
    world = in_doubt()
    heard = world.nodes[SHARDS[1]].call(b"LOAD", b"v2")
    world.run()
    assert (heard, world.libraries()) == ([EXISTS], [b"v2"] * 3)


def test_after_a_doubt_nothing_done_before_is_an_answer() -> None:
    world = in_doubt()
    heard = world.nodes[SHARDS[1]].call(b"LOAD", b"REPLACE", b"v1")
    world.run()
    assert (heard, world.libraries()) == ([NAME], [b"v1"] * 3)


def test_a_sequencer_that_loses_its_engine_leaves_its_clients_in_doubt() -> None:
    """Done again, the command would find its own work and be refused."""
    world = World()
    first, second, _ = world.nodes.values()
    heard = second.call(b"LOAD", b"v1")
    world.run(1_500)  # it is being executed
    assert first.library == b"v1"
    first.functions.forget()
    world.run()
    assert heard == [b"-INDOUBT The functions may or may not have been changed\r\n"]
    heard = second.call(b"LOAD", b"v1")
    world.run()
    assert (heard, world.libraries()) == ([EXISTS], [b"v1"] * 3)


def test_without_the_first_shard_nothing_is_changed() -> None:
    world = World()
    first, second, _ = world.nodes.values()
    first.term = None
    heard = second.call(b"LOAD", b"v1")
    world.run(20_000_000)
    assert heard == [b"-INDOUBT The functions may or may not have been changed\r\n"]
    assert world.libraries() == [None] * 3
    assert world.later == []


def half_done() -> World:
    """The sequencer died when it had executed a change and told no other shard."""
    world = World()
    first = world.nodes[SHARDS[0]]
    world.loses = lambda message: isinstance(message, FunctionsChange)
    first.call(b"LOAD", b"v1")
    world.run(100_000)
    assert world.libraries() == [b"v1", None, None]
    world.loses = lambda message: False
    first.fail_over(2)
    return world


def test_a_new_sequencer_finishes_what_was_half_done_and_is_silent_then() -> None:
    world = half_done()
    world.run_idle(1_000_000)
    assert world.libraries() == [b"v1"] * 3
    executed = [node.executed for node in world.nodes.values()]
    world.loses = lambda message: pytest.fail(f"{message} though all is well")
    world.run_idle(60_000_000)
    assert [node.executed for node in world.nodes.values()] == executed


def test_a_shard_that_has_the_same_functions_already_writes_nothing() -> None:
    """A failover of the first shard is no reason for an entry in every other shard's log."""
    world = World()
    first, *others = world.nodes.values()
    first.call(b"LOAD", b"v1")
    world.run()
    restored = [node.restored for node in others]
    first.fail_over(2)
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v1"] * 3
    assert [node.restored for node in others] == restored == [1, 1]


def test_a_shard_without_a_primary_follows_once_it_has_one_and_the_others_are_left_alone() -> None:
    world = half_done()
    _, second, third = world.nodes.values()
    third.term = None
    world.run_idle(60_000_000)
    assert (world.libraries(), second.restored) == ([b"v1", b"v1", None], 1)
    third.fail_over(2)
    world.run_idle(3_000_000)
    assert (world.libraries(), second.restored) == ([b"v1"] * 3, 1)


def test_a_shard_that_a_client_has_not_waited_for_follows_without_another_command() -> None:
    world = in_doubt()
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v2"] * 3


def test_a_change_whose_reply_is_lost_with_the_connection_reaches_the_others() -> None:
    """That is so when the cluster gets its first user."""
    world = World()
    first = world.nodes[SHARDS[0]]
    first.deaf = True
    heard = first.call(b"LOAD", b"v1")
    world.run_idle(12_000_000)
    assert heard == [b"-INDOUBT The functions may not be the same everywhere: the engine does not answer\r\n"]
    first.deaf = False
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v1"] * 3


def test_a_command_that_comes_while_a_new_sequencer_tells_the_others_is_not_undone_nor_held_up() -> None:
    for wait_us in range(0, 6_000, 500):
        world = half_done()
        third = world.nodes[SHARDS[2]]
        third.term = None
        world.nodes[SHARDS[0]].functions.on_tick()
        world.run(wait_us)
        heard = world.nodes[SHARDS[1]].call(b"LOAD", b"REPLACE", b"v2")
        world.run_idle(1_000_000)
        assert (heard, world.libraries()) == ([], [b"v2", b"v2", None])
        third.term = Term(2)
        world.run_idle(1_000_000)
        assert (heard, world.libraries()) == ([NAME], [b"v2"] * 3)


def test_a_shard_that_comes_while_a_change_is_refused_gets_the_functions() -> None:
    world = World()
    for node in world.nodes.values():
        node.functions.set_shards(SHARDS[:2])
    first = world.nodes[SHARDS[0]]
    first.call(b"LOAD", b"v1")
    world.run()
    heard = first.call(b"LOAD", b"v2")  # refused: it exists
    world.run(1_500)  # the engine has been asked, and has not answered
    for node in world.nodes.values():
        node.functions.set_shards(SHARDS)
    world.run()
    assert heard == [EXISTS]
    world.run_idle(10_000_000)
    assert world.libraries() == [b"v1"] * 3


def test_a_shard_that_is_not_the_sequencer_any_more_is_not_followed() -> None:
    """The shard's primary is new, and does not know which change its predecessor has followed."""
    world = World()
    second = world.nodes[SHARDS[1]]
    second.library = b"v2"
    late = FunctionsChange(Term(1), 1, (b"FUNCTION", b"RESTORE", b"v1", b"FLUSH"))
    second.functions.on_change(NodeId(SHARDS[2]), late)
    world.run()
    assert second.library == b"v2"


def test_a_cluster_of_one_shard_has_no_peer_to_tell() -> None:
    world = World()
    only = world.nodes[SHARDS[0]]
    only.functions = ClusterFunctions(only, SHARDS[:1], SHARDS[0], 0)
    only.functions.on_tick()
    assert (only.executed, world.later) == (0, [])
    heard = only.call(b"LOAD", b"v1")
    world.run()
    assert (only.executed, heard) == (1, [NAME]), "and need not know all the others"

    second = world.nodes[SHARDS[1]]
    only.functions.set_shards(SHARDS[:2])
    world.run_idle(3_000_000)
    assert second.library == b"v1", "until one comes"


def test_a_library_is_edited_however_it_came() -> None:
    world = World()
    first = world.nodes[SHARDS[0]]
    first.library, first.editor, first.error = b"old", bytes.upper, b"-BUSY a script runs\r\n"
    world.run_idle(1_000_000)
    first.error = b""
    world.run_idle(3_000_000)
    assert world.libraries() == [b"OLD"] * 3
    for words in ((b"LOAD", b"REPLACE", b"loaded"), (b"RESTORE", b"restored", b"FLUSH")):
        heard = world.nodes[SHARDS[1]].call(*words)
        world.run()
        assert (heard, world.libraries()) in (([NAME], [b"LOADED"] * 3), ([OK], [b"RESTORED"] * 3))
    first.editor = bytes.title
    world.run_idle(3_000_000)
    assert first.library == b"RESTORED", "no review without a cause"
    first.functions.set_shards(SHARDS[:1])
    world.run()
    assert first.library == b"Restored"
