"""Keeps the commands of different clients in the order of their arrival, as on one Valkey.

Most commands are queued for the engine or a primary when they are read, and commands on one lane keep their
order. Other commands get an `Arrival`, which marks their keys and channels (accesses.py):

* an *unsent* arrival has commands that wait, for example for a connection or for another arrival;
* an arrival *on a lane* has commands that the engine may not have read, once another lane is used.

A command waits for an arrival only if both name the same key or channel, and one of them writes it. No other
order can be observed. An unsent arrival waits only for older ones, so waits form no cycle.

An arrival loses its place only if its client blocks, does not read its replies or must wait for memory, or in
an outage. An outage also ends the waits of all commands behind it, because each would otherwise wait for the
same primary in turn.

With the native path, cluster/native/c/order.c keeps the same rule for all clients, and this class is unused.
It also avoids most waits between clients that have lanes of their own (`has_quiet_lane`), or pipeline SELECT.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from itertools import count
from typing import Final, Protocol

from azimuth.cluster.front.clients.timers import Scheduler
from azimuth.cluster.front.lanes.accesses import Access, Accesses, accesses_of
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import parse_all

HOLDS_SHARED_STATE = True

WINDOW_BYTES: Final = 16 << 10  # of a client's waiting input that is marked; Valkey reads as much at a time
OUTAGE_US: Final = 10_000_000  # a command that is unsent for so long has met an outage that nothing reported
# At a router, commands that depend on several shards keep their place only for this long. Otherwise a stalled
# shard would delay the commands of other clients for healthy shards.
OTHER_SHARD_US: Final = 250_000
CHECK_US: Final = 50_000  # how often these limits are checked


class Release(IntEnum):
    """The reason why commands no longer delay later ones."""

    DONE = 0  # they have run, are on their way to a primary, or have lost their place
    WRITTEN = 1  # they have been written to a connection, and the engine may not have read them
    OUTAGE = 2


class Sender(Protocol):
    """The client of an unsent arrival (front/session/client_order.py)."""

    def resume(self) -> None:
        """Dispatch the command again that has waited for an arrival."""
        ...

    def exempt(self, release: Release) -> None:
        """Release the client's arrivals, and let the commands that it has sent so far run without a wait."""
        ...


@dataclass(eq=False, slots=True)
class Arrival:
    """Commands that the engine may not have read yet. They have either a `sender` or a `lane`."""

    number: int
    accesses: Accesses
    since_us: int
    sender: Sender | None
    lane: ClientLane | None
    end: int = 0  # the position behind the commands in the sender's input
    has_several_shards: bool = False
    waiters: dict[Sender, None] = field(default_factory=dict)


class ArrivalOrder:
    """The unfinished arrivals of a node or a router that has no native path."""

    def __init__(self, host: Scheduler, ping_engine: Callable[[Callable[[], None]], None]) -> None:
        """Start without arrivals. `ping_engine(callback)` must call back when the engine has answered a new
        request, and so has read from all connections that were written to before."""
        self.call_soon = host.call_soon
        self._host = host
        self._ping_engine = ping_engine
        self._numbers = count(1)
        self._arrivals: dict[Arrival, None] = {}
        self._marks: dict[Access, dict[Arrival, None]] = {}
        self._of_kind: dict[tuple[bool, bool], dict[Arrival, None]] = {
            (is_channel, writes): {} for is_channel in (False, True) for writes in (False, True)
        }
        self._unmarked_lane: ClientLane | None = None  # the one that was used last
        self._first_unmarked = 0  # its `submitted_count` at that time
        self._has_timer = False

    def __bool__(self) -> bool:
        return bool(self._arrivals)

    # -- arrivals ------------------------------------------------------------------------------------------

    def add(self, accesses: Accesses, sender: Sender | None, lane: ClientLane | None = None) -> Arrival:
        """Mark `accesses` with a new arrival, and return it."""
        arrival = Arrival(next(self._numbers), accesses, self._host.now_us(), sender, lane)
        self._arrivals[arrival] = None
        for access in accesses.items:
            self._marks.setdefault(access, {})[arrival] = None
            self._of_kind[access.is_channel, access.writes][arrival] = None
        return arrival

    def finish(self, arrival: Arrival, release: Release = Release.DONE) -> None:
        """Remove the marks of `arrival`, and resume its waiters soon. Does nothing if it is finished."""
        if arrival not in self._arrivals:
            return
        del self._arrivals[arrival]
        for access in arrival.accesses.items:
            del self._marks[access][arrival]
            if not self._marks[access]:
                del self._marks[access]
            self._of_kind[access.is_channel, access.writes].pop(arrival, None)
        for waiter in arrival.waiters:
            self.call_soon(partial(waiter.exempt, release) if release is Release.OUTAGE else waiter.resume)

    def use_lane(self, lane: ClientLane | None, table: CommandTable) -> None:
        """Record that the next command is for `lane` to the engine, or for none of them. Marks the unanswered
        commands of the lane that was used before."""
        last, first = self._unmarked_lane, self._first_unmarked
        if lane is last:
            return
        self._unmarked_lane, self._first_unmarked = lane, 0 if lane is None else lane.submitted_count
        if last is None or not (unanswered := last.unanswered_since(first)):
            return
        accesses = accesses_of(parse_all(b"".join(unanswered)), table, is_logged_in=True)
        if accesses.items:
            last.when_sent(partial(self._ping_engine, partial(self.finish, self.add(accesses, None, last))))

    def on_outage(self) -> None:
        """End all waits, because the lanes to the engine are lost."""
        self._unmarked_lane = None
        for arrival in list(self._arrivals):
            self._expire(arrival, Release.OUTAGE)

    # -- waiting -------------------------------------------------------------------------------------------

    def find_blocker(self, accesses: Accesses, sender: Sender, own: Arrival | None) -> Arrival | None:
        """Return an arrival that the next command of `sender` could overtake, or None. The command has these
        `accesses`, belongs to the arrival `own` if it has one, and is for the lane of `use_lane`."""
        for arrival in self._conflicting(accesses):
            if arrival.sender is None and arrival.lane is not self._unmarked_lane:
                return arrival
            if arrival.sender not in (None, sender) and (own is None or arrival.number < own.number):
                return arrival
        return None

    def _conflicting(self, accesses: Accesses) -> Iterator[Arrival]:
        if accesses.may_publish:
            yield from reversed(self._of_kind[True, False])
        for name, is_channel, is_write in accesses.items:
            for writes in (True, False) if is_write else (True,):
                if name is None:
                    yield from reversed(self._of_kind[is_channel, writes])
                else:
                    yield from reversed(self._marks.get(Access(name, is_channel, writes), {}))
                    yield from reversed(self._marks.get(Access(None, is_channel, writes), {}))

    def wait(self, waiter: Sender, blocker: Arrival) -> None:
        """Resume `waiter` when `blocker` is finished."""
        blocker.waiters[waiter] = None
        if not self._has_timer:
            self._has_timer = True
            self._host.call_later(CHECK_US, self._check_limits)

    def _check_limits(self) -> None:
        now_us = self._host.now_us()
        for arrival in list(self._arrivals):
            if now_us - arrival.since_us >= OUTAGE_US:
                self._expire(arrival, Release.OUTAGE)
            elif arrival.has_several_shards and now_us - arrival.since_us >= OTHER_SHARD_US:
                self._expire(arrival, Release.DONE)
        self._has_timer = any(arrival.waiters for arrival in self._arrivals)
        if self._has_timer:
            self._host.call_later(CHECK_US, self._check_limits)

    def _expire(self, arrival: Arrival, release: Release) -> None:
        if arrival.sender is None:
            self.finish(arrival, release)
        elif arrival in self._arrivals:
            arrival.sender.exempt(release)
