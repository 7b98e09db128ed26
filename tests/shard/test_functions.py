"""Tests that function changes reach every shard despite lost messages, and that clients may repeat them on
each shard."""

import random
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk
from azimuth.cluster.rdb.payload import libraries_in, with_libraries
from azimuth.cluster.shard import functions, sequencer
from azimuth.cluster.shard.functions import ClusterFunctions
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.routing.gossip import (
    FunctionsChange,
)
from azimuth.cluster.types import NodeId, ShardId, Term

SHARDS = [ShardId(name) for name in "123"]
EXISTS, NOT_FOUND = b"-ERR Library 'l' already exists\r\n", b"-ERR Library not found\r\n"
TICK_US = 500_000
NAME, OK = b"$1\r\nl\r\n", b"+OK\r\n"


class World:
    """A simulated cluster with one node per shard, named like its shard. Each engine holds at most one
    library."""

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
        """Advance time with ticks but without client commands."""
        for _ in range(duration_us // TICK_US):
            for node in self.nodes.values():
                node.functions.on_tick()
            self.run(TICK_US)

    def libraries(self) -> list[bytes | None]:
        return [node.library for node in self.nodes.values()]


class Place:
    is_enabled = False  # whether versions are stored

    def __init__(self, world: World, name: ShardId) -> None:
        self.world, self.name = world, name
        self.library: bytes | None = None
        self.term: Term | None = Term(1)
        self.stored: dict[str, tuple[int, int]] = {}
        self.error = b""
        self.is_full = False
        self.executed = self.restored = 0
        self.editor: Callable[[bytes], bytes] | None = None
        self.drops_replies = False  # if set, the engine's replies are lost
        self.functions = ClusterFunctions(self, SHARDS, name, 0, self)

    def fail_over(self, term: int) -> None:
        """Simulate a failover to another node that has the committed data."""
        self.term = Term(term)
        self.functions.forget()
        self.functions = ClusterFunctions(self, SHARDS, self.name, 100 * term, self)

    def call(self, *words: bytes) -> list[bytes]:
        """Send a FUNCTION command and return a list that will receive the reply."""
        received: list[bytes] = []
        self.functions.ask([b"FUNCTION", *words], received.append)
        return received

    def engine(self, words: Sequence[bytes]) -> bytes:
        if self.error:
            return self.error
        match words[1:]:
            case (b"DUMP",):
                dump = self.library or b""
                return b"$%d\r\n%b\r\n" % (len(dump), dump)
            case b"LIST", b"WITHCODE":
                listed = [*map(encode_bulk, (b"library_code", self.library or b"", b"functions"))]
                listed.append(
                    encode_array([encode_array([*map(encode_bulk, (b"name", b"f", b"flags")), b"*0\r\n"])])
                )
                return encode_array([encode_array(listed)] if self.library else [])
            case b"RESTORE", dump, b"FLUSH":
                self.restored += 1
                self.library = dump or None
                return OK
            case b"LOAD", *replace, code:
                if self.is_full:
                    return b"-OOM full\r\n"
                if self.library is not None and not replace:
                    return EXISTS
                if code == b"TOO MANY UPVALUES":
                    return b"-ERR Error compiling function: user_function:2: more than 60 upvalues\r\n"
                self.library = code
                return NAME
            case _:
                before, self.library = self.library, None
                return NOT_FOUND if before is None else OK

    def version(self, subject: str) -> tuple[int, int]:
        return self.stored.get(subject, (0, 0))

    def maybe_store(self, versions: dict[str, tuple[int, int]], retry: Callable[[], None]) -> bool:
        def commit() -> None:
            self.stored = self.stored | {name: max(it, self.version(name)) for name, it in versions.items()}
            retry()

        if not self.is_enabled or all(it <= self.version(name) for name, it in versions.items()):
            return True
        self.call_later(1_000, commit)
        return False

    def library_editor(self) -> Callable[[bytes], bytes] | None:
        return self.editor

    def disabled_library(self, code: bytes, functions: Sequence[bytes]) -> bytes:
        return b"DISABLED " + b" ".join(functions).upper()

    def without_memory_limit(self, send: Callable[[], None], on_error: Callable[[bytes], None]) -> None:
        def run() -> None:
            self.is_full = False
            send()

        self.call_later(100_000, run)

    def on_route_changed(self) -> None:
        pass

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
        other.on_message(NodeId(self.name), self.name, message)

    def served_term(self) -> Term | None:
        return self.term

    def execute(self, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        self.executed += 1
        reply = self.engine(words)
        if not self.drops_replies:
            self.call_later(1_000, lambda: on_reply(reply))


def test_command_is_answered_after_it_reaches_all_shards() -> None:
    for asked in SHARDS:
        world = World()
        received = world.nodes[asked].call(b"LOAD", b"v1")
        assert received == []
        world.run()
        assert received == [NAME]
        assert world.libraries() == [b"v1"] * 3
        received = world.nodes[SHARDS[1]].call(b"DELETE", b"l")
        world.run()
        assert received == [OK]
        assert world.libraries() == [None] * 3


@pytest.fixture
def small_limit(monkeypatch) -> None:
    for module in (functions, sequencer):
        monkeypatch.setattr(module, "STATE_BYTES_MAX", 1000)


def test_library_that_would_exceed_the_limit_is_refused(small_limit) -> None:
    world = World()
    first = world.nodes[SHARDS[1]].call(b"LOAD", b"a" * 600)
    world.run()
    second = world.nodes[SHARDS[1]].call(b"LOAD", b"REPLACE", b"b" * 600)
    world.run()
    assert first == [NAME] and second[0].startswith(b"-ERR The function libraries would take more")
    assert world.libraries() == [b"a" * 600] * 3


def test_stored_libraries_beyond_the_limit_are_not_sent_and_can_be_deleted(small_limit) -> None:
    """The other shards' engines would close the connection that all their clients share."""
    world = World()
    world.nodes[SHARDS[0]].library = b"a" * 1001
    world.run_idle(5_000_000)
    assert [node.restored for node in world.nodes.values()] == [0, 0, 0]
    first = world.nodes[SHARDS[0]].functions
    assert "these shards may lack them: 2, 3; delete some" in first.problems()[0]
    received = world.nodes[SHARDS[1]].call(b"DELETE", b"l")
    world.run()
    assert received == [OK] and world.libraries() == [None] * 3 and not first.problems()


def test_command_sent_to_every_shard_succeeds_but_a_second_round_fails() -> None:
    world = World()

    def call_every_shard(*words: bytes) -> list[bytes]:
        replies = []
        for node in world.nodes.values():
            received = node.call(*words)
            world.run()
            replies += received
        return replies

    assert call_every_shard(b"LOAD", b"v1") == [NAME] * 3
    assert call_every_shard(b"LOAD", b"v1") == [EXISTS] * 3
    assert call_every_shard(b"LOAD", b"REPLACE", b"v2") == [NAME] * 3
    assert call_every_shard(b"DELETE", b"l") == [OK] * 3
    assert call_every_shard(b"DELETE", b"l") == [NOT_FOUND] * 3
    at_once = [node.call(b"LOAD", b"v3") for node in world.nodes.values()]
    world.run()
    assert at_once == [[NAME]] * 3


def test_stored_reply_is_not_reused_after_a_later_change() -> None:
    world = World()
    first, second, _ = world.nodes.values()
    for words in ((b"LOAD", b"v1"), (b"LOAD", b"REPLACE", b"v2")):
        first.call(*words)
        world.run()
    late = second.call(b"LOAD", b"v1")
    world.run()
    assert (late, world.libraries()) == ([EXISTS], [b"v2"] * 3)


def test_concurrent_changes_converge() -> None:
    world = World()
    received = [node.call(b"LOAD", b"REPLACE", b"by " + name.encode()) for name, node in world.nodes.items()]
    world.nodes[SHARDS[2]].term = None  # this shard is electing a leader
    world.run(3_000_000)
    assert received == [[], [], []]
    world.nodes[SHARDS[2]].term = Term(2)
    world.run(3_000_000)
    assert received == [[NAME]] * 3
    assert len(set(world.libraries())) == 1


def test_change_completes_despite_lost_messages() -> None:
    for seed in range(50):
        world = World()
        rng = random.Random(seed)
        world.loses = lambda message, rng=rng: rng.random() < 0.4  # type: ignore[misc]
        received = world.nodes[SHARDS[1]].call(b"LOAD", b"v1")
        world.run(9_000_000)
        assert received == [NAME], seed
        assert world.libraries() == [b"v1"] * 3


def in_doubt() -> World:
    """Return a cluster whose third shard was busy when v2 replaced v1."""
    world = World()
    first, _, third = world.nodes.values()
    first.call(b"LOAD", b"v1")
    world.run()
    third.error = b"-BUSY a script\r\n"
    received = first.call(b"LOAD", b"REPLACE", b"v2")
    world.run(12_000_000)
    assert received == [b"-INDOUBT The functions may not be the same everywhere: shard 3: BUSY a script\r\n"]
    assert world.libraries() == [b"v2", b"v2", b"v1"]
    third.error = b""
    return world


def test_lagging_shard_catches_up_with_the_next_command_even_if_it_is_refused() -> None:
    world = in_doubt()
    received = world.nodes[SHARDS[1]].call(b"LOAD", b"v2")
    world.run()
    assert (received, world.libraries()) == ([EXISTS], [b"v2"] * 3)


def test_stored_replies_are_not_reused_after_a_timeout() -> None:
    world = in_doubt()
    received = world.nodes[SHARDS[1]].call(b"LOAD", b"REPLACE", b"v1")
    world.run()
    assert (received, world.libraries()) == ([NAME], [b"v1"] * 3)


def test_a_sequencer_that_loses_its_engine_leaves_its_clients_in_doubt() -> None:
    """A retry would fail with "already exists" because of the first attempt."""
    world = World()
    first, second, _ = world.nodes.values()
    received = second.call(b"LOAD", b"v1")
    world.run(1_500)  # the command is being executed
    assert first.library == b"v1"
    first.functions.forget()
    world.run()
    assert received == [b"-INDOUBT The functions may or may not have been changed\r\n"]
    received = second.call(b"LOAD", b"v1")
    world.run()
    assert (received, world.libraries()) == ([EXISTS], [b"v1"] * 3)


def test_without_the_first_shard_nothing_is_changed() -> None:
    world = World()
    first, second, _ = world.nodes.values()
    first.term = None
    received = second.call(b"LOAD", b"v1")
    world.run(20_000_000)
    assert received == [b"-INDOUBT The functions may or may not have been changed\r\n"]
    assert world.libraries() == [None] * 3
    assert world.later == []


def half_done() -> World:
    """Return a cluster whose sequencer died after executing a change and before any other shard received
    it."""
    world = World()
    first = world.nodes[SHARDS[0]]
    world.loses = lambda message: isinstance(message, FunctionsChange)
    first.call(b"LOAD", b"v1")
    world.run(100_000)
    assert world.libraries() == [b"v1", None, None]
    world.loses = lambda message: False
    first.fail_over(2)
    return world


def test_new_sequencer_completes_a_partial_change_and_then_stays_idle() -> None:
    world = half_done()
    world.run_idle(1_000_000)
    assert world.libraries() == [b"v1"] * 3
    executed = [node.executed for node in world.nodes.values()]
    world.loses = lambda message: pytest.fail(f"{message} though all is well")
    world.run_idle(60_000_000)
    assert [node.executed for node in world.nodes.values()] == executed


def test_a_shard_that_has_the_same_functions_already_writes_nothing() -> None:
    """A failover of the first shard must not add an entry to every other shard's log."""
    world = World()
    first, *others = world.nodes.values()
    first.call(b"LOAD", b"v1")
    world.run()
    restored = [node.restored for node in others]
    first.fail_over(2)
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v1"] * 3
    assert [node.restored for node in others] == restored == [1, 1]


def test_shard_without_a_primary_catches_up_later_without_rewriting_the_others() -> None:
    world = half_done()
    _, second, third = world.nodes.values()
    third.term = None
    world.run_idle(60_000_000)
    assert (world.libraries(), second.restored) == ([b"v1", b"v1", None], 1)
    third.fail_over(2)
    world.run_idle(3_000_000)
    assert (world.libraries(), second.restored) == ([b"v1"] * 3, 1)


def test_lagging_shard_catches_up_in_the_background() -> None:
    world = in_doubt()
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v2"] * 3


def test_a_change_whose_reply_is_lost_with_the_connection_reaches_the_others() -> None:
    """This happens when the cluster's first user is created."""
    world = World()
    first = world.nodes[SHARDS[0]]
    first.drops_replies = True
    received = first.call(b"LOAD", b"v1")
    world.run_idle(12_000_000)
    assert received == [
        b"-INDOUBT The functions may not be the same everywhere: the engine does not answer\r\n"
    ]
    first.drops_replies = False
    world.run_idle(3_000_000)
    assert world.libraries() == [b"v1"] * 3


def test_command_during_background_propagation_is_neither_undone_nor_delayed() -> None:
    for wait_us in range(0, 6_000, 500):
        world = half_done()
        third = world.nodes[SHARDS[2]]
        third.term = None
        world.nodes[SHARDS[0]].functions.on_tick()
        world.run(wait_us)
        received = world.nodes[SHARDS[1]].call(b"LOAD", b"REPLACE", b"v2")
        world.run_idle(1_000_000)
        assert (received, world.libraries()) == ([], [b"v2", b"v2", None])
        third.term = Term(2)
        world.run_idle(1_000_000)
        assert (received, world.libraries()) == ([NAME], [b"v2"] * 3)


def test_shard_added_during_a_refused_change_gets_the_functions() -> None:
    world = World()
    for node in world.nodes.values():
        node.functions.set_shards(SHARDS[:2])
    first = world.nodes[SHARDS[0]]
    first.call(b"LOAD", b"v1")
    world.run()
    received = first.call(b"LOAD", b"v2")  # refused, because the library exists
    world.run(1_500)  # the engine has not answered yet
    for node in world.nodes.values():
        node.functions.set_shards(SHARDS)
    world.run()
    assert received == [EXISTS]
    world.run_idle(10_000_000)
    assert world.libraries() == [b"v1"] * 3


def test_change_from_a_former_sequencer_is_ignored() -> None:
    """The shard's primary is new and does not know which change its predecessor applied."""
    world = World()
    second = world.nodes[SHARDS[1]]
    second.library = b"v2"
    late = FunctionsChange(Term(1), 1, (b"FUNCTION", b"RESTORE", b"v1", b"FLUSH"))
    second.functions.on_change(NodeId(SHARDS[2]), late)
    world.run()
    assert second.library == b"v2"


def test_single_shard_cluster_propagates_nothing_until_a_shard_is_added() -> None:
    world = World()
    only = world.nodes[SHARDS[0]]
    only.functions = ClusterFunctions(only, SHARDS[:1], SHARDS[0], 0, only)
    only.functions.on_tick()
    assert (only.executed, world.later) == (0, [])
    received = only.call(b"LOAD", b"v1")
    world.run()
    assert (only.executed, received) == (1, [NAME]), "and need not know all the others"

    second = world.nodes[SHARDS[1]]
    only.functions.set_shards(SHARDS[:2])
    world.run_idle(3_000_000)
    assert second.library == b"v1", "until one comes"


def test_library_is_edited_whether_it_existed_or_was_loaded_or_restored() -> None:
    world = World()
    first = world.nodes[SHARDS[0]]
    first.library, first.editor, first.error = b"old", bytes.upper, b"-BUSY a script runs\r\n"
    world.run_idle(1_000_000)
    first.error = b""
    world.run_idle(3_000_000)
    assert world.libraries() == [b"OLD"] * 3
    for words in ((b"LOAD", b"REPLACE", b"loaded"), (b"RESTORE", b"restored", b"FLUSH")):
        received = world.nodes[SHARDS[1]].call(*words)
        world.run()
        assert (received, world.libraries()) in (([NAME], [b"LOADED"] * 3), ([OK], [b"RESTORED"] * 3))
    first.editor = bytes.title
    world.run_idle(3_000_000)
    assert first.library == b"RESTORED", "no review without a cause"
    first.functions.set_shards(SHARDS[:1])
    world.run()
    assert first.library == b"Restored"


@pytest.mark.parametrize("shard", SHARDS[:2])
def test_new_primary_holds_functions_until_it_has_edited_its_libraries_without_other_shards(shard) -> None:
    world = World()
    world.loses = lambda message: True
    node = world.nodes[shard]
    node.library, node.editor, node.error = b"old", bytes.upper, b"-BUSY a script runs\r\n"
    world.run_idle(2_000_000)
    assert node.functions.awaits_review
    node.error = b""
    node.functions.restart_review()
    while node.functions.awaits_review:
        world.run(1_000)
    assert node.library == b"OLD"


@pytest.mark.parametrize("is_deleted", [False, True])
def test_library_is_reloaded_at_maxmemory_unless_it_is_deleted_meanwhile(is_deleted) -> None:
    world = World()
    first = world.nodes[SHARDS[0]]
    first.library, first.editor, first.is_full = b"old", bytes.upper, True
    first.functions.restart_review()
    world.run(50_000)
    assert first.functions.awaits_review
    if is_deleted:
        first.call(b"DELETE", b"l")
    world.run()
    assert (first.library, first.functions.awaits_review) == (None if is_deleted else b"OLD", False)


def test_library_that_cannot_be_loaded_with_its_edits_is_disabled() -> None:
    world = World()
    first = world.nodes[SHARDS[0]]
    first.library, first.editor = b"too many upvalues", bytes.upper
    world.run_idle(3_000_000)
    assert world.libraries() == [b"DISABLED F"] * 3
    assert not first.functions.awaits_review


def test_review_does_not_bring_back_a_library_that_was_deleted_meanwhile() -> None:
    world = World()
    first = world.nodes[SHARDS[0]]
    first.library, first.editor = b"old", bytes.upper
    first.call(b"DELETE", b"l")
    first.functions.restart_review()
    world.run_idle(3_000_000)
    assert world.libraries() == [None] * 3
    assert not first.functions.awaits_review


@pytest.mark.parametrize("is_from_client", [True, False], ids=["client", "first shard"])
def test_restored_libraries_never_reach_an_engine_without_their_edits(is_from_client) -> None:
    world = World()
    node, footer = world.nodes[SHARDS[0 if is_from_client else 1]], b"\x0a" + bytes(9)
    node.editor = bytes.upper
    world.run_idle(3_000_000)
    restored = node.restored
    world.nodes[SHARDS[0]].call(b"RESTORE", with_libraries(footer, [b"one", b"two"]), b"FLUSH")
    while node.restored == restored:
        world.run(500)
    assert libraries_in(node.library) == [b"ONE", b"TWO"]


# -- stored versions, and shards that have lost their logs

OLD, NEW = b"the old library", b"the new library"


@pytest.fixture
def stored(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a world whose shards store their versions and have the library OLD."""
    monkeypatch.setattr(Place, "is_enabled", True)
    world = World()
    world.nodes["1"].fail_over(7)
    received = world.nodes["1"].call(b"LOAD", OLD)
    world.run()
    assert received == [NAME]
    return world


def lose_log(place: Place) -> None:
    place.library, place.stored = None, {}
    place.fail_over(1)


@pytest.mark.parametrize("lost", ["1", "2", "12"])
@pytest.mark.parametrize("was_upgraded", [True, False])
def test_shard_that_lost_its_log_gets_the_libraries_of_the_others(stored, lost, was_upgraded) -> None:
    for place in () if was_upgraded else stored.nodes.values():
        place.stored = {}
        place.fail_over(8)
    for shard in lost:
        lose_log(stored.nodes[shard])
        assert shard in stored.nodes[shard].functions.shards_behind()
    stored.run_idle(5_000_000)
    assert stored.libraries() == [OLD] * 3
    assert not any(place.functions.shards_behind() for place in stored.nodes.values())


def test_empty_first_shard_waits_for_the_shard_with_the_newest_libraries(stored) -> None:
    first, second, third = stored.nodes.values()
    second.term = None
    first.call(b"LOAD", b"REPLACE", NEW)
    stored.run()
    lose_log(first)
    second.term, third.term = Term(2), None
    received = first.call(b"LOAD", b"another library")
    stored.run_idle(5_000_000)
    assert not received and stored.libraries() == [None, OLD, NEW]
    third.term = Term(2)
    stored.run_idle(5_000_000)
    assert received == [EXISTS] and stored.libraries() == [NEW] * 3


def test_deletion_that_a_shard_has_missed_is_not_undone_by_the_next_sequencer(stored) -> None:
    first, second, _ = stored.nodes.values()
    second.term = None
    first.call(b"DELETE", b"l")
    stored.run()
    first.fail_over(8)
    second.fail_over(2)
    stored.run_idle(5_000_000)
    assert stored.libraries() == [None] * 3


def test_new_primary_refuses_the_delayed_change_of_a_deposed_sequencer(stored) -> None:
    first, second, _ = stored.nodes.values()
    delayed = FunctionsChange(*first.version("functions"), (b"FUNCTION", b"RESTORE", OLD, b"FLUSH"))
    first.fail_over(8)
    first.call(b"LOAD", b"REPLACE", NEW)
    stored.run()
    second.fail_over(2)
    first.send_functions(NodeId("2"), delayed)
    stored.run()
    assert stored.libraries() == [NEW] * 3


def restore_disks_after(world: World, shard: str, *command: bytes) -> None:
    """Run `command`, and then restart `shard` from copies of its disks that were made before it."""
    place = world.nodes[shard]
    copy = place.library, place.stored
    place.call(*command)
    world.run()
    place.library, place.stored = copy
    place.fail_over(8)


@pytest.mark.parametrize("shard", ["1", "2"])
@pytest.mark.parametrize(("command", "newest"), [((b"LOAD", b"REPLACE", NEW), NEW), ((b"FLUSH",), None)])
def test_shard_on_older_copies_of_its_disks_takes_the_newest_libraries(
    stored, shard, command, newest
) -> None:
    restore_disks_after(stored, shard, *command)
    stored.run_idle(5_000_000)
    assert stored.libraries() == [newest] * 3
    received = stored.nodes[shard].call(b"LOAD", b"REPLACE", OLD)
    stored.run()
    assert received == [NAME] and stored.libraries() == [OLD] * 3


def test_older_libraries_lose_also_after_changes_and_failovers_without_the_others(stored) -> None:
    first, second, third = stored.nodes.values()
    restore_disks_after(stored, "1", b"LOAD", b"REPLACE", NEW)
    second.term = third.term = None
    for term in (9, 10):
        first.fail_over(term)
        received = first.call(b"LOAD", b"REPLACE", b"based on the old library")
        stored.run_idle(3_000_000)
    second.term = third.term = Term(2)
    stored.run_idle(5_000_000)
    assert received[0].startswith(b"-INDOUBT Shard 2 has newer") and stored.libraries() == [NEW] * 3
