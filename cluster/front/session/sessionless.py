"""The clients of a primary or a router that have no session (cluster/native/include/admission.h).

C admits a client from a host that Python has admitted before, repeats the cached replies to its handshake,
runs its data commands and closes it. Such a client has only a record in C, and commands in flight on a shared
lane or on streams that C has opened (router/native_clients.py). It gets its session at its first event, such
as a command that only Python implements, or when Python must act on it. A client never loses its session.

So code that loops over the sessions may ignore these clients if it looks for subscriptions, settings or
commands in Python. Other code must first open the sessions that it needs.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_record import RecordFields
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.clients.timers import Timers
from azimuth.cluster.front.clients.work_budget import RecurringPass, Turns, run_gradually
from azimuth.cluster.front.native.admission import (
    KnownHost,
    NewLogin,
    SessionlessClient,
    SessionlessFilter,
    SessionlessTotals,
)
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.native_client import SessionOwner, ThreadClient
from azimuth.cluster.front.session.session import Session

WORK_BYTES_PER_SESSION: Final = 8192  # to request a grace period for opening many (node/grace.py)


class _Pass(NamedTuple):
    """The arguments of an unfinished call of `open_gradually_where`."""

    is_affected: Callable[[ConnectionRecord], bool]
    action: Callable[[Session], None]


class SessionlessClients:
    """A node's or a router's view of its clients without a session. Without a native path there are none."""

    def __init__(
        self,
        turns: Turns,
        timers: Timers,
        create_session: Callable[[Transport, SessionlessClient], Session],
        take_over: Callable[[Session, SessionlessClient], None],
        may_repeat_login: Callable[[Session], bool],
    ) -> None:
        """Start without a native path.

        * `create_session(transport, client)` must create and register the session of a client that C has
          admitted, or raise ReplyError.
        * `take_over(session, client)` must then give that session the state that is not in the record.
        * `may_repeat_login(session)` returns whether C may repeat the login that `session` has just made.
        """
        self.may_repeat_login = may_repeat_login
        self._take_over = take_over
        self._on_opened: dict[int, Callable[[Session], None]] = {}  # by the client's id in C; called once
        self._turns = turns
        self._timers = timers
        self._passes: dict[_Pass, set[int]] = {}  # the ids in C of the clients that each applies to
        self._opening = RecurringPass(timers)
        self._without_lanes: set[int] = set()  # the bound streams that must end when they get a session
        self._with_lost_replies: set[int] = set()  # likewise; C runs no further command of these clients
        self._to_open: OrderedDict[int, None] = OrderedDict()  # by their ids in C
        self._create_session = create_session
        self._native_path: NativePath | None = None
        self._owner: SessionOwner | None = None

    def attach(self, native_path: NativePath) -> None:
        self._native_path, native_path.sessionless = native_path, self

    # -- admitting -----------------------------------------------------------------------------------------

    def remember_host(self, session: Session, clients_max: int) -> None:
        """Let C admit further clients from the host of a new `session`, in the same state, while the node has
        fewer than `clients_max` clients."""
        native_path, host = self._native_path, session.address.rpartition(":")[0].encode()
        if native_path is not None and native_path.admits_clients and not native_path.core.knows_host(host):
            first = session.native.switch_to(RecordFields(user=session.user.encode()), session.greeting)
            native_path.core.learn_host(KnownHost(host, clients_max, first))

    def forget_decisions(self) -> None:
        """Stop C from repeating admissions and logins. The caller must call this whenever the users or the
        network rules change, and before it looks for the affected clients."""
        if self._native_path is not None:
            self._native_path.core.forget_replies()

    def maybe_admit(self, owner: SessionOwner, address: str, socket: int, tls: object, first: bytes) -> int:
        """Offer C a new connection, whose input begins with `first`. Returns the client's id in C, or 0 if
        the caller must open a session. `owner` closes the sessions that such clients get later."""
        assert self._native_path is not None, "only the native path offers connections"
        self._owner = owner
        return self._native_path.core.admission.admit(socket, tls, address, first)

    def reserve_id(self, at_least: int) -> int:
        """Return the first client id from `at_least` on that C has not given out, and will not."""
        return (
            at_least if self._native_path is None else self._native_path.core.admission.reserve_id(at_least)
        )

    # -- counting ------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return 0 if self._native_path is None else self._native_path.core.admission.count

    def count_from(self, host: str) -> int:
        """Return how many of these clients are connected from `host`."""
        return 0 if self._native_path is None else self._native_path.core.admission.count_from(host)

    def totals(self) -> SessionlessTotals:
        native_path = self._native_path
        return SessionlessTotals() if native_path is None else native_path.core.admission.totals()

    def count_by_token(self) -> Mapping[bytes, int]:
        """Return how many of these clients are bound streams, for each router's token."""
        return self._native_path.core.admission.count_by_token() if self._native_path and len(self) else {}

    # -- logins at a router --------------------------------------------------------------------------------

    def repeat_logins_until(self, until_us: int) -> None:
        """Let a router's C code repeat logins only before the time `until_us`."""
        if self._native_path is not None:
            self._native_path.core.admission.repeat_logins_until(until_us)

    @property
    def has_new_logins(self) -> bool:
        """Whether a client is logged in that `take_new_logins` has not returned yet."""
        return bool(self._find(SessionlessFilter.WITH_NEW_LOGIN))

    def take_new_logins(self, until_us: int) -> list[NewLogin]:
        """Return each login once, of the clients that have connected until `until_us`."""
        return (
            self._native_path.core.admission.take_new_logins(until_us)
            if self._native_path and len(self)
            else []
        )

    def take_closed_logins(self) -> list[int]:
        """Remove and return the ids of the clients of `take_new_logins` that C has closed."""
        return [] if self._native_path is None else self._native_path.core.admission.take_closed_logins()

    # -- opening sessions ----------------------------------------------------------------------------------

    def open_session(self, number: int) -> None:
        """Give the client with the id `number` in C a session, unless it has one or is closed."""
        native_path = self._native_path
        assert native_path is not None, "the client belongs to the native path"
        lacks_lanes, has_lost_replies = number in self._without_lanes, number in self._with_lost_replies
        self._without_lanes.discard(number)
        self._with_lost_replies.discard(number)
        if (client := native_path.core.admission.take(number)) is None:
            return
        assert self._owner is not None, "C accepts clients only after it has been offered one"
        transport = ThreadClient(native_path, number, self._owner, client.address, client.socket, client.tls)
        try:
            session = transport.session = self._create_session(transport, client)
        except ReplyError:  # an internal error, which is logged
            transport.abort()
            return
        session.input.lender = transport
        session.native.client_id = number
        if (on_opened := self._on_opened.pop(number, None)) is not None:
            on_opened(session)
        native_path.upstreams.on_stream_session(client.connection, session)
        call_for(session, self._take_over, session, client)
        if has_lost_replies:
            transport.on_replies_lost()
        if lacks_lanes:
            session.on_engine_lost("")
        for (is_affected, action), numbers in list(self._passes.items()):
            if number in numbers and is_affected(client.record):
                action(session)

    def when_opened(self, number: int, callback: Callable[[Session], None]) -> Callable[[], None]:
        """Pass the session of the client with the id `number` in C to `callback`, if it ever gets one.
        Returns a function that cancels this."""

        def cancel() -> None:
            self._on_opened.pop(number, None)

        self._on_opened[number] = callback
        return cancel

    def open_all(self) -> None:
        self._open(self._find(SessionlessFilter.ALL))

    def open_all_gradually(self) -> None:
        """Give a session to all these clients, over several iterations of the event loop."""
        self._open_gradually(self._find(SessionlessFilter.ALL))

    def open_outdated_gradually(self) -> None:
        """Give a session to a router's clients that have a stream to a former primary, over several
        iterations of the event loop."""
        self._open_gradually(self._find(SessionlessFilter.OUTDATED))

    def on_lanes_lost(self, with_lost_replies: list[int]) -> None:
        """Give a session to the clients that end with the lanes to the engine, over several iterations of the
        event loop. These are the clients `with_lost_replies`, and the routers' bound streams.

        The caller ends the streams that have a session on return. All others end when they get theirs. By
        then a router has usually closed them.
        """
        self._with_lost_replies.update(with_lost_replies)
        numbers = self._find(SessionlessFilter.BOUND)
        self._open_gradually([*with_lost_replies, *numbers])
        self._without_lanes.update(number for number in numbers if number in self._to_open)

    def end_streams_without_lanes(self) -> None:
        """Finish the work of `on_lanes_lost` now, because C would run their commands on new lanes."""
        self._open(sorted(self._without_lanes))

    def open_with_id(self, client_id: int) -> None:
        """Give a session to the bound stream of a router's client, if it lacks one."""
        if self._native_path is not None:
            self.open_session(self._native_path.core.admission.find_bound(client_id, None))

    def open_with_key(self, key: bytes) -> None:
        """Give a session to the stream that is bound with `key`, if it lacks one."""
        if self._native_path is not None:
            self.open_session(self._native_path.core.admission.find_bound(0, key))

    def open_those_with_state(self) -> None:
        """Give a session to the clients that are blocked, watch keys or are in a transaction. C has reported
        them, but Python may not have handled that event yet."""
        self._open(self._find(SessionlessFilter.WITH_STATE))

    def open_those_with_timeouts(self) -> None:
        """Give a session to the clients that have not logged in, or have sent only a part of a command."""
        self._open(self._find(SessionlessFilter.WITH_TIMEOUT))

    def open_where(self, is_affected: Callable[[SessionlessClient], bool]) -> None:
        """Give a session to the clients whose record `is_affected`."""
        if self._native_path is not None:
            read, numbers = self._native_path.core.admission.read, self._find(SessionlessFilter.ALL)
            self._open([one for one in numbers if (client := read(one)) is not None and is_affected(client)])

    def disconnect_where(
        self, is_revoked: Callable[[ConnectionRecord], bool], on_done: Callable[[], None] = lambda: None
    ) -> None:
        """Disconnect the clients whose record `is_revoked`, over several iterations of the event loop."""
        self.open_gradually_where(is_revoked, lambda one: one.give_up(CloseReason.ACCESS_ENDED), on_done)

    def open_gradually_where(
        self,
        is_affected: Callable[[ConnectionRecord], bool],
        action: Callable[[Session], None],
        on_done: Callable[[], None] = lambda: None,
        among: SessionlessFilter = SessionlessFilter.ALL,
    ) -> None:
        """Give a session to the present clients whose record `is_affected`, over several iterations of the
        event loop, and pass it to `action`. A client that gets a session earlier is checked at that moment.
        """
        numbers, this_pass = self._find(among), _Pass(is_affected, action)

        def unchecked() -> Iterator[int]:
            yield from numbers
            del self._passes[this_pass]
            on_done()

        def check(number: int) -> None:
            client = self._native_path.core.admission.read(number) if self._native_path else None
            if client is not None and is_affected(client.record):
                self.open_session(number)

        self._passes[this_pass] = set(numbers)
        run_gradually(self._timers, unchecked(), check)

    def sweep(self, *, needs_direct: bool) -> None:
        """Give a session to the clients to which a timeout applies. If the caller `needs_direct`, give one to
        all but the routers' bound streams. The work is spread over several iterations of the event loop. The
        caller must call this once a second."""
        if needs_direct:
            self._open_gradually(self._find(SessionlessFilter.DIRECT))
        self._open_gradually(self._find(SessionlessFilter.WITH_TIMEOUT))

    def _open_gradually(self, numbers: list[int]) -> None:
        self._to_open |= dict.fromkeys(numbers)
        self._opening.maybe_start(self._take_to_open, self.open_session)

    def _take_to_open(self) -> Iterator[int]:
        while self._to_open:
            yield self._to_open.popitem(last=False)[0]

    def _find(self, which: SessionlessFilter) -> list[int]:
        return self._native_path.core.admission.find(which) if self._native_path and len(self) else []

    def _open(self, numbers: list[int]) -> None:
        self._turns.expect(len(numbers) * WORK_BYTES_PER_SESSION)
        for number in numbers:
            self.open_session(number)
