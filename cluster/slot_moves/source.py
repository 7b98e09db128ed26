"""The source side of a slot move, which gives slots to another shard in one atomic step.

    OFFER ─> COPY ─> VERIFY ─> CATCH_UP <─> HOLD ─> DECIDE ─> TELL ─> END ─> over
      └───────┴────────┴──────────┴───────────┴────────── gives up ────┘

1. The target agrees to take the slots (OFFER).
2. While the slots are served, their keys are copied (copier.py) and compared (verifier.py). Clients whose
   writes outrun the copy are slowed (throttle.py).
3. What was written meanwhile is copied in rounds (CATCH_UP), in which the backlog must shrink by one write
   for every two that are copied. The phase also lasts until the routers' read leases have expired
   (node/router_leases.py).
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
from functools import partial
from typing import Final

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.slot_moves.cleanup import Names
from azimuth.cluster.slot_moves.context import MoveFailed, SlotLedger, Steps
from azimuth.cluster.slot_moves.copier import DIRTY_KEYS_MAX, Copier, Progress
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
SLACK_COMMANDS: Final = 2_000  # added to the limit for the backlog, for as long as the rounds get shorter
THROTTLE_SILENCE_US: Final = 2_000_000  # slower clients do not help a target that is silent for so long
LAG_BYTES: Final = 32 << 20  # with a larger backlog, the writers of the moving slots are throttled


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
        on_decided: Callable[[Names], None],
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
        self.is_pausing = False  # the last pause: commands for the slots wait, and all scripts and flushes
        self.ends_read_leases = False
        self._ledger, self._host, self._engine, self._log = ledger, ledger.host, engine, log
        self._on_held_changed, self._on_over, self._on_decided = on_held_changed, on_over, on_decided
        self._hold_us, self._bytes_per_s = hold_us, bytes_per_s
        self._closed = ledger.record.closed
        self._target = Requests(self._host, move, to)
        self._copy: Copier | None = None
        self._written_max: int | None = None  # the limit for the backlog is half of the distance to this
        self._until_us = 0  # when the pause or the phase END is over
        self._steps: Steps | None = self._run()
        self._is_running = self._is_scheduled = False

    @property
    def can_stop(self) -> bool:
        """Whether the slot move can be aborted safely. It cannot while a proposed change of ownership may
        still commit."""
        return self.phase is not Phase.DECIDE

    @property
    def awaits_commit(self) -> bool:
        """Whether the move should continue as soon as more effects have committed."""
        return self.is_pausing or (self._copy is not None and self._copy.writes.awaits_commit)

    @property
    def _is_undecided(self) -> bool:
        return self.phase not in (Phase.DECIDE, Phase.TELL, Phase.END, Phase.OVER)

    def _enter(self, phase: Phase, *, holds: bool = False) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase} → {phase}"
        self.phase, self.is_pausing, self._written_max = phase, holds, None
        if holds or not self._is_undecided:
            self._set_throttled(False)
        self.progress.steps += 1
        self._log.info("move_phase", phase=phase.value, commands=self._target.written)
        if self._copy is not None and not self._is_undecided:
            self._copy.close()
            self._copy = None
        self._on_held_changed()

    def _set_pausing(self, is_pausing: bool) -> None:
        if is_pausing != self.is_pausing:
            self.is_pausing = is_pausing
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
        """Throttle the writers of the moving slots while the backlog is above its limit."""
        writes, target = copy.writes, self._target
        is_behind = writes.dirty_count > 2 * DIRTY_KEYS_MAX * copy.shard_units
        is_behind |= writes.unparsed_bytes > LAG_BYTES
        # The engine sends only 64 kB to a connection in each of its turns, so large writes starve the copy.
        is_behind |= copy.is_outrun and writes.dirty_bytes > LAG_BYTES
        if self._written_max is not None:
            is_behind |= (
                target.written + 2 * (writes.dirty_count + writes.unparsed_effects) > self._written_max
            )
        self._set_throttled(is_behind and target.silence_us <= THROTTLE_SILENCE_US)

    def _set_throttled(self, is_throttled: bool) -> None:
        throttle = self._ledger.throttle
        was_throttled = bool(throttle.slots)
        if is_throttled:
            throttle.apply(self.slots, self._host.now_us())
        elif was_throttled:
            throttle.release()
        if is_throttled != was_throttled:
            self._host.on_route_changed()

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
            yield from copy.wait_until(partial(self._has_passed, retry_us))
        raise MoveFailed(
            f"the last writes could not be copied within the {hold_us // 1000} ms that clients may wait, "
            f"in {PAUSES_MAX} attempts. A shard is slow, or scripts run for longer: try again, if necessary "
            "with a longer --pause-ms"
        )

    def _has_passed(self, time_us: int) -> bool:
        return self._host.now_us() >= time_us

    def _catch_up(self, copy: Copier, verifier: Verifier, hold_us: int) -> Steps:
        """Copy the latest writes in rounds, until another round would not shorten the pause."""
        host, target, last_us = self._host, self._target, 0
        yield from copy.wait_until(host.maybe_end_read_leases)
        self._limit_backlog(copy, SLACK_COMMANDS)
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
                if 4 * round_us <= hold_us or self._ledger.throttle.is_at_limit:
                    return
                self._limit_backlog(copy, 0)
            last_us = round_us

    def _limit_backlog(self, copy: Copier, slack: int) -> None:
        """Lower the limit for the backlog to its present size plus `slack`."""
        backlog = copy.writes.dirty_count + copy.writes.unparsed_effects
        written_max = self._target.written + 2 * (backlog + slack)
        self._written_max = written_max if self._written_max is None else min(self._written_max, written_max)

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
        yield from writes.parse_committed()
        if self.is_pausing and writes.dirty_count and writes.changes == changes:
            # Keys have expired meanwhile, which a target with a slower clock would still have.
            yield from copy.copy_dirty(follows=False)
            yield from self._target.send_piece(is_last=True)
            yield from self._target.drain()
            yield from writes.parse_committed()
        while self.is_pausing and writes.changes == changes and not copy.large:
            if self._ledger.record.closed != self._closed:  # the target has not committed the same
                raise MoveFailed("the removal of a shard has begun meanwhile")
            if self._ledger.give(self.slots, self.to):
                self._on_decided(copy.names)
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
            self._set_pausing(host.now_us() <= until_us)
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
