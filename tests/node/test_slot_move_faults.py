"""A slot move in several pieces, with one fault at each of its messages, and moves that must be refused."""

from functools import partial
from itertools import count

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves import cleanup, copier, pieces, requests, source
from azimuth.cluster.slot_moves.messages import MoveAnswer, MoveOver, MovePiece, MoveRequest
from azimuth.cluster.types import ShardId
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, key_of, with_shards

pytestmark = pytest.mark.nightly

EXPIRY_MS = 1 << 42


class Move:
    """Two shards, of which the first has keys in two slots that are about to move, and in one that stays."""

    def __init__(self, monkeypatch):
        for module in (copier, cleanup):
            monkeypatch.setattr(module, "SCAN_KEYS", 4)
        monkeypatch.setattr(requests, "PIECE_COMMANDS", 4)
        world = self.world = with_shards()
        tags = [key_of(world, FIRST, beginning) for beginning in "abc"]
        self.slots = {key_slot(tag.encode()) for tag in tags[:2]}
        self.keys = [f"{{{tag}}}{number}".encode() for tag in tags for number in range(3)]
        self.moves = world.primary(FIRST).node.moves
        client = world.client(world.primary(FIRST))
        for key in self.keys:
            assert client.call("SET", key, key, "PXAT", EXPIRY_MS) == b"OK"

    def intercept(self, number, fault):
        """Pass the message with this `number` among the move's requests and answers to `fault`."""
        deliver, numbers, self.has_had_fault = self.world.deliver, count(), False

        def deliver_or_fail(sender, to, message):
            if isinstance(message, MoveRequest | MoveAnswer) and next(numbers) == number:
                self.has_had_fault = True
                fault(self.world, lambda: deliver(sender, to, message))
            else:
                deliver(sender, to, message)

        self.world.deliver = deliver_or_fail

    def finish(self, within_us):
        """Wait until no primary has work left, and check that each key is whole, and only at its owner."""
        world = self.world
        primaries = [lambda shard=shard: world.primary(shard) for shard in (FIRST, SECOND_SHARD)]
        deadline_us = world.now + within_us
        while any(primary().node.moves.busy for primary in primaries):
            assert world.now < deadline_us
            world.run(50_000)
        for key in self.keys:
            (owner,) = (primary() for primary in primaries if key in set(primary().engine.keys()))
            client = world.client(owner)
            assert (client.call("GET", key), client.call("PEXPIRETIME", key)) == (key, EXPIRY_MS)

    @property
    def arrived(self):
        """The slots whose keys the target has."""
        return set(map(key_slot, self.world.primary(SECOND_SHARD).engine.keys()))


def lose(world, deliver):
    pass


def repeat_later(world, deliver):
    deliver()
    for delay_us in (1, 10_000, 30_000, 200_000):
        world.at(world.now + delay_us, deliver)


def crash_primary(shard):
    def crash(world, deliver):
        deliver()
        world.at(world.now, partial(world.crash, world.primary(shard).id))

    return crash


@pytest.mark.parametrize("fault", [lose, repeat_later])
def test_move_succeeds_promptly_if_any_one_message_is_lost_or_repeated(fault, monkeypatch):
    for number in count():
        move = Move(monkeypatch)
        move.intercept(number, fault)
        export = move.moves.start(move.slots, SECOND_SHARD)
        move.finish(within_us=SECOND // 2)
        assert (export.trouble, export.left, move.arrived) == ("", set(), move.slots)
        if not move.has_had_fault:
            break
    assert number >= 16  # the offer, the pieces, the decision, the end, and their answers


@pytest.mark.parametrize("shard", [FIRST, SECOND_SHARD])
def test_no_key_is_lost_or_left_behind_if_a_primary_crashes_at_any_request(shard, monkeypatch):
    for number in range(0, 16, 2):
        move = Move(monkeypatch)
        move.intercept(number, crash_primary(shard))
        move.moves.start(move.slots, SECOND_SHARD)
        move.world.run(SECOND)
        move.finish(within_us=3 * SECOND)
        assert move.has_had_fault


@pytest.mark.parametrize(("later_evictions", "succeeds"), [(0, True), (2, False), (8, False)])
def test_reset_of_the_statistics_is_not_taken_for_an_eviction(later_evictions, succeeds, monkeypatch):
    move, counts = Move(monkeypatch), iter([7, 7])
    monkeypatch.setattr(pieces, "parse_info", lambda text: {"evicted_keys": next(counts, later_evictions)})
    export = move.moves.start(move.slots, SECOND_SHARD)
    move.finish(within_us=SECOND)
    assert (move.arrived == move.slots) == succeeds == ("maxmemory" not in export.trouble)


def test_move_ends_and_keeps_its_keys_if_a_large_key_can_get_no_snapshot(monkeypatch):
    move = Move(monkeypatch)
    monkeypatch.setattr(copier, "VALUE_BYTES_MAX", 3)
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 2)
    export = move.moves.start(move.slots, SECOND_SHARD)
    move.finish(within_us=SECOND // 2)
    assert "too large" in export.trouble and not move.arrived


@pytest.mark.parametrize(
    ("answered", "trouble"), [(0, "did not take them in time"), (1, "did not answer in time")]
)
def test_move_ends_and_keeps_its_keys_if_the_target_stops_answering(answered, trouble, monkeypatch):
    monkeypatch.setattr(source, "OFFER_US", SECOND)
    monkeypatch.setattr(source, "END_US", SECOND)
    move = Move(monkeypatch)
    world, deliver = move.world, move.world.deliver

    def deliver_first_requests(sender, to, message):
        if not isinstance(message, MoveRequest) or 0 < message.number <= answered:
            deliver(sender, to, message)

    world.deliver = deliver_first_requests
    export = move.moves.start(move.slots, SECOND_SHARD)
    world.run(SECOND // 3)
    assert not export.trouble
    world.run_until(lambda: move.moves.export is None, 2 * SECOND)
    world.deliver = deliver
    move.finish(within_us=2 * SECOND)
    assert trouble in export.trouble and not move.arrived


def test_impossible_moves_are_refused_with_the_reason(monkeypatch):
    move = Move(monkeypatch)
    world, moves = move.world, move.moves
    replica = next(one for one in world.members.values() if not one.node.raft.is_leader)
    foreign = key_slot(key_of(world, SECOND_SHARD).encode())
    for start, slots, to, reason in (
        (replica.node.moves.start, move.slots, SECOND_SHARD, "not the shard's primary"),
        (moves.start, (), SECOND_SHARD, "at least one"),
        (moves.start, move.slots, ShardId("0009"), "is not known here"),
        (moves.start, move.slots, FIRST, "owns them already"),
        (moves.start, {*move.slots, foreign}, SECOND_SHARD, f"does not own slot {foreign}"),
    ):
        with pytest.raises(ValueError, match=reason):
            start(slots, to)
    moves.start(range(8192), SECOND_SHARD)
    with pytest.raises(ValueError, match="is under way"):
        moves.start(move.slots, SECOND_SHARD)


def move_there_and_back(move):
    world, target = move.world, move.world.primary(SECOND_SHARD).node.moves
    move.moves.start(move.slots, SECOND_SHARD)
    world.run_until(lambda: move.moves.export is None)
    target.start(move.slots, FIRST)
    world.run_until(lambda: target.export is None)
    assert not (move.moves.last.trouble or target.last.trouble)


def delay_replies(move, monkeypatch, must_wait):
    """Hold the source's engine replies to the commands that `must_wait`. Returns a function that releases
    them."""
    execute, held = move.moves.host.execute, []

    def execute_and_hold(words, on_reply):
        execute(
            words, (lambda reply: held.append(partial(on_reply, reply))) if must_wait(words) else on_reply
        )

    def release():
        monkeypatch.setattr(move.moves.host, "execute", execute)
        for deliver in held:
            deliver()
        move.world.run(SECOND)

    monkeypatch.setattr(move.moves.host, "execute", execute_and_hold)
    return release


def test_tick_before_the_commit_of_a_cleanup_does_not_delete_slots_that_return(monkeypatch):
    move, is_ticking = Move(monkeypatch), False
    world, moves, change = move.world, move.moves, move.moves.change
    client = world.client(world.primary(FIRST))
    for number in range(20):  # so that a SCAN pass has several steps
        client.call("SET", move.keys[-1] + b"-%d" % number, 1)

    def tick():
        nonlocal is_ticking
        is_ticking = True
        moves.on_tick()
        is_ticking = False

    def change_and_tick(**fields):
        if fields == {"leftovers": frozenset()}:
            world.at(world.now, tick)
        return change(**fields)

    monkeypatch.setattr(moves, "change", change_and_tick)
    release = delay_replies(move, monkeypatch, lambda words: is_ticking)
    move_there_and_back(move)
    release()
    move.finish(5 * SECOND)


def test_primary_without_a_commit_in_its_term_does_not_report_the_end_of_a_move(monkeypatch):
    move = Move(monkeypatch)
    world, old = move.world, move.world.primary(FIRST)
    others = [one for one in world.members.values() if one.id.startswith(FIRST) and one is not old]
    their_link = frozenset(one.id for one in others)
    world.run(SECOND)
    export = move.moves.start(move.slots, SECOND_SHARD)
    world.run_until(lambda: not export.can_stop)
    world.isolate(old.id)  # only its log has the decision
    world.cut.add(their_link)
    world.run(SECOND)  # the target begins to ask
    world.cut.discard(their_link)
    world.run_until(lambda: any(one.node.raft.is_leader for one in others))
    (new,) = (one for one in others if one.node.raft.is_leader)
    world.cut.add(their_link)  # so that its no-op reaches no follower
    world.run(SECOND)
    world.crash(new.id)
    world.heal()
    assert world.primary(FIRST) is old
    world.run(SECOND)
    move.finish(5 * SECOND)
    assert move.arrived


def test_delayed_piece_is_refused_after_its_slot_has_moved_on(monkeypatch):
    move = Move(monkeypatch)
    world, first, second = move.world, move.world.primary(FIRST), move.world.primary(SECOND_SHARD)
    deliver, pieces, target = world.deliver, [], second.node.moves

    def keep_pieces_and_lose_the_end(sender, to, message):
        body = message.body if isinstance(message, MoveRequest) and sender is first else None
        pieces.extend([message] * isinstance(body, MovePiece))
        if not isinstance(body, MoveOver):
            deliver(sender, to, message)

    world.deliver = keep_pieces_and_lose_the_end
    export = move.moves.start(move.slots, SECOND_SHARD)
    world.run_until(lambda: export.phase is source.Phase.END)
    export.stop("")  # as after its timeout
    second.node.lose_lanes()  # it forgets which pieces it has taken
    target.start(move.slots, FIRST)
    world.run_until(lambda: target.record.leftovers == move.slots)
    target.on_message(first.id, pieces[0])
    assert not target.incoming.running_bytes  # the cleanup might have passed these keys


@pytest.mark.parametrize("shard", [FIRST, SECOND_SHARD])
def test_move_adds_no_foreign_keys_to_a_shard_with_postponed_searches(monkeypatch, shard):
    move = Move(monkeypatch)
    searched = move.world.primary(shard).node.moves
    searched.host.has_postponed_searches = lambda: True
    export = move.moves.start(move.slots, SECOND_SHARD)
    move.world.run(2 * SECOND)
    assert export.left and not searched.table.has_foreign_keys
    searched.host.has_postponed_searches = lambda: False
    move.finish(5 * SECOND)
    assert move.arrived == move.slots


@pytest.mark.parametrize("slow_shard", [FIRST, SECOND_SHARD])
def test_client_waits_for_a_change_of_owner_that_is_slow_to_commit(slow_shard):
    world = with_shards()
    key, old, new = key_of(world, FIRST), world.primary(FIRST), world.primary(SECOND_SHARD)
    slow = world.primary(slow_shard)
    host, propose = slow.node.moves.host, slow.node.moves.host.propose_slots
    host.propose_slots = lambda record: world.at(world.now + 2 * SECOND, partial(propose, record))
    assert world.client(old).call("SET", key, "value") == b"OK"
    export = old.node.moves.start({key_slot(key.encode())}, SECOND_SHARD)
    world.run_until(lambda: export.phase is source.Phase.DECIDE)
    if slow is old:
        assert str(world.client(old).call("GET", key)).startswith("MOVED")
    else:
        world.run_until(lambda: new.node.moves.unclaimed)
        assert world.client(new).call("GET", key) == b"value"
