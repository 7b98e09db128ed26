"""The source side of a slot move, which gives slots to another shard in one atomic step.

    OFFER ─> COPY ─> VERIFY ─> CATCH_UP <─> HOLD ─> DECIDE ─> TELL ─> END ─> over
      └───────┴────────┴──────────┴───────────┴────────── gives up ────┘

1. The target agrees to take the slots (OFFER).
2. While the slots are served, their keys are copied (copier.py) and compared (verifier.py).
3. What was written meanwhile is copied in rounds (CATCH_UP). If the rounds do not get shorter, the slots'
   clients are held for a growing share of the time. The phase also lasts until the routers' read leases have
   expired (node/router_leases.py).
4. Commands for the slots wait (HOLD), and so do all scripts and flushes, which can write keys that they do
   not name. Once the engine has run all earlier commands, their writes are copied too. A pause that exceeds
   its limit ends, and is tried again later.
5. One record in the source's log gives the slots away (DECIDE). This is the only decision point. Before it,
   aborting is always safe. Once it is proposed, neither shard may abort, because it may commit.
6. Waiting clients are redirected once the target has committed the record too (TELL), or after a short
   timeout.
7. A move belongs to one primary in one term. If that node loses its role the move ends, and the target asks
   the next primary for the outcome.
"""

from collections.abc import Callable, Generator
from enum import Enum
from typing import Final

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.slot_moves.context import MoveFailed, SlotLedger, Steps
from azimuth.cluster.slot_moves.copier import DIRTY_KEYS_MAX, THROTTLE_LEVEL_MAX, Copier, Progress
from azimuth.cluster.slot_moves.engine_link import EngineLink
from azimuth.cluster.slot_moves.messages import MoveAnswer, MoveGiven, MoveOffer, MoveOver
from azimuth.cluster.slot_moves.requests import REQUEST_ROUND_TRIPS, Requests
from azimuth.cluster.slot_moves.verifier import Verifier
from azimuth.cluster.types import Log, ShardId, Slot

OFFER_US: Final = 60_000_000  # timeout of any request; for an offer, the target may have to delete leftovers
TELL_US: Final = 300_000  # how long clients wait for the target to commit the new ownership
END_US: Final = 5_000_000
HOLD_US: Final = 500_000  # the default limit of a pause; it doubles after every second failure
HOLD_DOUBLINGS_MAX: Final = 3
HOLD_ROUND_TRIPS: Final = 10  # added to the limit: to settle, and for a few pieces
PAUSES_MAX: Final = 20
SHORT_ROUND_US: Final = 30_000  # after such a round, the pause begins
SHORT_ROUND_COMMANDS: Final = 20  # likewise
THROTTLE_PERIOD_US: Final = 160_000  # at level n, clients are served for 1 / 2**n of each period
THROTTLE_HOLD_US_MAX: Final = 2_000_000
LAG_BYTES: Final = 32 << 20  # each multiple of unprocessed log raises the level


class Phase(Enum):
    OFFER = "offer"
    COPY = "copy"
    VERIFY = "verify"
    CATCH_UP = "catch up"
    HOLD = "hold"
    DECIDE = "decide"
    TELL = "tell"
    END = "end"
    OVER = "over"


TRANSITIONS: dict[Phase, frozenset[Phase]] = {
    Phase.OFFER: frozenset({Phase.COPY, Phase.END, Phase.OVER}),
    Phase.COPY: frozenset({Phase.VERIFY, Phase.END, Phase.OVER}),
    Phase.VERIFY: frozenset({Phase.CATCH_UP, Phase.END, Phase.OVER}),
    Phase.CATCH_UP: frozenset({Phase.HOLD, Phase.END, Phase.OVER}),
    Phase.HOLD: frozenset({Phase.DECIDE, Phase.CATCH_UP, Phase.END, Phase.OVER}),
    Phase.DECIDE: frozenset({Phase.TELL, Phase.OVER}),
    Phase.TELL: frozenset({Phase.END, Phase.OVER}),
    Phase.END: frozenset({Phase.OVER}),
    Phase.OVER: frozenset(),
}


class Export:
    def __init__(
        self,
        ledger: SlotLedger,
        engine: EngineLink,
        log: Log,
        move: MoveId,
        slots: frozenset[Slot],
        to: ShardId,
        hold_us: int,
        bytes_per_s: int,
        on_held_changed: Callable[[], None],
        on_over: Callable[[Export], None],
    ) -> None:
        """Prepare a move, which begins with `resume`. `hold_us` limits the last pause; 0 is the default."""
        self.move = move
        self.to = to
        self.slots = slots
        self.left = slots  # not given away yet
        self.phase = Phase.OFFER
        self.progress = Progress()
        self.started_us = ledger.host.now_us()
        self.trouble = ""  # why the move ended before the slots were given
        self.gave_up = False  # it ended for a reason that would probably end the next attempt too
        self.was_cancelled = False
        self.is_holding = False  # commands for the slots wait
        self.ends_read_leases = False
        self._ledger, self._host, self._engine, self._log = ledger, ledger.host, engine, log
        self._on_held_changed, self._on_over = on_held_changed, on_over
        self._hold_us, self._bytes_per_s = hold_us, bytes_per_s
        self._closed = ledger.record.closed
        self._target = Requests(self._host, move, to)
        self._copy: Copier | None = None
        self._throttle_level = 0
        self._until_us = 0  # when the pause, a part of the throttle's period, or the phase END is over
        self._steps: Steps | None = self._run()
        self._is_running = self._is_scheduled = False

    @property
    def can_stop(self) -> bool:
        """Whether the slot move can be aborted safely. It cannot while a proposed change of ownership may
        still commit."""
        return self.phase is not Phase.DECIDE

    @property
    def is_pausing(self) -> bool:
        """Whether the last pause has begun, in which scripts and flushes wait too."""
        return self.is_holding and self.phase in (Phase.HOLD, Phase.DECIDE, Phase.TELL)

    @property
    def _is_undecided(self) -> bool:
        return self.phase not in (Phase.DECIDE, Phase.TELL, Phase.END, Phase.OVER)

    def _enter(self, phase: Phase, *, holds: bool = False) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase} → {phase}"
        self.phase, self.is_holding = phase, holds
        self.progress.steps += 1
        self._log.info("move_phase", phase=phase.value, commands=self._target.written)
        if self._copy is not None and not self._is_undecided:
            self._copy.close()
            self._copy = None
        self._on_held_changed()

    def _set_holding(self, is_holding: bool) -> None:
        if is_holding != self.is_holding:
            self.is_holding = is_holding
            self._on_held_changed()

    # -- events ----------------------------------------------------------------------------------------

    def resume(self) -> None:
        """Continue the move until it has to wait again."""
        if self._steps is None or self._is_running:
            return
        if self._host.served_term() != self.move.term and self.can_stop:
            self.stop("the primary is handing over")
            return
        self._is_running = True
        try:
            if self._copy is not None:
                self._copy.writes.read_ahead()
            if (delay_us := next(self._steps, None)) is not None:
                self.resume_after(delay_us)
        except MoveFailed as failure:
            self._give_up(failure)
        finally:
            self._is_running = False

    def resume_after(self, delay_us: int) -> None:
        """Continue the move after `delay_us`, unless that is scheduled already."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._host.call_later(delay_us, self._on_scheduled)

    def _on_scheduled(self) -> None:
        self._is_scheduled = False
        self.resume()

    def on_answer(self, answer: MoveAnswer) -> None:
        self.progress.steps += answer.move == self.move
        try:
            self._target.on_answer(answer)
        except MoveFailed as failure:
            self._give_up(failure)
        self.resume()

    def on_tick(self) -> None:
        if self._target.silence_us > OFFER_US:
            did = "take them in time" if self.phase is Phase.OFFER else "answer in time"
            self._give_up(MoveFailed(f"shard {self.to} did not {did}", is_temporary=True))
        elif self._ledger.refusal:
            self._give_up(MoveFailed(self._ledger.refusal))
        self._target.resend_due()
        if self.phase is Phase.HOLD:
            if self._host.now_us() > self._until_us:
                self._enter(Phase.CATCH_UP)
        elif self._copy is not None:
            self._throttle(self._copy)
        self.resume()

    def _throttle(self, copy: Copier) -> None:
        """Hold or release the slots' clients, so that their writes do not outrun the copy."""
        writes, now_us = copy.writes, self._host.now_us()
        lag_level = (self._host.offsets()[0] - writes.offset) // LAG_BYTES
        dirty_level = len(writes.dirty) // (2 * DIRTY_KEYS_MAX)
        level = max(self._throttle_level, copy.scan_throttle_level, lag_level, dirty_level)
        level = min(level, THROTTLE_LEVEL_MAX)
        if not level or self._target.silence_us > THROTTLE_HOLD_US_MAX:
            self._set_holding(False)
            self._until_us = now_us
        elif now_us >= self._until_us:
            # Ticks are late on a busy node, so clients may have been served for longer than planned.
            served_us = THROTTLE_PERIOD_US >> level
            held_us = (served_us + now_us - self._until_us) * (2**level - 1)
            self._until_us = now_us + (served_us if self.is_holding else min(held_us, THROTTLE_HOLD_US_MAX))
            self._set_holding(not self.is_holding)

    def cancel(self) -> bool:
        """End the move and keep the slots. Returns False if it is too late for that."""
        self.was_cancelled |= self.can_stop and bool(self.left)
        self._give_up(MoveFailed("the move was cancelled"))
        return self.was_cancelled

    def _give_up(self, failure: MoveFailed) -> None:
        """Abort the move and notify the target, unless its decision has been proposed."""
        if self._is_undecided:
            self.trouble, self.gave_up = str(failure), not failure.is_temporary
            self._steps = self._end()

    def stop(self, why: str) -> None:
        """End the slot move at once, without notifying the receiving shard."""
        self.trouble = self.trouble or (why if self.left else "")
        self._steps = None
        self._target.abandon()
        self._enter(Phase.OVER)
        self._on_over(self)

    # -- the phases ------------------------------------------------------------------------------------

    def _run(self) -> Steps:
        host, target = self._host, self._target
        target.ask(MoveOffer(self.slots, self._closed))
        yield from target.drain()
        self._enter(Phase.COPY)
        copy = self._copy = Copier(host, self._engine, target, self.slots, self.progress, self._bytes_per_s)
        verifier = Verifier(copy)
        yield from copy.copy_all()
        self._enter(Phase.VERIFY)
        yield from verifier.compare_all()
        self._enter(Phase.CATCH_UP)
        # The decision adds left-over keys. Two moves in opposite directions must not wait for each other.
        while host.has_postponed_searches() and not self._ledger.table.arriving:
            yield from copy.advance_to_engine()
            yield from copy.copy_dirty(follows=True)
            yield None
        self.ends_read_leases = True
        for attempt in range(PAUSES_MAX):
            hold_us = self._hold_us or HOLD_US << min(attempt // 2, HOLD_DOUBLINGS_MAX)
            hold_us += HOLD_ROUND_TRIPS * host.round_trip_us
            yield from self._catch_up(copy, verifier, hold_us)
            if (yield from self._pause(copy, verifier, hold_us)):
                yield from self._tell()
                return
            if self.phase is Phase.HOLD:
                self._enter(Phase.CATCH_UP)
            retry_us = host.now_us() + min(hold_us, HOLD_US)
            yield from verifier.unseal()
            while host.now_us() < retry_us:
                yield None
        raise MoveFailed(
            f"the last writes could not be copied within the {hold_us // 1000} ms that clients may wait, "
            f"in {PAUSES_MAX} attempts. A shard is slow, or scripts run for longer: try again, if necessary "
            "with a longer --pause-ms"
        )

    def _catch_up(self, copy: Copier, verifier: Verifier, hold_us: int) -> Steps:
        """Copy the latest writes in rounds, until another round would not shorten the pause."""
        host, target, last_us = self._host, self._target, 0
        while not host.maybe_end_read_leases():
            yield None
        while True:
            began_us, written = host.now_us(), target.written
            yield from copy.advance_to_engine()
            yield from copy.copy_dirty(follows=True)
            yield from verifier.compare_rebuilt()
            yield from target.drain()
            round_us = host.now_us() - began_us
            if round_us <= SHORT_ROUND_US or target.written - written <= SHORT_ROUND_COMMANDS:
                return
            if last_us and 4 * round_us > 3 * last_us:
                if 4 * round_us <= hold_us or self._throttle_level == THROTTLE_LEVEL_MAX:
                    return
                self._throttle_level += 1
            last_us = round_us

    def _pause(self, copy: Copier, verifier: Verifier, hold_us: int) -> Generator[int | None, None, bool]:
        """Hold the slots' clients, complete the copy and propose the decision. Returns False if that was not
        possible within `hold_us`."""
        host, writes, settled = self._host, copy.writes, list[bool]()
        self._until_us = host.now_us() + hold_us
        self._enter(Phase.HOLD, holds=True)

        def on_settled(is_settled: bool) -> None:
            settled.append(is_settled)
            self.resume_after(0)

        settling = host.settle(self.slots, on_settled)
        while not settled or host.has_unfenced_commands():
            yield None
            if not self.is_pausing:
                return False
            settling.look()
        if not settled[0]:
            return False
        yield from copy.advance_to_engine()
        changes = writes.changes
        yield from copy.copy_dirty(follows=False)
        if not self.is_pausing:
            return False
        yield from verifier.seal(lambda: self.is_pausing)
        committed = host.offsets()[0]
        while writes.offset < committed:
            yield from writes.parse_next(committed)
        while self.is_pausing and writes.changes == changes and not copy.large:
            if self._ledger.record.closed != self._closed:  # the target has not committed the same
                raise MoveFailed("the removal of a shard has begun meanwhile")
            if self._ledger.give(self.slots, self.to):
                self._enter(Phase.DECIDE, holds=True)
                return True
            yield None
        return False

    def _tell(self) -> Steps:
        """Wait for the commit of the decision, and then report it to the target."""
        ledger, host = self._ledger, self._host
        version = ledger.record.version
        while ledger.record.version == version:
            yield None
        self.left = frozenset()
        self._enter(Phase.TELL, holds=True)
        until_us = host.now_us() + TELL_US + REQUEST_ROUND_TRIPS * host.round_trip_us
        self._target.ask(MoveGiven(ledger.record.ownership.encode()))
        while not self._target.are_answered:
            self._set_holding(host.now_us() <= until_us)
            yield None
        yield from self._end()

    def _end(self) -> Steps:
        """Tell the target that the move is over, and return the steps that wait for its answer."""
        self._enter(Phase.END)
        self._until_us = self._host.now_us() + END_US
        self._target.abandon()
        self._target.ask(MoveOver(self._ledger.shard_map.ownership.encode()))

        def wait() -> Steps:
            while not self._target.are_answered and self._host.now_us() <= self._until_us:
                yield None
            self.stop("")

        return wait()
