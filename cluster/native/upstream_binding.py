"""The part of the binding for upstreams (include/upstream.h) and multiplexed connections (include/proxy.h).

It implements `UpstreamCore` of cluster/front/native/core.py. Upstreams and clients are identified by
their ids, and connections by their index.
"""

import hashlib
from collections.abc import Mapping, Sequence

from azimuth.cluster.front.forwarding.forwarded import Request, RequestKind, may_run_module_command
from azimuth.cluster.front.native.admission import OpeningTarget
from azimuth.cluster.front.native.core import (
    BatchHandoff,
    ReturnedMessages,
    UpstreamEvent,
    UpstreamKind,
)
from azimuth.cluster.front.native.path import lost_replies
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import (
    Guarded,
    Pointer,
    append,
    as_slice,
    as_wire,
    clear,
    close_wire,
    contents,
    free,
    locked,
    size_of,
    take,
)

EVENTS_MAX = 16  # per `take_events` call, so the event loop is not starved


def _in_flight(upstream: Pointer) -> list[Pointer]:
    lane = ffi.addressof(upstream, "lane")
    return [lib.reply_at(lane, number) for number in range(lane.replies.left, lane.replies.queued)]


class UpstreamBinding(Guarded):
    def __init__(self, front: Guarded) -> None:
        self._share(front)
        self._state = ffi.addressof(self._front, "upstreams")
        self._state.forwards_until_us = (1 << 63) - 1
        self._shards = ffi.addressof(self._front, "shards")
        self._proxy = ffi.addressof(self._thread, "proxy")
        self._openings = ffi.addressof(self._front, "openings")
        self._targets: Mapping[int, OpeningTarget] = {}  # keeps alive what C's targets point to
        self._tls: dict[int, object] = {}  # keeps alive what the connections' wires point to
        self._errors = lost_replies(cluster_enabled=False)  # keeps alive what `_lost` points to
        in_doubt, try_again = map(as_slice, self._errors)
        self._lost = ffi.new(
            "LostReplies *", {"in_doubt": in_doubt, "try_again": try_again, "disconnects": True}
        )

    def release_client(self, client: Pointer) -> None:
        """Free the upstreams and the stream of a client that is being closed. The caller must hold the
        lock."""
        for place in range(lib.upstream_places(client)):
            if upstream := lib.upstream_at(client, place):
                self._close(upstream)
        if client.wire.stream:
            lib.stream_free(client.wire.stream)
            client.wire.stream = ffi.NULL

    def release(self) -> None:
        """Free all memory and close all connections. The thread must have stopped."""
        for index in range(lib.MULTIPLEXED_MAX):
            if self._proxy.connections[index].is_open:
                self.close_connection(index)
        state = self._state
        free(state.farewell, state.to_flush, state.delayed, state.noted, state.uncommitted, state.unreserved)
        free(state.last_messages)
        free(self._proxy.ready, self._proxy.paused, self._openings.token, self._openings.keys)

    # -- upstreams -----------------------------------------------------------------------------------------

    @locked
    def set_leader(self, leader: int, farewell: bytes) -> None:
        """Forward new commands only on upstreams that were opened for `leader`, which may be 0 for none."""
        self._state.leader = leader
        self._set_farewell(farewell)

    def _set_farewell(self, farewell: bytes) -> None:
        take(self._state.farewell)
        append(self._state.farewell, farewell.removesuffix(b"\r\n"))

    @locked
    def set_slots(self, owners: Sequence[int], keeps_total_order: bool, splits: bool) -> None:
        """Set the index of each slot's shard, and the rules for routing by slot (include/sharding.h)."""
        self._shards.owners = [shard if shard < lib.ROUTED_SHARDS_MAX else lib.NO_SHARD for shard in owners]
        self._shards.layout += 1
        self._shards.keeps_total_order, self._shards.splits = keeps_total_order, splits

    @locked
    def set_primaries(self, nodes: Mapping[int, int], farewell: bytes) -> None:
        """Do what `set_leader` does, for all shards by their indexes."""
        for shard in range(lib.ROUTED_SHARDS_MAX):
            self._shards.primaries[shard].node = nodes.get(shard, 0)
        self._set_farewell(farewell)

    def set_shard_commit_index(self, shard: int, index: int) -> None:
        """Set a log index that the shard is known to have committed. This frequent call takes no lock."""
        if shard < lib.ROUTED_SHARDS_MAX:
            self._shards.primaries[shard].commit_index = index

    @locked
    def forward_until(self, until_us: int) -> None:
        """Forward commands only before the time `until_us`. With 0, forward nothing."""
        if size_of(self._state.delayed):
            lib.thread_wake(self._thread)
        lib.forward_until(self._front, until_us)

    @locked
    def confirm_turn(self) -> bool:
        """Return whether the data thread has had a turn since the last call, and request another turn."""
        has_turned, self._thread.has_turned = self._thread.has_turned, False
        lib.thread_wake(self._thread)
        return bool(has_turned)

    @locked
    def open(self, client: int, kind: UpstreamKind, leader: int, shard: int = 0) -> int | None:
        """Create an upstream, and return its id. Returns None if the client is closed or has such an
        upstream, or if C has no room for the index `shard`."""
        found, place = lib.client_find(self._front, client), kind + shard
        if not found or place >= lib.UPSTREAM_PLACES or lib.upstream_at(found, place):
            return None
        return int(lib.upstream_open(found, place, leader).id)

    @locked
    def write(self, number: int, data: bytes) -> None:
        if upstream := lib.upstream_find(self._front, number):
            lib.upstream_send(self._front, upstream, *as_slice(data))
            lib.thread_wake(self._thread)

    @locked
    def close(self, number: int) -> bool:
        """Close the upstream. Returns whether its client must be disconnected, because a reply was lost."""
        upstream = lib.upstream_find(self._front, number)
        if not upstream:
            return False
        client, had_to_close = upstream.client, upstream.client.must_close
        self._close(upstream)
        return bool(client.must_close and not had_to_close)

    def _close(self, upstream: Pointer) -> None:
        lib.proxy_detach(self._proxy, upstream)
        lib.upstream_close(self._front, upstream, self._lost)

    def take_events(self) -> list[UpstreamEvent]:
        """Return the news of some upstreams. After an event with data, the caller must call `resume`."""
        return self._take_events() if size_of(self._state.noted) else []

    @locked
    def _take_events(self) -> list[UpstreamEvent]:
        events: list[UpstreamEvent] = []
        noted = ffi.addressof(self._state.noted)
        while len(events) < EVENTS_MAX and (upstream := lib.upstream_next(self._front, noted)):
            upstream.is_noted = False
            lib.admission_hand_over(self._front, upstream.client)
            events.append(
                UpstreamEvent(
                    upstream.id, take(upstream.for_python), upstream.reports_end, upstream.client.id
                )
            )
        if size_of(noted):
            lib.thread_wake(self._thread)  # which wakes Python again
        return events

    @locked
    def resume(self, number: int) -> None:
        """Continue to deliver messages, because Python has handled the data of the upstream's last event."""
        if (upstream := lib.upstream_find(self._front, number)) and upstream.awaits_python:
            upstream.awaits_python = False
            lib.client_has_events(self._front, upstream.client)

    @locked
    def has_forwarded(self, client: int) -> bool:
        """Return whether C has commands of the client in flight at a leader."""
        found = lib.client_find(self._front, client)
        return bool(
            found and found.inflight and (found.upstreams[UpstreamKind.COMMANDS] or found.sharded.links)
        )

    @locked
    def recall(self, client: int, has_input: bool) -> bool:
        """Hand the client off to Python if it has unanswered commands or `has_input`. Returns whether it has
        unanswered commands."""
        found = lib.client_find(self._front, client)
        is_busy = bool(found and (found.inflight or size_of(found.sharded.returned)))
        if found and (is_busy or has_input) and found.holder == lib.HERE:
            lib.client_hand_off(self._front, found, lib.REASON_HELD)
            lib.thread_wake(self._thread)
        return is_busy

    # -- the streams that C opens at a router (include/opening.h) ------------------------------------------

    @locked
    def act_as_router(self, token: bytes) -> None:
        """Let C serve clients without a session as a router that presents `token`."""
        self._openings.proxy = self._proxy
        self._openings.open_upstream = ffi.addressof(lib, "proxy_open_upstream")
        append(self._openings.token, token)

    @locked
    def set_opening_targets(self, targets: Mapping[int, OpeningTarget]) -> None:
        """Set the primaries to which C opens streams, by their shards' indexes. Closes the idle
        streams that it has opened to others."""
        for shard in (*self._targets, *targets):
            if shard < lib.ROUTED_SHARDS_MAX:
                node, term, epoch, identity = targets.get(shard, (0, 0, 0, b""))
                self._openings.targets[shard] = node, term, epoch, as_slice(identity), 0
        self._targets = targets
        lib.acceptor_leave_former_primaries(self._thread)

    @property
    def keys_left(self) -> int:
        """The number of keys that C has for new streams. It is read without the lock."""
        return size_of(self._openings.keys) // int(lib.SESSION_KEY_BYTES)

    @locked
    def add_keys(self, count: int, seed: bytes) -> None:
        """Give C `count` keys for new streams. They are derived from `seed`, which must be secret and new."""
        append(self._openings.keys, hashlib.shake_256(seed).digest(count * lib.SESSION_KEY_BYTES))

    # -- batches of messages (cluster/front/forwarding/message_batches.py) -----------------------------------

    @locked
    def unpack_batches(self, number: int, position: bytes) -> None:
        """Let C deliver the messages in a primary's next batches. `position` is that of the last batch."""
        if upstream := lib.upstream_find(self._front, number):
            upstream.delivery = lib.DELIVERY_UNPACKED
            lib.pubsub_set_position(upstream, as_slice(position))

    @locked
    def hand_off_messages(self, number: int, handoff: BatchHandoff, handled_bytes: int) -> bool:
        """Let C release the engine's messages after their commit. Returns False if the upstream has ended, or
        if `take_events` has returned more than `handled_bytes` of its data."""
        upstream = lib.upstream_find(self._front, number)
        slices = {"position": as_slice(handoff.position), "messages": as_slice(handoff.messages)}
        fields = ffi.new("BatchHandoff *", {**handoff._asdict(), **slices, "handled_bytes": handled_bytes})
        return bool(upstream and lib.batches_hand_off(self._front, upstream, fields))

    @locked
    def refresh_position(self, number: int, offset: int) -> None:
        """Start a batch, even an empty one, if C releases the messages and has not reached `offset`."""
        if upstream := lib.upstream_find(self._front, number):
            lib.batches_refresh(self._front, upstream, offset)

    @locked
    def reclaim_messages(self, number: int) -> ReturnedMessages:
        """Let C pass all further data of the upstream to Python, beginning with the data that it holds."""
        upstream = lib.upstream_find(self._front, number)
        if not upstream:
            return ReturnedMessages(b"", is_batch_pending=False)
        lib.batches_return(self._front, upstream)
        return ReturnedMessages(take(upstream.position), upstream.batch.state != lib.MESSAGES_NONE)

    # -- settlement (cluster/forwarder/forwarding_lane.py) ------------------------------------------

    def set_commit_index(self, index: int) -> None:
        """Set a log index that is known to be committed. This frequent call takes no lock."""
        self._state.commit_index = index

    @locked
    def bind(self, number: int) -> None:
        """Let C number its writes on the upstream, which the leader has bound."""
        upstream = lib.upstream_find(self._front, number)
        if upstream and not upstream.next_number:
            upstream.next_number = lib.FIRST_NUMBER

    @locked
    def needs_settlement(self, number: int) -> bool:
        """Return whether the upstream is bound, and has commands in flight that C cannot simply retry."""
        upstream = lib.upstream_find(self._front, number)
        is_awaited = upstream and upstream.next_number and not upstream.client.must_close
        replies = _in_flight(upstream) if is_awaited else []
        if not replies or any(one.is_done for one in replies):
            return False
        commands = upstream.lane.gathered.commands
        return not lib.forward_may_repeat(upstream) or may_run_module_command(contents(commands))

    @locked
    def has_client_ended(self, number: int) -> bool:
        upstream = lib.upstream_find(self._front, number)
        return bool(not upstream or upstream.client.ended or upstream.client.lost)

    @locked
    def suspend(self, number: int) -> list[Request]:
        """Close the upstream's connection and return its requests in flight, if it `needs_settlement`."""
        if not self.needs_settlement(number):
            return []
        upstream = lib.upstream_find(self._front, number)
        lib.proxy_detach(self._proxy, upstream)
        lib.forward_suspend(upstream)
        commands, at, requests = contents(upstream.lane.gathered.commands), 0, []
        for reply in _in_flight(upstream):
            raw, at = commands[at : at + reply.command_size], at + reply.command_size
            blocks, since = reply.kind == lib.REPLY_BLOCKING, None if upstream.is_returned else reply.since
            requests.append(
                Request(raw, reply.replies, RequestKind(reply.request), blocks, reply.id.number, since)
            )
        return requests

    @locked
    def supply_replies(self, number: int, replies: bytes) -> None:
        if upstream := lib.upstream_find(self._front, number):
            append(upstream.lane.received, replies)
            lib.forward_on_replies(self._front, upstream)
            lib.thread_wake(self._thread)

    # -- upstreams whose I/O is done by Python -------------------------------------------------------------

    @locked
    def take_output(self, number: int) -> bytes:
        upstream = lib.upstream_find(self._front, number)
        return take(upstream.lane.out) if upstream else b""

    @locked
    def receive(self, number: int, data: bytes) -> None:
        upstream = lib.upstream_find(self._front, number)
        if upstream and not upstream.has_ended:
            append(upstream.lane.received, data)
            lib.upstream_on_data(self._front, upstream)
            lib.thread_wake(self._thread)

    @locked
    def end(self, number: int) -> None:
        """Record that the upstream's connection is lost."""
        if (upstream := lib.upstream_find(self._front, number)) and not upstream.has_ended:
            lib.upstream_end(self._front, upstream)
            lib.thread_wake(self._thread)

    # -- upstreams whose I/O is done by the data thread ----------------------------------------------------

    @locked
    def attach_socket(self, number: int, socket: int) -> bool:
        """Give the upstream a connected socket. Returns whether the extension has taken ownership of it."""
        lib.thread_wake(self._thread)
        upstream = lib.upstream_find(self._front, number)
        return bool(upstream and lib.proxy_attach_socket(self._proxy, self._front, upstream, socket))

    @locked
    def attach_stream(self, number: int, connection: int) -> bool:
        """Open a stream for the upstream. Returns False if the connection is lost or full."""
        upstream = lib.upstream_find(self._front, number)
        return bool(upstream and lib.proxy_attach_stream(self._proxy, self._front, upstream, connection))

    # -- multiplexed connections ---------------------------------------------------------------------------

    @locked
    def add_connection(self, socket: int, tls: object, is_routers: bool) -> int | None:
        """Take ownership of a connection to a primary whose handshake is complete, and return its index.
        Returns None, and takes nothing, if there are too many connections."""
        index = self._add_connection(as_wire(socket, tls), tls, is_routers)
        if index is not None:
            multiplexer = ffi.addressof(self._proxy.connections[index].multiplexer)
            lib.multiplexer_announce(multiplexer, self._front.zone.is_on)
        return index

    @locked
    def convert_client(self, client: int, tls: object, reply: bytes, is_routers: bool) -> int | None:
        """Turn a client's connection into a multiplexed connection that accepts streams, send `reply` on it,
        and return its index. The caller must then close the client. Returns None, and changes nothing, if
        there are too many connections."""
        found = lib.client_find(self._front, client)
        index = self._add_connection(found.wire, tls, is_routers)
        if index is not None:
            found.wire.socket, found.wire.tls, found.lost = -1, ffi.NULL, True
            multiplexer = self._proxy.connections[index].multiplexer
            multiplexer.accepts = True
            if self._front.replica_reads.is_on:
                multiplexer.own_position = ffi.addressof(self._front, "replica_reads", "position")
            append(multiplexer.out, reply)
        return index

    def _add_connection(self, wire: object, tls: object, is_routers: bool) -> int | None:
        connections = self._proxy.connections
        index = next((index for index in range(len(connections)) if not connections[index].is_open), None)
        if index is None:
            return None
        connection = connections + index
        clear(connection)
        connection.wire, connection.multiplexer.is_routers = wire, is_routers
        connection.is_open = lib.proxy_watch_connection(self._proxy, index)
        if not connection.is_open:
            return None
        self._tls[index] = tls
        return index

    @locked
    def close_connection(self, index: int) -> None:
        """Close a multiplexed connection, which ends its streams."""
        connection = self._proxy.connections[index]
        lib.proxy_end_connection(self._proxy, index)
        close_wire(connection.wire)
        connection.is_open = False
        del self._tls[index]

    def count_streams(self, index: int) -> int:
        return int(self._proxy.connections[index].multiplexer.count)

    @locked
    def admit_streams(self, index: int, address: str) -> None:
        """Let C admit the new streams of a connection as clients from `address`, unless that is too long."""
        if len(encoded := address.encode()) < lib.ADDRESS_BYTES_MAX:
            self._proxy.connections[index].address = encoded

    def is_lost(self, index: int) -> bool:
        return bool(self._proxy.connections[index].is_lost)

    def connections_with_news(self) -> list[int]:
        """Return the connections that are lost or have new streams. This frequent call takes no lock."""
        found, index = [], -1
        while (index := lib.proxy_next_for_python(self._proxy, index + 1)) >= 0:
            found.append(index)
        return found

    @locked
    def accept_stream(self, index: int, client: int) -> bool:
        """Make the connection's next new stream the wire of `client`, which must have no socket. Returns
        False if there is no new stream."""
        lib.thread_wake(self._thread)  # which wakes Python again if more streams wait
        stream = lib.multiplexer_accept(ffi.addressof(self._proxy.connections[index].multiplexer))
        if stream:
            found = lib.client_find(self._front, client)
            found.wire.stream, found.record.received_us = stream, lib.now_us()
            stream.owner, stream.ready = client, ffi.addressof(self._proxy.ready)
            lib.stream_notify(stream)  # so that its commands are read before those in later frames
        return bool(stream)
