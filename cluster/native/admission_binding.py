"""The part of the binding for clients without a session (include/admission.h). It implements `AdmissionCore`
of cluster/front/native/admission.py."""

from collections import Counter

from azimuth.cluster.front.native.admission import (
    NewLogin,
    OpenedUpstream,
    SessionlessClient,
    SessionlessFilter,
    SessionlessTotals,
)
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import (
    Guarded,
    Pointer,
    add_received,
    as_slice,
    as_wire,
    locked,
    size_of,
    take,
)
from azimuth.cluster.native.record_binding import NativeRecord


def _describe(client: Pointer, record: NativeRecord, tls: object = None) -> SessionlessClient:
    return SessionlessClient(record, lib.client_memory(client), size_of(client.out), client.wire.socket, tls)


def _text(text: Pointer) -> bytes:
    return bytes(ffi.unpack(text.data, text.size)) if text.data else b""


def _opened_upstreams(client: Pointer) -> tuple[OpenedUpstream, ...]:
    found = filter(None, (lib.upstream_at(client, place) for place in range(lib.upstream_places(client))))
    return tuple(
        OpenedUpstream(one.id, one.shard, one.leader, one.term, bytes(ffi.buffer(one.key))) for one in found
    )


class AdmissionBinding(Guarded):
    def __init__(
        self,
        front: Guarded,
        clients: dict[int, Pointer],
        records: dict[int, NativeRecord],
        client_tls: dict[int, object],
    ) -> None:
        """Share the front's tables of the clients that Python knows, of their records, and of all clients'
        TLS connections."""
        self._share(front)
        self._clients, self._records, self._client_tls = clients, records, client_tls
        self._admission = ffi.addressof(self._front, "admission")
        self._acceptor = ffi.addressof(self._thread, "acceptor")

    @locked
    def reserve_id(self, at_least: int) -> int:
        """Return a client id, as CLIENT LIST shows it, that is greater than all which C has given out."""
        self._admission.last_id = reserved = max(at_least, int(self._admission.last_id) + 1)
        return reserved

    def repeat_logins_until(self, until_us: int) -> None:
        """Let a router answer logins from the reply cache only before the time `until_us`."""
        if until_us != self._admission.login_lease_end_us:  # taking the lock would stop the data thread
            self._set_login_lease_end(until_us)

    @locked
    def _set_login_lease_end(self, until_us: int) -> None:
        self._admission.login_lease_end_us = until_us

    @locked
    def admit(self, socket: int, tls: object, address: str, first: bytes) -> int:
        """Offer C a new connection, whose input begins with `first`. Returns the client's id in C, which then
        owns `socket`, or 0 if Python must decide."""
        self.free_closed_tls()
        wire = (*as_wire(socket, tls), ffi.NULL)  # cffi does not zero the omitted fields of an argument
        client = lib.acceptor_admit(self._thread, wire, as_slice(address.encode()))
        if not client:
            return 0
        if tls is not None:
            self._client_tls[client.id] = tls
        if first:
            add_received(client, first)
            lib.client_has_events(self._front, client)
            lib.thread_wake(self._thread)
        return int(client.id)

    @locked
    def free_closed_tls(self) -> None:
        """Free the TLS connections of the clients that C has closed."""
        for number in memoryview(take(self._admission.closed_tls)).cast("Q"):
            del self._client_tls[number]

    @property
    def count(self) -> int:
        """The number of open clients without a session. It is read without the lock."""
        return int(self._admission.totals.open)

    @locked
    def count_from(self, host: str) -> int:
        """Return how many clients without a session are connected from `host`."""
        return int(lib.admission_count_from(self._front, as_slice(host.encode())))

    @locked
    def totals(self) -> SessionlessTotals:
        totals = lib.admission_totals(self._front)
        return SessionlessTotals(
            totals.open, totals.closed, totals.commands, totals.bytes_in, totals.bytes_out
        )

    @locked
    def find(self, which: SessionlessFilter) -> list[int]:
        """Return the ids in C of the clients without a session that match `which`, the oldest first."""
        ids = ffi.new("Buffer *")
        lib.admission_find(self._front, getattr(lib, f"SESSIONLESS_{which.name}"), ids)
        found = memoryview(take(ids[0])).cast("Q")
        lib.buffer_free(ids)
        if which is SessionlessFilter.WITH_TIMEOUT:  # a noted client waits for Python, not Python for it
            return sorted(number for number in found if not lib.client_find(self._front, number).noted)
        return sorted(found)

    @locked
    def read(self, number: int) -> SessionlessClient | None:
        """Return a client without a session, with a copy of its record. Returns None if there is no such
        client any more."""
        client = lib.client_find(self._front, number)
        if not (client and client.lacks_session):
            return None
        record = NativeRecord(self, client)
        record.detach()
        return _describe(client, record)

    @locked
    def take(self, number: int) -> SessionlessClient | None:
        """Return a client and its record for a new session. The caller must close that client in the end.
        Returns None if the client is closed, or if Python has it already."""
        client = lib.client_find(self._front, number)
        if not client or number in self._clients:
            return None
        lib.admission_hand_over(self._front, client)
        self._clients[number], self._records[number] = client, NativeRecord(self, client)
        stream, proxy = client.wire.stream, ffi.addressof(self._thread, "proxy")
        return _describe(client, self._records[number], self._client_tls.get(number))._replace(
            upstreams=_opened_upstreams(client),
            connection=lib.proxy_connection_of(proxy, stream) if stream else -1,
            token=_text(client.record.token),
        )

    # -- routers' streams at a primary ---------------------------------------------------------------------

    @locked
    def find_bound(self, client_id: int, key: bytes | None) -> int:
        """Return the id in C of a bound stream without a session that has `key`, or `client_id` if `key` is
        None. Returns 0 if there is none."""
        return int(lib.admission_find_bound(self._front, client_id, ffi.NULL if key is None else key))

    @locked
    def count_by_token(self) -> Counter[bytes]:
        """Return the number of bound streams without a session for each router's token."""
        numbers = self.find(SessionlessFilter.BOUND)
        return Counter(_text(lib.client_find(self._front, number).record.token) for number in numbers)

    # -- logins at a router --------------------------------------------------------------------------------

    @locked
    def take_new_logins(self, until_us: int) -> list[NewLogin]:
        """Return the logins that this method has not returned yet, of the clients without a session that
        have connected until `until_us`."""
        logins = []
        for number in self.find(SessionlessFilter.WITH_NEW_LOGIN):
            client = lib.client_find(self._front, number)
            if client.record.since_us <= until_us:
                client.has_new_login, client.has_taken_login = False, True
                user, password = (
                    client.record.fields[lib.FIELD_USER],
                    client.record.fields[lib.FIELD_PASSWORD],
                )
                credentials = (_text(user), _text(password)) if password.data else None
                logins.append(NewLogin(number, client.record.id, credentials))
        return logins

    def take_closed_logins(self) -> list[int]:
        """Remove and return the ids, as CLIENT LIST shows them, of the clients of `take_new_logins` that C
        has closed. It takes the lock only if there are some."""
        return self._take_closed_logins() if self._admission.closed_logins.end else []

    @locked
    def _take_closed_logins(self) -> list[int]:
        return list(memoryview(take(self._admission.closed_logins)).cast("Q"))

    # -- the listening socket ------------------------------------------------------------------------------

    @locked
    def start_accepting(self, listener: int) -> bool:
        """Let the data thread accept the clients of a TCP socket. Returns False if epoll refuses it."""
        return bool(lib.acceptor_start(self._thread, listener))

    @property
    def is_accepting(self) -> bool:
        """Whether the data thread still accepts clients. It wakes Python when it stops."""
        return bool(self._acceptor.runs)

    @locked
    def stop_accepting(self) -> tuple[int, str] | None:
        """Take the listening socket back. Returns the socket and the address of a client that C has accepted
        but not admitted, or None. The caller owns that socket."""
        lib.acceptor_stop(self._thread)
        acceptor = self._acceptor
        has_socket, acceptor.has_socket = acceptor.has_socket, False
        return (acceptor.socket, ffi.string(acceptor.address).decode()) if has_socket else None
