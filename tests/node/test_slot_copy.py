"""The guards of a slot's copy: expiry and damage at the target, flushes, long pauses and cancelling."""

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves import cleanup, copier, pieces, source, verifier
from azimuth.cluster.slot_moves.messages import MoveAnswer, MovePiece, MoveRequest
from azimuth.cluster.slot_moves.source import Phase
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, with_shards

pytestmark = pytest.mark.nightly


class Move:
    """The move of one slot, in which the answer to a chosen piece can be withheld."""

    def __init__(self, *expiry, **options):
        world = self.world = with_shards()
        self.source, self.target = world.primary(FIRST), world.primary(SECOND_SHARD)
        self.client = world.client(self.source)
        self.client.call("RPUSH", "{b}list", 1)
        self.client.call("SET", "{b}text", "x" * 100, *expiry)
        self._is_chosen, self._withheld, self._deliver = lambda piece: False, set(), world.deliver
        self._newest = 0
        world.deliver = self._intercept
        self.export = self.source.node.moves.start({key_slot(b"b")}, SECOND_SHARD, **options)

    def _intercept(self, sender, to, message):
        if isinstance(message, MoveRequest) and message.number > self._newest:
            self._newest = message.number
            if isinstance(message.body, MovePiece) and self._is_chosen(message.body):
                self._withheld.add(message.number)
        if not (isinstance(message, MoveAnswer) and message.number in self._withheld):
            self._deliver(sender, to, message)

    def stall_at(self, is_chosen):
        self._is_chosen, self._withheld = is_chosen, set()
        self.world.run_until(lambda: self._withheld)
        self.world.run(SECOND // 20)

    def finish(self):
        """Let the move end, and return a client of the slot's owner."""
        self._is_chosen, self._withheld = lambda piece: False, set()
        self.world.run_until(
            lambda: not (self.source.node.moves.busy or self.target.node.moves.busy), 30 * SECOND
        )
        owner, other = (self.source, self.target) if self.export.left else (self.target, self.source)
        assert not other.engine.keys()
        return self.world.client(owner)


def has_writes(piece):
    return bool(piece.writes)


def is_last(piece):
    return piece.is_last


@pytest.mark.parametrize("followed_bytes", [1, 1000])
def test_renewed_key_survives_its_expiry_at_the_target_after_a_failed_pause(followed_bytes, monkeypatch):
    monkeypatch.setattr(copier, "FOLLOWED_BYTES", followed_bytes)
    move = Move()
    move.stall_at(has_writes)
    move.client.call("PEXPIRE", "{b}list", 2_000)
    move.stall_at(is_last)
    assert move.client.call("PEXPIREAT", "{b}list", 1 << 42) == 1  # after the pause has timed out
    move.client.call("RPUSH", "{b}list", 2)
    move.world.run(3 * SECOND)
    client = move.finish()
    assert not move.export.left and client.call("LRANGE", "{b}list", 0, -1) == [b"1", b"2"]
    assert client.call("PEXPIRETIME", "{b}list") == 1 << 42


def test_deletion_that_the_source_logs_during_the_seal_reaches_the_target():
    move = Move()
    move.stall_at(is_last)
    move.source.node.clients.lanes.execute((b"UNLINK", b"{b}text"), lambda reply: None)  # like an expiry
    move.world.run(SECOND // 20)
    assert move.finish().call("DBSIZE") == 1 and not move.export.left


def test_followed_key_does_not_expire_at_the_target_before_the_pause(monkeypatch):
    monkeypatch.setattr(copier, "FOLLOWED_BYTES", 1)
    move = Move()
    move.stall_at(has_writes)
    move.client.call("PEXPIRE", "{b}list", 2_000)
    move.stall_at(has_writes)
    assert move.client.call("PEXPIREAT", "{b}list", 1 << 42) == 1
    move.world.run(3 * SECOND)
    assert move.finish().call("LLEN", "{b}list") == 1 and not move.export.left


@pytest.mark.parametrize(
    ("damage", "expiry"), [("changed", ()), ("changed", ("EX", 3600)), ("missing", ()), ("extra", ())]
)
def test_wrong_copy_is_reported_and_the_source_keeps_its_data(damage, expiry):
    move = Move(*expiry)
    execute, data = move.target.engine.exec, move.target.engine._db.data

    def execute_and_damage(lane):
        replies, move.target.engine.exec = execute(lane), execute
        data[b"{b}extra" if damage == "extra" else b"{b}text"] = b"wrong"
        if damage == "missing":
            del data[b"{b}text"]
        return replies

    move.target.engine.exec = execute_and_damage
    assert move.finish().call("GET", "{b}text") == b"x" * 100
    assert move.export.left and "differs from the original" in move.export.trouble


@pytest.mark.parametrize("damaged", [None, b"{b}list", b"{b}text"])
def test_each_transaction_of_a_piece_is_executed_and_checked(damaged, monkeypatch):
    monkeypatch.setattr(pieces, "TRANSACTION_WRITES_MAX", 1)
    commands_of, transactions = pieces.engine_commands, []

    def with_damage(writes):
        commands = commands_of([(*it[:3], b"junk", *it[4:]) if it[1] == damaged else it for it in writes])
        transactions.append(commands.count((b"EXEC",)))
        return commands

    monkeypatch.setattr(pieces, "engine_commands", with_damage)
    move = Move()
    assert move.finish().call("EXISTS", "{b}list", "{b}text") == 2 and max(transactions) == 2
    if damaged:
        assert move.export.left and f"'RESTORE' '{damaged.decode()}'" in move.export.trouble
    else:
        assert not move.export.left


@pytest.mark.parametrize("names_bytes_max", [10_000, -1])
@pytest.mark.parametrize("side", ["source", "target"])
def test_value_that_changes_unnoticed_after_its_copy_is_reported(side, names_bytes_max, monkeypatch):
    monkeypatch.setattr(cleanup, "NAMES_BYTES_MAX", names_bytes_max)
    move = Move()
    move.stall_at(lambda piece: any(read[0] == b"SCAN" for read in piece.reads))
    assert b"{b}text" in move.target.engine._db.data
    getattr(move, side).engine._db.data[b"{b}text"] = b"other"
    move.finish()
    assert move.export.left and "differs from the original" in move.export.trouble


def test_large_value_with_the_right_length_and_a_wrong_element_is_reported(monkeypatch):
    monkeypatch.setattr(verifier, "DIGEST_BYTES_MAX", 0)
    move = Move()
    execute = move.target.engine.exec

    def execute_and_damage(lane):
        replies, move.target.engine.exec = execute(lane), execute
        move.target.engine._db.data[b"{b}list"][0] = b"2"
        return replies

    move.target.engine.exec = execute_and_damage
    assert move.finish().call("LRANGE", "{b}list", 0, -1) == [b"1"]
    assert move.export.left and "differs from the original" in move.export.trouble


@pytest.mark.parametrize(("side", "kept"), [("source", 0), ("target", 2)])
def test_flush_ends_the_copy_instead_of_waiting(side, kept):
    move = Move()
    move.stall_at(has_writes)
    assert move.world.client(getattr(move, side)).call("FLUSHALL") == b"OK"
    assert move.finish().call("EXISTS", "{b}list", "{b}text") == kept
    assert "flushed" in move.export.trouble and not move.export.gave_up


def test_flush_at_a_sealed_target_waits_for_the_decision():
    move = Move()
    move.stall_at(is_last)
    flusher = move.world.client(move.target)
    flusher.send("FLUSHALL")
    move.world.run(SECOND // 20)
    assert not flusher.replies
    assert move.finish().call("DBSIZE") == 0 and flusher.replies == [b"OK"] and not move.export.left


def test_move_fails_if_no_pause_keeps_the_limit_that_was_given(monkeypatch):
    monkeypatch.setattr(source, "PAUSES_MAX", 1)
    move = Move(hold_us=10_000)
    move.stall_at(is_last)
    assert not move.source.node.moves.table.held
    assert move.finish().call("DBSIZE") == 2 and "--pause-ms" in move.export.trouble


@pytest.mark.parametrize("phase", [Phase.OFFER, Phase.VERIFY, Phase.HOLD, Phase.DECIDE])
def test_move_can_be_cancelled_until_its_decision(phase):
    move = Move()
    move.world.run_until(lambda: move.export.phase is phase)
    assert move.export.cancel() == (phase is not Phase.DECIDE)
    assert move.finish().call("DBSIZE") == 2 and bool(move.export.left) == move.export.was_cancelled


def test_rate_limit_slows_the_copy_while_the_slot_is_served():
    move = Move(bytes_per_s=50)
    move.world.run(SECOND)
    assert move.client.call("RPUSH", "{b}list", 2) == 2 and move.export.phase is Phase.COPY
    assert move.finish().call("LLEN", "{b}list") == 2 and not move.export.left


def test_keys_that_count_as_copied_reach_the_target_before_the_rate_limit_waits():
    move = Move(bytes_per_s=1)
    move.world.run(SECOND)
    assert move.export.phase is Phase.COPY and move.export.progress.copied_bytes
    assert len(move.target.engine.keys()) == 1  # the second key would exceed the limit


def test_target_does_not_answer_the_last_piece_while_a_departed_clients_command_may_run(monkeypatch):
    move = Move()
    monkeypatch.setattr(move.target.node.moves.host, "has_unfenced_commands", lambda: True)
    move.world.run(SECOND)
    assert move.export.left and move.target.node.moves.blocks_writes_to_any_key
    monkeypatch.undo()
    assert move.finish().call("DBSIZE") == 2 and not move.export.left


def test_deletion_of_an_arriving_key_after_its_comparison_fails_the_move():
    move = Move()
    move.stall_at(lambda piece: any(read[0] == b"DEBUG" for read in piece.reads))
    move.target.node.clients.lanes.execute((b"UNLINK", b"{b}text"), lambda reply: None)
    assert move.finish().call("DBSIZE") == 2 and "changed the arriving key" in move.export.trouble
