"""The budget for the memory that the clients of a process hold, such as unread replies and partial commands.

The budget, `bytes_max`, fits even beside a full engine. Clients may exceed it, up to `ceiling_bytes`, while
the process has `Headroom`. Their *limit* is the higher of the two amounts, so it is reached only when memory
is short, or at the configured ceiling.

The process slows clients down before it disconnects any. The steps are:

1. The clients that hold memory share a quarter of `bytes_max` for their windows of commands in flight
   (front/session/read_window.py).
2. A large command, or a read by a client whose last reply was large, first needs a reservation. It waits
   while five eighths of the limit are held or reserved. Other commands are not delayed.
3. Replies can be larger than expected. Beyond the limit, the process stops reading from the engine or the
   primary until clients have read their output. That delays all clients, so it may take only `PAUSE_US_MAX`.
4. If that does not help, the clients that hold the most are disconnected until the rest fit.

Stalled clients together may hold only a quarter of the ceiling, and less if they would delay others in step
2. A client is stalled if it has transferred less than 1 % of what it holds in `STALL_S` seconds, and does not
wait for the node. So a client that reads a huge reply never causes the disconnection of smaller clients that
pause.

Memory that is charged to no client takes up to half of the budget first: cached scripts, the cursors and
replies of search queries, and `fixed_bytes`. The fixed cost of the connections is subtracted as well
(runtime/memory/connections.py), but only half of it: a process may grow by twice the budget because what
clients hold is copied, and that cost is not. Connections beyond the budget are closed only if the headroom is
exhausted. Forwarding then waits until those connections have been freed, because it may open new links.

Only clients that hold at least `flow.counted_bytes_min` are tracked, so the work does not grow with the
number of ordinary clients. That threshold falls as connections are added, so that the untracked clients hold
little together.

Time is counted in sweeps and polls, so a node that was suspended disconnects nobody for it.
"""

from collections.abc import Callable, Reversible
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple
from weakref import WeakSet

from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.memory_meter import (
    CLIENT_MEMORY_BYTES_MAX,
    EXTRA_READS_MAX,
    GROWTH_BYTES_MIN,
    WINDOW_BYTES_MAX,
    FlowControl,
    counted_bytes_min,
    spare_bytes,
)
from azimuth.cluster.front.clients.timers import Scheduler
from azimuth.cluster.front.native.core import Core, MemoryLimits
from azimuth.cluster.front.session.memory_usage import MemoryUsage, memory_usage
from azimuth.cluster.front.session.pipeline import Stall
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.types import Log, Subscribers

HOLDS_SHARED_STATE = True

STALL_S: Final = 5
STALLED_SHARE: Final = 4  # stalled clients get 1/4 of the ceiling
STALLED_HEADROOM_SHARE: Final = 3  # but beyond 1/4 of the budget only 1/3 of the headroom
PROGRESS_SHARE: Final = 100  # to transfer 1/100 of the held bytes is progress
RECHECK_SHARE: Final = 32  # all clients are measured again at most once per 1/32 of the budget in growth
WINDOWS_SHARE: Final = 4  # the windows of all clients get 1/4 of the budget
WINDOWS_MIN: Final = 8  # among which that share is divided
BYTES_PER_EXTRA_READ: Final = 4 << 20  # of the budget
ADMITTED_FRACTION: Final = 5 / 8  # of the limit, up to which large transfers start
RESERVATION_SHARE: Final = 2  # one transfer reserves at most 1/2 of the budget, so that it can fit
LARGEST_SHARE: Final = 4  # one client counts with at most 1/4 of the budget there, or it could block the rest
ACCOUNTS_SHARE_MIN: Final = 16  # the accounts get at least 1/16 of the budget
OVERRUN_FRACTION: Final = 9 / 8  # of the limit, beyond which clients are disconnected without a pause
PAUSE_US_MAX: Final = 1_000_000
PAUSE_US_PER_S: Final = 100_000  # how fast a used pause becomes available again
POLL_US: Final = 2_000  # between measurements, while clients or lanes wait
POLL_US_PER_ACCOUNT: Final = 100  # so that measuring takes a bounded share of the time
REPORTS_PER_HEADROOM_CHECK: Final = 32  # of growing clients, while some connections may not fit
TOO_MUCH_MEMORY: Final = "clients hold too much memory"
TOO_MANY: Final = "the connections no longer fit into memory"


class Headroom(NamedTuple):
    """The memory that the system can give to a process (runtime/memory/headroom.py)."""

    free_bytes: int = 0  # negative if the process has begun to use its reserve
    total_bytes: int = 0  # includes the growth of the process since its start


class Connections(NamedTuple):
    """The open connections of a process."""

    number: int = 0
    fixed_bytes: int = 0  # their cost without what they hold
    command_bytes_max: int = 1 << 60  # the memory that they leave for one command while it is parsed
    surplus: int = 0  # the sessions that would fit neither budget nor headroom in their largest state


@dataclass(slots=True)
class _Account:
    """The last known state of a client that holds memory."""

    held_bytes: int = 0  # may be too high, because only growth is reported
    reserved_bytes: int = 0  # what the client may hold during its present large transfer
    transferred_bytes: int = 0  # when the client last made progress
    stalled_s: int = 0
    is_in_transfer: bool = False  # it was sending or executing when it was last measured

    @property
    def claimed_bytes(self) -> int:
        return max(self.held_bytes, self.reserved_bytes)


class MemoryBudget:
    """The memory accounts of the clients of a node or a router."""

    def __init__(
        self,
        bytes_max: int,
        host: Scheduler,
        log: Log,
        cached_bytes: Callable[[], int],
        sessions: Reversible[Session] = (),
    ) -> None:
        """Start without accounts. `cached_bytes` returns the memory that is charged to no client.
        `sessions` is a view of the open sessions, oldest first."""
        self.bytes_max = self.ceiling_bytes = bytes_max
        self.measure_headroom: Callable[[], Headroom] = Headroom
        self.headroom = Headroom()
        self._usable_bytes = 0  # the free headroom plus the accounts, when all clients were last measured
        self._headroom_limit_bytes = 0  # the limit on the accounts that followed from that measurement
        self._sessions = sessions
        self.held_bytes = 0  # the sum of the accounts
        self.peak_bytes = 0  # of `held_bytes`, since the runtime last reset it
        self.evicted = 0  # clients since the node started
        self.closed_sessions = WeakSet[Session]()  # that are not freed yet; only the runtime may depend on it
        self._closing_surplus: set[Session] = set()  # evicted, but not reported as closed yet
        self._exhausted_s = self._growth_reports = 0
        self.on_surplus_closed = Subscribers[[]]()
        self.flow = FlowControl()
        self.on_measured = Subscribers[[]]()
        self.native_core: Core | None = None  # set by the native path
        self._cached_bytes = cached_bytes
        self.fixed_bytes = 0  # set by the runtime, for costs that do not shrink with the budget
        self.measure_connections: Callable[[], Connections] = Connections  # set by the runtime
        self._connections = Connections()
        self._host = host
        self._log = log
        self._accounts: dict[Session, _Account] = {}
        self._claimed_bytes = 0  # the sum of the accounts
        self._exempt_bytes = 0  # of the largest account, beyond its share
        self._checked_bytes = 0  # `_claimed_bytes` after all clients were last measured
        self._waiting: dict[Session, int] = {}  # the sizes of the reservations that wait, oldest first
        self._pause_left_us = PAUSE_US_MAX
        self._is_check_due = self._is_poll_due = False
        self._update_flow()

    @property
    def native_limits(self) -> MemoryLimits:
        return MemoryLimits(
            admitted_bytes=self._unclaimed_bytes,
            readable_bytes=self.held_bytes_max - self.held_bytes,
            window_bytes=self.flow.window_bytes,
            extra_reads=self.flow.extra_reads_max,
            spare_bytes=spare_bytes(self.bytes_max),
            effect_bytes_max=self.flow.effect_bytes_max,
        )

    @property
    def affordable_bytes(self) -> int:
        """The largest budget that would fit now, from which the limits on log entries, searches and cached
        scripts follow. It does not fall while the process allocates memory for those."""
        left_bytes = self.headroom.total_bytes - self.held_bytes - self._connections.fixed_bytes
        return max(self.bytes_max, min(left_bytes // 2, CLIENT_MEMORY_BYTES_MAX))

    @property
    def free_bytes(self) -> int:
        """The part of the affordable budget that is not in use. It is negative beyond that budget."""
        return self.affordable_bytes - self._cached_bytes() - self.held_bytes

    @property
    def held_bytes_max(self) -> int:
        """The limit on the accounts. One large client may use `fixed_bytes` of the budget too, so that the
        largest commands and replies still fit."""
        taken_bytes = self._cached_bytes() + max(0, self.fixed_bytes - self._exempt_bytes)
        left_bytes = max(self.bytes_max - taken_bytes, self.bytes_max // 2)
        connection_bytes = max(0, self._connections.fixed_bytes - self.fixed_bytes) // 2
        return max(
            left_bytes - connection_bytes, self.bytes_max // ACCOUNTS_SHARE_MIN, self._headroom_limit_bytes
        )

    @property
    def _unclaimed_bytes(self) -> int:
        return int(self.held_bytes_max * ADMITTED_FRACTION) + self._exempt_bytes - self._claimed_bytes

    @property
    def _native_pending_bytes(self) -> int:
        return 0 if self.native_core is None else self.native_core.pending_bytes()

    @property
    def _room_bytes(self) -> int:
        """How much more memory large transfers may reserve."""
        return self._unclaimed_bytes - self._native_pending_bytes

    # -- events ------------------------------------------------------------------------------------------

    def use_headroom(self, measure: Callable[[], Headroom]) -> None:
        """Let the clients use the headroom that `measure` returns, from now on."""
        self.measure_headroom = measure
        self._schedule_check()

    def on_growth(self, session: Session) -> None:
        """Measure a client that may hold more memory than before."""
        if not session.memory.is_closed:
            self._record_usage(session, memory_usage(session), is_in_transfer=True)
            self._schedule_check_if_short()
        self._growth_reports += 1
        is_due = self._connections.surplus and self._growth_reports % REPORTS_PER_HEADROOM_CHECK == 0
        if is_due and self._is_exhausted(self.measure_headroom()):
            self.flow.is_exhausted = True
            self._schedule_check()

    def on_native_growth(self, session: object, held_bytes: int) -> None:
        """Record that C has held `held_bytes` for a client. The client is not measured, because C would then
        report each of its large replies."""
        if not isinstance(session, Session) or session.memory.is_closed:  # a refused connection has none
            return
        account = self._accounts.get(session)
        if account is None or held_bytes > account.held_bytes:
            self._record(session, held_bytes)
            self._schedule_check_if_short()

    def evict_if_overrun(self) -> None:
        """Disconnect clients now if they are far beyond the budget. The caller must call this between two
        clients if it handles many in one iteration of the event loop."""
        if self._connections.surplus:
            self.headroom = self.measure_headroom()
            self._evict_surplus()
        if self.held_bytes > self.held_bytes_max * OVERRUN_FRACTION:
            self._measure(0)
            if self.held_bytes > self.held_bytes_max * OVERRUN_FRACTION:
                self._evict_largest(list(self._accounts), self.held_bytes_max, TOO_MUCH_MEMORY)

    def on_closed(self, session: Session) -> None:
        session.memory.is_closed = True
        self.closed_sessions.add(session)
        self._waiting.pop(session, None)
        self.flow.paused_clients.pop(session, None)
        self._record(session, 0, reserved_bytes=0)
        self._closing_surplus.discard(session)
        if self.flow.is_exhausted and not self._closing_surplus:
            self._schedule_check()

    def update_connections(self) -> None:
        """Charge the connections that are open now."""
        self._connections = self.measure_connections()
        self._update_flow()

    def sweep(self) -> None:
        """Measure the tracked clients, and enforce the limits. The caller must call this once a second."""
        self._pause_left_us = min(PAUSE_US_MAX, self._pause_left_us + PAUSE_US_PER_S)
        self._enforce(seconds=1)

    def _record_usage(self, session: Session, usage: MemoryUsage, *, is_in_transfer: bool) -> None:
        """Record a measurement. A reservation ends with its transfer, and covers at least the copies."""
        account = self._accounts.get(session)
        reserved_bytes = account.reserved_bytes if account is not None and is_in_transfer else 0
        if usage.copied_bytes:
            reserved_bytes = max(reserved_bytes, usage.held_bytes + usage.copied_bytes)
        self._record(session, usage.held_bytes, reserved_bytes=reserved_bytes)

    def _record(self, session: Session, held_bytes: int, *, reserved_bytes: int | None = None) -> None:
        """Update the client's account. Its reservation stays unless `reserved_bytes` is given."""
        account = self._accounts.get(session) or _Account()
        self.held_bytes -= account.held_bytes
        self._claimed_bytes -= account.claimed_bytes
        account.held_bytes = held_bytes if held_bytes >= self.flow.counted_bytes_min else 0
        if reserved_bytes is not None:
            account.reserved_bytes = reserved_bytes
        self.held_bytes += account.held_bytes
        self._claimed_bytes += account.claimed_bytes
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)
        if account.claimed_bytes:
            self._accounts[session] = account
        else:
            self._accounts.pop(session, None)
        self._update_flow()

    # -- reservations ------------------------------------------------------------------------------------

    def maybe_reserve(self, session: Session, size: int) -> bool:
        """Reserve `size` bytes for a large transfer, in addition to what the client holds. Returns False if
        the client must wait; its pipeline is then resumed with `on_memory_reserved`."""
        if session.memory.is_closed:
            return True
        size = min(size, self.affordable_bytes // RESERVATION_SHARE)
        if session not in self._waiting and self._fits(session, size):
            self._reserve(session, size)
            return True
        if not self._waiting:
            self._schedule_check()
        self._waiting[session] = size
        return False

    def _fits(self, session: Session, size: int) -> bool:
        account = self._accounts.get(session) or _Account()
        return account.held_bytes + size - account.claimed_bytes <= self._room_bytes

    def _reserve(self, session: Session, size: int) -> None:
        held_bytes = self._accounts[session].held_bytes if session in self._accounts else 0
        self._record(session, held_bytes, reserved_bytes=held_bytes + size)

    def _admit_waiting(self, *, must_admit_one: bool) -> None:
        """Resume the clients whose reservations fit. With `must_admit_one`, the oldest need not fit. But
        two transfers of the largest size never run at once, because one of them would be disconnected."""
        largest_bytes = self.bytes_max // RESERVATION_SHARE
        has_largest = any(
            account.is_in_transfer and account.reserved_bytes >= largest_bytes
            for account in self._accounts.values()
        )
        for session in list(self._waiting):
            size = self._waiting.get(session)  # resuming one client may disconnect another
            if size is None or (size >= largest_bytes and has_largest):
                continue
            if must_admit_one or self._fits(session, size):
                must_admit_one, has_largest = False, has_largest or size >= largest_bytes
                del self._waiting[session]
                self._reserve(session, size)
                call_for(session, session.pipeline.on_memory_reserved)

    # -- enforcement -------------------------------------------------------------------------------------

    def _schedule_check_if_short(self) -> None:
        has_grown = self._claimed_bytes > self._checked_bytes + self.bytes_max // RECHECK_SHARE
        if (has_grown and self._room_bytes < 0) or (self.flow.is_full and not self._is_poll_due):
            self._schedule_check()

    def _schedule_check(self) -> None:
        """Enforce the limits in the next iteration of the event loop, because the caller may be in the middle
        of handling a client."""
        if not self._is_check_due:
            self._is_check_due = True
            self._host.call_soon(self._check)

    def _check(self) -> None:
        self._is_check_due = False
        self._enforce(seconds=0)

    def _poll(self, delay_us: int) -> None:
        self._is_poll_due = False
        if self.flow.is_full:
            self._pause_left_us = max(0, self._pause_left_us - delay_us)
        self._enforce(seconds=0)

    def _enforce(self, *, seconds: int) -> None:
        """Measure the tracked clients after `seconds` more seconds, disconnect those beyond a limit, and
        resume the clients and lanes for which there is memory."""
        unsent_bytes, is_any_active = self._measure(seconds)
        self._evict_surplus()
        if self.flow.is_exhausted:
            self._resume_if_surplus_closed(seconds)
        stalled = [session for session, account in self._accounts.items() if account.stalled_s >= STALL_S]
        stalled_bytes_max = max(
            self.bytes_max // STALLED_SHARE,
            min(self.ceiling_bytes // STALLED_SHARE, self._usable_bytes // STALLED_HEADROOM_SHARE),
        )
        self._evict_largest(stalled, stalled_bytes_max, "stalled clients hold too much memory")
        bytes_max = self.held_bytes_max
        can_drain = self.held_bytes <= min(bytes_max + unsent_bytes, bytes_max * OVERRUN_FRACTION)
        if not (can_drain and self._pause_left_us):
            self._evict_largest(list(self._accounts), self.held_bytes_max, TOO_MUCH_MEMORY)
        self._update_exemption()
        self._update_flow()
        if not self.flow.is_full:
            while self.flow.paused_lanes:
                self.flow.paused_lanes.pop()()
            self._admit_waiting(must_admit_one=seconds > 0 or not is_any_active)
        self._checked_bytes = self._claimed_bytes
        self.on_measured.notify()
        if (self._waiting or self.flow.is_full) and not self._is_poll_due:
            self._is_poll_due = True
            delay_us = POLL_US + POLL_US_PER_ACCOUNT * len(self._accounts)
            self._host.call_later(delay_us, lambda: self._poll(delay_us))

    def _measure(self, seconds: int) -> tuple[int, bool]:
        """Update all accounts, and end the reservations that are not in use. Returns the size of the unsent
        output, and whether any client is in a transfer whose end will free memory."""
        self.headroom = self.measure_headroom()
        self.update_connections()
        unsent_bytes, is_any_active = 0, self._native_pending_bytes > self.bytes_max // RECHECK_SHARE
        for session, account in list(self._accounts.items()):
            session.release_answered()
            usage = memory_usage(session)
            progress = usage.transferred_bytes - account.transferred_bytes
            if usage.waits_for_node or progress * PROGRESS_SHARE >= usage.held_bytes:
                account.transferred_bytes, account.stalled_s = usage.transferred_bytes, 0
            else:
                account.stalled_s += seconds
            is_sending = session.pipeline.has_input_reserved and account.stalled_s <= 1
            is_in_transfer = usage.is_executing or is_sending or session.pipeline.stall is Stall.TURN
            account.is_in_transfer = is_in_transfer and session not in self._waiting
            self._record_usage(session, usage, is_in_transfer=is_in_transfer)
            unsent_bytes += usage.unsent_bytes
            is_any_active |= is_in_transfer or usage.unsent_bytes > 0
        self._update_exemption()
        self._apply_headroom()
        return unsent_bytes, is_any_active

    def _apply_headroom(self) -> None:
        """Update the limits that follow from the headroom. The accounts may grow by half of the free memory
        until the next measurement, and must leave room for a copy of the largest."""
        free_bytes, total_bytes = self.headroom
        self._usable_bytes = min(self.held_bytes + free_bytes, total_bytes)
        limit_bytes = self.held_bytes + (free_bytes - self._largest_bytes) // 2
        self._headroom_limit_bytes = min(limit_bytes, self._usable_bytes, self.ceiling_bytes)

    @property
    def _largest_bytes(self) -> int:
        return max((account.held_bytes for account in self._accounts.values()), default=0)

    def _update_exemption(self) -> None:
        self._exempt_bytes = max(0, self._largest_bytes - self.bytes_max // LARGEST_SHARE)

    def _update_flow(self) -> None:
        free_bytes = self.held_bytes_max - self.held_bytes
        self.flow.is_short, self.flow.is_full = self._room_bytes < 0, free_bytes < 0
        self.flow.is_nearly_full = free_bytes < 2 * spare_bytes(self.bytes_max)
        window_bytes = self.bytes_max // WINDOWS_SHARE // max(WINDOWS_MIN, len(self._accounts))
        self.flow.counted_bytes_min = counted_bytes_min(self.bytes_max, self._connections.number)
        self.flow.window_bytes = max(GROWTH_BYTES_MIN, min(WINDOW_BYTES_MAX, window_bytes))
        # With more, the client would be disconnected even if it were the only one.
        alone_bytes = max(self.bytes_max - self._cached_bytes(), self.bytes_max // 2)
        self.flow.command_memory_bytes_max = max(
            min(alone_bytes, self._connections.command_bytes_max),
            min(self._usable_bytes // 2, self.ceiling_bytes),
        )
        self.flow.extra_reads_max = min(EXTRA_READS_MAX, self.bytes_max // BYTES_PER_EXTRA_READ)

    def _is_exhausted(self, headroom: Headroom) -> bool:
        """Return whether the process would use its reserve even if the clients held nothing."""
        return headroom.free_bytes + self.held_bytes < 0

    def _evict_surplus(self) -> None:
        """Disconnect the newest sessions if connections have exhausted the headroom."""
        if not self._is_exhausted(self.headroom):
            return
        surplus, self._connections = self.measure_connections().surplus, self._connections._replace(surplus=0)
        for session in list(islice(reversed(self._sessions), surplus)):
            if not session.memory.is_closed:
                self._log.warning(
                    "client_evicted", reason=TOO_MANY, client=session.client_id, address=session.address
                )
                self._evict(session)
                if session.output.is_aborted:  # an orderly close would depend on the peer
                    self._closing_surplus.add(session)
                self.flow.is_exhausted = True
                self._schedule_check()

    def _resume_if_surplus_closed(self, seconds: int) -> None:
        """Let commands start again once the surplus connections are closed, or after `STALL_S` seconds."""
        self._exhausted_s += seconds
        if self._closing_surplus and self._exhausted_s < STALL_S:
            return
        self._closing_surplus.clear()
        self.on_surplus_closed.notify()
        paused, self.flow.paused_clients = self.flow.paused_clients, {}
        self.flow.is_exhausted, self._exhausted_s = False, 0
        for resume in paused.values():
            resume()

    def _evict_largest(self, sessions: list[Session], bytes_max: int, reason: str) -> None:
        """Disconnect the largest of `sessions` until the others hold at most `bytes_max` together."""
        sizes = {session: self._accounts[session].held_bytes for session in sessions}
        total = sum(sizes.values())
        if total <= bytes_max:
            return
        for session in sorted(sessions, key=sizes.__getitem__, reverse=True):
            self._log.warning(
                "client_evicted",
                reason=reason,
                client=session.client_id,
                address=session.address,
                user=session.user,
                held_bytes=sizes[session],
                total_bytes=total,
                limit_bytes=bytes_max,
            )
            self._evict(session)
            total -= sizes[session]
            if total <= bytes_max:
                return

    def _evict(self, session: Session) -> None:
        self.evicted += 1
        self.on_closed(session)
        session.transactions.release_queued()  # the connection is reported as closed only later
        if session.farewell and not session.output.is_backpressured:
            session.kill()  # or the node that forwards its commands would send the same reads again
        else:
            session.output.abort()
        if (
            session.input.lender is None
        ):  # the event loop may read all other sockets before it closes this one
            session.pipeline.stall, session.pipeline.pending_request = Stall.CLOSING, None
            session.input.clear()
