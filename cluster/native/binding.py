"""The C extension as a Python object, implementing `Core` of cluster/front/native/core.py.

C does the work for each command and entry. Work that happens once per process, session or handoff is done
here, directly on the C structs, whose fields the headers document. The extension holds no Python objects, and
pointers into its buffers are used only under its thread's lock. This module has the methods for clients and
the data thread; lane_binding.py, table_binding.py and log_binding.py have the others.
"""

import errno
import os
import select
import struct
import sys
from itertools import islice

from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN
from azimuth.cluster.front.native.admission import SessionlessFilter
from azimuth.cluster.front.native.core import (
    ClientEvent,
    ClientMemory,
    ClientState,
    ClientStatus,
    LostReplies,
    MemoryLimits,
    NativeState,
    Policy,
    ReturnedCommand,
    SlowCommand,
)
from azimuth.cluster.front.native.path import NATIVE_COMMAND_BYTES_MAX
from azimuth.cluster.front.protocol.resp import parse_all
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.admission_binding import AdmissionBinding
from azimuth.cluster.native.calls import (
    HAS_OPENSSL,
    HAS_TLS,
    Pointer,
    add_received,
    append,
    as_slice,
    as_wire,
    begin_encryption,
    clear,
    close_wire,
    contents,
    create_tls,
    free,
    inject_faults,
    locked,
    size_of,
    take,
)
from azimuth.cluster.native.lane_binding import LaneCalls, as_lost
from azimuth.cluster.native.ledger_binding import LedgerBinding
from azimuth.cluster.native.log_binding import HandoffLog
from azimuth.cluster.native.new_clients import NewClients
from azimuth.cluster.native.record_binding import NativeRecord
from azimuth.cluster.native.table_binding import TableCalls
from azimuth.cluster.native.upstream_binding import UpstreamBinding
from azimuth.cluster.native.zone_binding import ZoneBinding
from azimuth.cluster.types import Slot

__all__ = ["HAS_OPENSSL", "HAS_TLS", "Front", "create_tls", "ffi", "inject_faults", "lib"]

EVENTS_MAX = 64  # clients per `take_events` call, so the event loop is not starved
_CALLER = struct.Struct("QQQ")
_NO_STATE = ClientStatus()
HANDOFF_REASONS = {
    value: name.removeprefix("REASON_").lower()
    for value, name in ffi.typeof("HandoffReason").elements.items()
    if value != lib.REASON_NONE
}


def _maybe_announce_input(front: Pointer, client: Pointer) -> bool:
    """Let Python borrow the input that need not wait for other clients, if the client is handed off and
    Python has asked for more. Returns whether that is so."""
    if client.holder != lib.HANDED_OFF or client.python_notified:
        return False
    client.python_notified = True
    lib.order_announce(front, client)
    return True


def _watched_keys(client: Pointer) -> frozenset[bytes]:
    return frozenset(key for command in parse_all(contents(client.watch.commands)) for key in command[1:])


class Front(HandoffLog, LaneCalls, TableCalls):
    _stop_threads = ffi.addressof(lib, "thread_stop")  # called through a pointer, which releases the GIL

    def __init__(self, command_bytes_max: int) -> None:
        """Create the C state of one node. `command_bytes_max` limits a command, and also a transaction."""
        super().__init__()
        self._front.command_bytes_max = min(command_bytes_max, NATIVE_COMMAND_BYTES_MAX)
        self.set_policy(Policy())
        self.set_memory_limits(MemoryLimits())
        self._has_threads = False
        self._descriptors: list[int] = []  # used by the threads
        self._hangups = 0  # disconnects of blocked clients that `take_events` has reported
        self._clients: dict[int, Pointer] = {}  # those that Python must close
        self._records: dict[int, NativeRecord] = {}  # of the same clients
        self._client_tls: dict[int, object] = {}  # keeps alive what their wires point to
        self._lost_lanes: list[Pointer] = []  # closed, except for their sockets
        self._new_clients = NewClients(self._thread, self._front)
        self.admission = AdmissionBinding(self, self._clients, self._records, self._client_tls)
        self.upstreams = UpstreamBinding(self)
        self.ledger = LedgerBinding(self)
        self.zone = ZoneBinding(self)

    def __del__(self) -> None:
        if self._has_threads:
            self._stop_threads(self._thread)
        self._thread.runs = False
        self.lose(LostReplies(b"", b""))
        for number in self.admission.find(SessionlessFilter.ALL):
            self.admission.take(number)
        for number in list(self._clients):
            self.close(number)
        lib.front_free_clients(self._front)
        self.upstreams.release()
        self.ledger.release()
        self.zone.release()
        self._end_handoff()
        begin_encryption(self._disk.encryptor, b"", self._random_bits)
        free(self._thread.noted, self._front.with_events, self._uncommitted.unread, self._disk.batch)
        free(
            self._front.strays.keys, self._front.flushes.callers, self._front.grown, self._front.settings_lost
        )
        free(self._front.admission.closed_logins, self._front.admission.closed_tls)
        lib.order_free(ffi.addressof(self._front.order))
        for descriptor in self._descriptors:
            os.close(descriptor)

    # -- the node's state ----------------------------------------------------------------------------------

    @locked
    def own(self, served: bytes, owned: bytes = b"") -> None:
        """Set the slots that C may serve, and those that the shard owns if they are more. Each is a bitmap
        with one bit per slot."""
        ffi.buffer(self._front.served)[:] = served
        ffi.buffer(self._front.owned)[:] = owned or served
        lib.replica_reads_on_slots(self._front)

    @locked
    def set_policy(self, policy: Policy) -> None:
        """Set the policy. Holding commands also empties the reply cache, because the node holds them while
        it changes permissions."""
        if policy.holds_commands:
            self.forget_replies()
        self._front.policy = policy._asdict()

    @locked
    def set_memory_limits(self, limits: MemoryLimits) -> None:
        self._front.memory_limits = limits._asdict()
        lib.thread_wake(self._thread)

    @locked
    def reset(self, offset: int) -> None:
        """Start a new effect stream at `offset`. Everything before it is committed."""
        known, strays = self._uncommitted, ffi.addressof(self._front, "strays")
        free(known.unread, strays.keys)
        clear(known)
        clear(strays)
        free(self._front.flushes.callers)
        clear(ffi.addressof(self._front, "flushes"))
        known.tapped = known.committed = known.all_until = offset
        self._front.boundary = self._thread.boundary_reported = self._front.published_until = offset

    @locked
    def lose(self, lost: LostReplies, sockets_max: int | None = None) -> list[int]:
        """Stop serving, close all lanes, and fail all commands in flight. Returns the clients that must be
        disconnected instead of getting an error. Sockets beyond `sockets_max` wait for `close_lost_sockets`.
        """
        with as_lost(lost) as errors:
            lib.front_close_lanes(self._front, errors)
        self.forget_replies()  # the next engine may reject a user's rules
        while lane := lib.front_next_closed(self._front):
            self._lost_lanes.append(lane)
        self.close_lost_sockets(sockets_max)
        sessionless = self.admission.find(SessionlessFilter.WITH_STATE)
        clients = [*self._clients.values(), *(lib.client_find(self._front, one) for one in sessionless)]
        return [client.id for client in clients if client.must_close]

    @locked
    def close_lost_sockets(self, count_max: int | None = None) -> None:
        """Close up to `count_max` of the sockets that `lose` has left open. C no longer uses them."""
        lanes = self._lost_lanes[:count_max]
        del self._lost_lanes[:count_max]
        for lane in reversed(lanes):
            lane.next_closed, self._front.closed = self._front.closed, lane
        self._on_lanes_closed()

    @property
    def has_lost_sockets(self) -> bool:
        return bool(self._lost_lanes)

    @locked
    def advance(self, committed: int, lease_until_us: int, proven: int) -> None:
        self._uncommitted.committed = max(self._uncommitted.committed, committed)
        self._front.lease_until_us, self._front.proven = lease_until_us, proven
        if size_of(self._front.at_gate):
            lib.thread_wake(self._thread)

    @locked
    def effects(self, data: bytes) -> None:
        lib.front_effects(self._front, *as_slice(data))
        if size_of(self._front.at_gate) or size_of(self._front.strays.keys):
            lib.thread_wake(self._thread)

    # -- reports -------------------------------------------------------------------------------------------

    @locked
    def standing(self) -> NativeState:
        front = self._front
        self._thread.boundary_reported = front.boundary
        return NativeState(
            boundary=front.boundary,
            submitted=front.submitted,
            pending=front.pending,
            stamps=front.stamps,
            waits_at_gate=size_of(front.at_gate) > 0,
            role_refused=front.role_refused,
            broken=front.broken,
            has_lane_events=lib.front_wants_lane(front) or size_of(front.failed) > 0,
            has_slow=size_of(front.slow) > 0,
            has_strays=size_of(front.strays.keys) > 0,
            has_ledger_events=lib.ledger_needs_python(ffi.addressof(front, "ledger")),
        )

    @locked
    def take_slow(self) -> list[SlowCommand]:
        """Remove and return the commands of slow batches."""
        return [SlowCommand(*fields) for fields in parse_all(take(self._front.slow))]

    @locked
    def take_strays(self) -> list[bytes]:
        """Remove and return the keys of other shards that were written while a script was in flight."""
        return list(parse_all(take(self._front.strays.keys)))

    def take_long_name(self) -> bool:
        """Return whether an effect since the last call may have given expiring fields to a hash with a long
        name. This frequent call takes no lock, because the caller searches the data only afterwards."""
        if has_long_name := bool(self._front.has_long_name):
            self._front.has_long_name = False
        return has_long_name

    def flushed_until(self) -> int:
        """Return the offset after the last FLUSHALL or FLUSHDB in the effects, or 0. This frequent call takes
        no lock, because a flush is recorded before it can commit."""
        return int(self._front.flushes.last)

    @locked
    def take_flush_callers(self) -> list[tuple[int, int, str | None]]:
        """Remove and return the scripts that may have flushed: the offsets between which each ran, and the
        engine user that its lane had logged in as, if any."""
        noted, at, callers = take(self._front.flushes.callers), 0, []
        while at + _CALLER.size <= len(noted):
            begin, end, size = _CALLER.unpack_from(noted, at)
            at += _CALLER.size + size
            logins = [words[3].decode() for words in parse_all(noted[at - size : at]) if words[0] == b"HELLO"]
            callers.append((begin, end, logins[0] if logins else None))
        return callers

    def waiting_bytes(self) -> int:
        """Return how many bytes of engine replies the gate in C holds back. The value may be slightly
        stale, because this frequent call takes no lock."""
        return int(self._front.parked_bytes)

    def held_bytes(self) -> int:
        """Return how many bytes of large requests, engine replies and effects C has buffered. Copying large
        buffers can delay Raft heartbeats. Takes no lock."""
        return int(self._front.large_request_bytes + self._front.received_bytes) + size_of(self._log.effects)

    def counters(self) -> tuple[int, int, int]:
        """Return the totals of accepted commands, of replies that waited at the gate, and of their waits in
        microseconds."""
        return self._front.commands, self._front.waited, self._front.waited_us

    # -- clients -----------------------------------------------------------------------------------------

    @locked
    def adopt(self, socket: int = -1, tls: object = None) -> int:
        """Register a new client connection with the C extension and return the client's id.

        The extension takes ownership of `socket`. Python handles the client's commands until it calls
        `resume`. Raises OSError if epoll refuses the socket.
        """
        wire, client = as_wire(socket, tls), lib.client_allocate(self._front)
        client.wire, client.holder, client.python_notified = wire, lib.HANDED_OFF, True
        if socket >= 0:
            client.record.received_us = lib.now_us()
            if not lib.thread_watch(self._thread, client):
                error = OSError(ffi.errno, os.strerror(ffi.errno))
                lib.client_close(self._front, client)
                lib.client_release(self._front, client)
                raise error
        if tls is not None:
            self._client_tls[client.id] = tls
        self._clients[client.id], self._records[client.id] = client, NativeRecord(self, client)
        return int(client.id)

    def record(self, number: int) -> NativeRecord:
        """Return the record of a client that Python knows. It stays readable after the client is closed."""
        return self._records[number]

    @locked
    def close(self, number: int) -> None:
        client = self._clients.pop(number)
        self._records.pop(number).detach()
        self.upstreams.release_client(client)
        has_lane = bool(client.dedicated)
        lib.client_close(self._front, client)
        if has_lane:
            self._on_lanes_closed()
        close_wire(client.wire)
        self._client_tls.pop(number, None)
        lib.client_release(self._front, client)

    def status(self, number: int) -> ClientStatus:
        client = self._clients[number]
        # Checked without the lock, because INFO and a failover ask about thousands of clients.
        has_state = client.blocking.waits or client.transaction.is_open or client.watch.commands.end
        return self._read_status(client) if has_state else _NO_STATE

    @locked
    def _read_status(self, client: Pointer) -> ClientStatus:
        blocked, transaction = lib.is_blocked(client), client.transaction
        return ClientStatus(
            queued=transaction.count if transaction.is_open else -1,
            watched=len(_watched_keys(client)) if lib.is_watching(client) else 0,
            watch_lost=client.watch.is_lost,
            blocked=blocked,
            blocked_slot=Slot(client.blocking.slot) if blocked and client.blocking.slot >= 0 else None,
            engine_client=client.dedicated.engine_client if blocked and client.dedicated else 0,
        )

    @locked
    def measure_memory(self, number: int) -> ClientMemory:
        """Measure the client. `take_grown` returns it again once it has grown beyond this measurement.
        Its unused capacity is freed if it holds much less than before, because that is no longer counted."""
        client = self._clients[number]
        if 2 * lib.client_memory(client) < client.reported_bytes - GROWTH_BYTES_MIN:
            lib.client_shrink_buffers(client)
        client.reported_bytes = size = lib.client_memory(client)
        awaits_replies = client.inflight > 0 and not client.blocking.waits
        return ClientMemory(size - size_of(client.out), awaits_replies)

    def take_grown(self) -> list[tuple[int, int]]:
        """Remove and return the clients whose memory has grown, each with the bytes that C held for it."""
        return self._take_grown() if size_of(self._front.grown) else []  # checked without the lock

    @locked
    def _take_grown(self) -> list[tuple[int, int]]:
        ids, grown = ffi.addressof(self._front, "grown"), []
        while client := lib.client_next(self._front, ids):
            client.has_grown = False
            grown.append((client.id, client.reported_bytes))
        limits, use = self._front.memory_limits, self._front.memory_use
        if grown:  # the caller then sets limits that include this growth
            limits.admitted_bytes -= use.unreported_bytes
            limits.readable_bytes -= use.unreported_bytes
        use.unreported_bytes = 0
        return grown

    def pending_bytes(self) -> int:
        """Return the memory that C holds or expects for clients, and that `take_grown` has not reported. This
        frequent call takes no lock."""
        use = self._front.memory_use
        return int(use.unreported_bytes + use.expected_bytes)

    def large_reply_bytes(self, number: int) -> int:
        """Return the size of the last reply of a client that is handed off, or 0 if that was small."""
        return int(self._clients[number].large_reply_bytes)

    def set_large_reply_bytes(self, number: int, size: int) -> None:
        """Set that size. This takes no lock, because C does not use it while the client is handed off."""
        self._clients[number].large_reply_bytes = size

    @locked
    def take_state(self, number: int) -> ClientState | None:
        """Remove and return the open transaction, the watched keys and the lane with the settings of a client
        that was handed off, and its returned commands. Returns None if it has none of these.

        If the lane cannot be passed on, the client is reported by `take_settings_lost`.
        """
        client = self._clients[number]
        transaction, lane = client.transaction, client.dedicated
        queued = list(parse_all(contents(transaction.commands))) if transaction.is_open else None
        has_state = transaction.is_open or lib.is_watching(client) or client.has_settings
        if not (has_state or size_of(client.sharded.returned)):
            return None
        words = list(parse_all(take(client.sharded.returned)))
        state = ClientState(
            queued,
            _watched_keys(client),
            client.watch.is_lost,
            returned=[*map(ReturnedCommand, words[::2], words[1::2], strict=False)],
            watch_upstream=client.sharded.watch_upstream,
        )
        if lane and (state.watched or lane.has_settings):
            is_usable = lane.state == lib.LANE_READY and not (lane.has_failed or size_of(lane.out))
            if is_usable and (lane.has_settings or lib.lane_is_idle(lane)):
                state, client.has_settings = self._detach_lane(lane, state), False
            lib.lane_close(self._front, lane, ffi.NULL)
            self._on_lanes_closed()
        lib.transaction_clear(client)
        client.has_settings = False
        return state

    def _detach_lane(self, lane: Pointer, state: ClientState) -> ClientState:
        """Give up the connection of a lane that has no client commands in flight, and add it to `state`."""
        pushes = ffi.new("Buffer *")
        lib.lane_take_pushes(lane, lane.replies.answered, pushes)
        unread = take(pushes[0]) + contents(lane.received)[lane.scanned - lane.received_before :]
        lib.buffer_free(pushes)
        return state._replace(
            lane=lane.id,
            socket=lib.thread_detach_lane(self._thread, lane),
            engine_client=lane.engine_client,
            unanswered=lane.replies.sent - lane.replies.answered,
            unread=unread,
        )

    @locked
    def adopt_lane(self, number: int, socket: int, engine_client: int) -> int:
        """Make an idle connection with the client's settings its dedicated lane, and return the lane's id.
        C takes ownership of `socket`. The client's greeting must be up to date."""
        lane = lib.lane_with_settings(self._front, self._clients[number])
        lane.engine_client = engine_client
        self._on_lanes_closed()
        self.attach(lane.id, socket)
        return int(lane.id)

    def take_settings_lost(self) -> list[int]:
        """Remove and return the clients whose lane from `adopt_lane` was closed."""
        return self._take_settings_lost() if size_of(self._front.settings_lost) else []  # without the lock

    @locked
    def _take_settings_lost(self) -> list[int]:
        ids, clients = ffi.addressof(self._front, "settings_lost"), []
        while client := lib.client_next(self._front, ids):
            clients.append(client.id)
        return clients

    @locked
    def take_handoff_reason(self, number: int) -> str:
        """Return why the client was last handed off to Python, or "" if that was returned before."""
        client = self._clients[number]
        reason, client.reason = client.reason, lib.REASON_NONE
        return str(HANDOFF_REASONS.get(reason, ""))

    @locked
    def watched_keys(self) -> dict[int, frozenset[bytes]]:
        """Return the watched keys of each client that has any."""
        clients = self._clients.items()
        return {number: _watched_keys(client) for number, client in clients if lib.is_watching(client)}

    @locked
    def lose_watch(self, number: int) -> None:
        """Make the client's next EXEC fail, if it still watches keys."""
        client = self._clients[number]
        client.watch.is_lost = lib.is_watching(client)

    @locked
    def begin_unblock(self, number: int) -> int:
        """Record that the node is about to interrupt the client's blocking command, which must then run again
        elsewhere. Returns the id to pass to CLIENT UNBLOCK, or 0 if the client is not blocked."""
        client = self._clients[number]
        if not (lib.is_blocked(client) and client.dedicated):
            return 0
        client.blocking.is_interrupted = True
        return int(client.dedicated.engine_client)

    @locked
    def take_blocked_us(self, number: int) -> int:
        """Return how long the client's blocking command has waited, if C has left it to Python to send it
        again. Otherwise, and on a second call, return 0."""
        blocking = self._clients[number].blocking
        is_requeued, blocking.is_requeued = blocking.is_requeued, False
        return int(lib.now_us() - blocking.since_us) if is_requeued else 0

    def announced_bytes(self, number: int) -> int | None:
        """Return the size of the input that Python may borrow, or None if the client was resumed after its
        last event. This takes no lock, because only Python's calls change these fields."""
        client = self._clients[number]
        return int(client.announced) if client.python_notified else None

    @locked
    def borrow(self, number: int, size_max: int, is_inside_command: bool = False) -> bytes:
        """Remove and return the next run of commands among the first `size_max` announced bytes.
        `is_inside_command` is whether the previous run has ended in the middle of a command."""
        client = self._clients[number]
        size = lib.client_run_size(self._front, client, size_max, is_inside_command)
        client.announced -= size
        return take(client.input, size)

    @locked
    def next_needs_python(self, number: int) -> bool:
        """Return whether C would hand the client off for its next command in any state."""
        return bool(lib.client_next_needs_python(self._front, self._clients[number]))

    @locked
    def discard_announced(self, number: int) -> None:
        lib.client_discard_announced(self._clients[number])

    def has_input_ended(self, number: int) -> bool:
        """Return whether C has read the end of the client's input. This takes no lock, because the field
        never becomes false again."""
        return bool(self._clients[number].ended)

    def take_order_wait_us(self, number: int) -> int:
        """Return how long the input that was just announced has waited for other clients' commands at a
        forwarder. This takes no lock, because C sets the field only before it reports that input."""
        client = self._clients[number]
        waited_us, client.order.waited_us = client.order.waited_us, 0
        return int(waited_us)

    def delays_others(self, number: int) -> bool:
        """Return whether later commands of other clients wait for the announced input, if they name its keys.
        This takes no lock, because only Python's calls change the field."""
        return bool(self._clients[number].order.has_announced)

    @locked
    def release_others(self, number: int, unsent_bytes: int = 0, release: int = 0) -> None:
        """Let the commands run that wait for the client's announced input, except for its last
        `unsent_bytes`. `release` is a `Release` (cluster/front/lanes/arrival_order.py)."""
        lib.order_release(self._front, self._clients[number], unsent_bytes, release)
        lib.thread_admit_follower(self._thread)
        self._wake_for_order()

    @locked
    def set_lane_idle(self, number: int, is_idle: bool) -> None:
        """Record whether the session's next commands would be written at once to a lane of its own."""
        self._clients[number].order.idle_from_batch = self._front.order.batches_flushed + 1 if is_idle else 0

    @locked
    def suspend_order(self, number: int) -> None:
        """Let the client's input delay no other client until Python asks for more of it."""
        client = self._clients[number]
        client.order.is_suspended = client.holder == lib.HANDED_OFF
        lib.order_exempt(self._front, client, lib.RELEASE_DONE)
        self._wake_for_order()

    def _wake_for_order(self) -> None:
        if self._front.order.waiting:
            lib.thread_wake(self._thread)

    @locked
    def resume(self, number: int) -> None:
        """Let C handle the client's commands, starting with the first one that Python has not borrowed."""
        client = self._clients[number]
        if client.holder == lib.HANDED_OFF:
            client.holder, client.announced = lib.HERE, 0
            client.order.has_announced = client.order.is_suspended = False
        lib.front_take_commands(self._front, client)
        self._read_on(client)

    @locked
    def add_input(self, number: int, data: bytes) -> None:
        """Add `data` to the client's input as if it had been read from the socket."""
        add_received(self._clients[number], data)

    @locked
    def receive(self, number: int, data: bytes) -> None:
        """Add `data` to the client's input, and resume the client."""
        self.add_input(number, data)
        self.resume(number)

    def _read_on(self, client: Pointer, may_block: bool = False) -> None:
        client.python_notified, client.may_block, client.order.is_suspended = False, may_block, False
        lib.client_has_events(self._front, client)
        lib.thread_wake(self._thread)

    def set_greeting(self, number: int, greeting: bytes) -> None:
        """Set the commands that give a new lane the client's database, user and RESP version. If they change,
        the client must have nothing in flight."""
        client = self._clients[number]
        if contents(client.greeting) != greeting:  # no lock, because C changes it only without a session
            self._replace_greeting(client, greeting)

    @locked
    def _replace_greeting(self, client: Pointer, greeting: bytes) -> None:
        take(client.greeting)
        append(client.greeting, greeting)
        client.shared_lane = 0
        if client.dedicated:
            lib.lane_close(self._front, client.dedicated, ffi.NULL)
            self._on_lanes_closed()

    def sweep(self) -> None:
        """Move idle clients that have sent only part of a command from the C extension to Python. Only Python
        enforces the timeout for incomplete commands. Also frees the unused capacity of clients' buffers."""
        self._shrink_buffers()
        self.admission.free_closed_tls()
        for client in self._clients.values():
            if client.input.end or client.large.bytes:  # without the lock: there may be thousands of clients
                self._hand_off_if_idle(client)

    @locked
    def _shrink_buffers(self) -> None:
        lib.front_shrink_buffers(self._front)

    @locked
    def _hand_off_if_idle(self, client: Pointer) -> None:
        is_stalled = (size_of(client.input) or client.large.bytes) and not lib.large_request_sweep(client)
        is_idle = not (client.inflight or client.zone.is_waiting or lib.order_is_waiting(client))
        if is_stalled and client.holder == lib.HERE and is_idle:
            lib.client_hand_off(self._front, client, lib.REASON_PROTOCOL)
            lib.thread_wake(self._thread)

    @locked
    def lose_client(self, number: int, lost: LostReplies) -> None:
        """Fail the client's commands in flight, and close its dedicated lane."""
        client = self._clients[number]
        if client.inflight or client.dedicated:
            with as_lost(lost) as errors:
                lib.client_lose_replies(self._front, client, errors)
            self._on_lanes_closed()

    # -- the data thread -----------------------------------------------------------------------------------

    def start(self) -> int:
        """Start the C extension's network thread and disk thread. Return a file descriptor that becomes
        readable when they have events for Python."""
        if sys.platform != "linux":
            raise OSError(errno.ENOSYS, "this system has no epoll")
        thread, disk, descriptors = self._thread, self._disk, self._descriptors
        for _ in ("clients", "lanes"):
            with select.epoll() as epoll:
                descriptors.append(os.dup(epoll.fileno()))
        for waits in (os.EFD_NONBLOCK, os.EFD_NONBLOCK, 0):
            descriptors.append(os.eventfd(0, os.EFD_CLOEXEC | waits))
        thread.epoll, thread.lanes_epoll, thread.wakes_us, thread.wakes_python, disk.wakes = descriptors
        thread.proxy.epoll = thread.epoll
        disk.signals_done = thread.wakes_us
        if error := lib.thread_start(thread):
            raise OSError(error, os.strerror(error))
        thread.runs = self._has_threads = True
        return int(thread.wakes_python)

    @locked
    def close_socket(self, socket: int) -> None:
        """Close a socket that C has not taken."""
        lib.thread_close_socket(socket)

    @locked
    def write(self, number: int, data: bytes) -> None:
        lib.thread_write(self._thread, self._clients[number], *as_slice(data))

    @locked
    def send_progress(self, number: int) -> tuple[int, int]:
        """Return (bytes sent, bytes still buffered) for the output to the client with id `number`."""
        client = self._clients[number]
        return client.record.bytes_out, size_of(client.out)

    @locked
    def has_unread(self, number: int) -> bool:
        return bool(lib.thread_has_unread(self._clients[number]))

    @locked
    def read_on(self, number: int, may_block: bool = False) -> None:
        self._read_on(self._clients[number], may_block)

    @locked
    def finish(self, number: int, at_once: bool) -> None:
        lib.thread_finish(self._thread, self._clients[number], at_once)

    @locked
    def take_events(self, count_max: int = EVENTS_MAX) -> list[ClientEvent]:
        events: list[ClientEvent] = []
        noted = ffi.addressof(self._thread.noted)
        for client in islice(self._new_clients.take_noted(noted), min(count_max, EVENTS_MAX)):
            client.noted = False
            lib.admission_hand_over(self._front, client)
            has_input = _maybe_announce_input(self._front, client)
            ended = client.ended and (not has_input or client.announced == size_of(client.input))
            events.append(ClientEvent(client.id, has_input, client.backpressured, ended, client.lost))
        self._wake_for_order()
        if not size_of(self._thread.noted):  # otherwise leave the eventfd signalled
            self._hangups = self._thread.hangups
            if not self._new_clients.are_due:
                lib.thread_end_wakeup(self._thread)
        return events

    @locked
    def has_new_clients(self) -> bool:
        """Return whether `take_events` would continue with new clients that have had to wait."""
        return self._new_clients.are_due

    def end_events(self) -> None:
        """Notify the C extension that Python has handled the client events from `take_events`.

        When a client disconnects during a blocking command such as BLPOP, the extension stops sending
        commands to the engine until Python has handled the disconnect. This call lets it resume.
        """
        if self._thread.hangups_reported != self._hangups:  # no lock needed: only Python writes these
            self._report_hangups()

    @locked
    def _report_hangups(self) -> None:
        self._thread.hangups_reported = self._hangups
        lib.thread_wake(self._thread)
