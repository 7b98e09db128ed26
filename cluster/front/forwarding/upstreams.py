"""Upstreams: connections of one client that its session and the native path both use.

One carries its commands from a forwarder to the leader of a plain cluster; at a router in front of a sharded
cluster, there is one for each shard instead. Another carries its subscriptions, to the local engine or to the
leader. The session opens and closes an upstream like any lane. All its bytes pass through C
(cluster/native/include/upstream.h), which forwards data commands and delivers published messages itself, and
gives the rest to the session. For a router's client without a session, C also opens and closes upstreams
(cluster/native/include/opening.h), and a later session takes them over.

The data thread does an upstream's I/O if it has a socket, or a stream of a multiplexed connection
(multiplexing.py). Otherwise Python does it, on an ordinary lane.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.forwarding.forwarded import Request
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.forwarding.protocol import Connect
from azimuth.cluster.front.native.admission import OpenedUpstream, OpeningTarget
from azimuth.cluster.front.native.core import BatchHandoff, UpstreamCore, UpstreamEvent, UpstreamKind
from azimuth.cluster.front.native.io import Dial, Dialed, NativeIo
from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.types import NodeId, ShardId, Subscribers

HOLDS_SHARED_STATE = True

OnData = Callable[[bytes], None]
OpenLane = Callable[[OnData, Callable[[], None]], Lane]


class NativeIdentity(Protocol):
    """The part of a session that has the client's id in C."""

    client_id: int


class UpstreamClient(Protocol):
    """The session that owns an upstream."""

    @property
    def native(self) -> NativeIdentity: ...
    def return_to_native_path(self) -> None: ...
    def on_commands_requeued(self) -> None: ...
    def on_loss(self, reason: CloseReason) -> None: ...
    def give_up_after_loss(self) -> None: ...


class OpeningPrimary(NamedTuple):
    """A shard's primary, as its last report describes it."""

    identity: NodeIdentity
    term: int
    epoch: int | None  # None if the node accepts no pipelined opening (opening.py)


class Upstream:
    """One upstream, with the interface of a lane."""

    def __init__(
        self,
        core: UpstreamCore,
        number: int,
        client: UpstreamClient,
        on_data: OnData,
        on_closed: Callable[[], None],
    ) -> None:
        self.number = number
        self.is_closed = False
        self.on_release: list[Callable[[], None]] = []  # called when the upstream is closed
        self.position = b""  # of the last batch of messages that C knew when Python reclaimed the delivery
        self._has_position_in_c = False
        self._handled_bytes = 0
        self._is_bound = False
        self._core = core
        self._client = client
        self._on_data = on_data
        self._on_closed = on_closed
        self._lane: Lane | None = None  # set if Python does the I/O

    def write(self, data: bytes) -> None:
        if not self.is_closed:
            self._core.write(self.number, data)

    def close(self) -> None:
        """Close the connection. C retries or fails the commands that it has in flight there, by the rules of
        `Session.lanes_lost`, so the client may be disconnected."""
        if self.is_closed:
            return
        if self._has_position_in_c:
            self.reclaim_messages()
        self.is_closed = True
        client_id = self._client.native.client_id
        had_forwarded = self._core.has_forwarded(client_id)
        must_disconnect = self._core.close(self.number)
        if had_forwarded and not self._core.has_forwarded(client_id):
            self._client.on_commands_requeued()
        if self._lane is not None:
            self._lane.close()
        for callback in self.on_release:
            callback()
        if must_disconnect:
            if not self._is_bound:
                self._client.on_loss(CloseReason.CANNOT_SETTLE)
            self._client.give_up_after_loss()

    def bind(self) -> None:
        """Let C number its writes, because the leader has bound the connection."""
        self._is_bound = True
        self._core.bind(self.number)

    @property
    def has_client_ended(self) -> bool:
        return not self.is_closed and self._core.has_client_ended(self.number)

    @property
    def needs_settlement(self) -> bool:
        """Whether C has commands in flight here that it cannot simply retry."""
        return not self.is_closed and self._core.needs_settlement(self.number)

    def suspend(self) -> list[Request]:
        """Close the connection and return C's requests in flight, which then wait for `supply_replies` or
        `close`. Does nothing if there are none, or C can retry them itself."""
        requests = [] if self.is_closed else self._core.suspend(self.number)
        if requests and self._lane is not None:
            lane, self._lane = self._lane, None
            lane.close()
        return requests

    def supply_replies(self, replies: bytes) -> None:
        """Answer the oldest request of a suspended upstream."""
        if not self.is_closed:
            self._core.supply_replies(self.number, replies)

    def unpack_batches(self, position: bytes) -> None:
        """Let C deliver the batches that hold only messages. The caller must call this while it handles the
        batch at `position`, and again for each later batch that it gets."""
        if not self.is_closed:
            self._has_position_in_c = True
            self._core.unpack_batches(self.number, position)

    def maybe_hand_off_messages(self, handoff: BatchHandoff) -> bool:
        """Let C release the engine's messages after their commit, until `reclaim_messages`. The caller must
        have handled all data that it has got, and must call that method before it handles more."""
        if self.is_closed or not self._core.hand_off_messages(self.number, handoff, self._handled_bytes):
            return False
        self._has_position_in_c = True
        return True

    def refresh_position(self, offset: int) -> None:
        """Let C start a batch, even an empty one, if the subscriber's position is before `offset`."""
        if not self.is_closed:
            self._core.refresh_position(self.number, offset)

    def reclaim_messages(self) -> bool:
        """Let C deliver no further message, and update `position`. Returns whether C has started a batch,
        which the caller must then finish."""
        if self.is_closed:
            return False
        self._has_position_in_c = False
        self.position, is_batch_pending = self._core.reclaim_messages(self.number)
        return is_batch_pending

    def use_lane(self, open_lane: OpenLane) -> None:
        """Open an ordinary lane, and pass this upstream's bytes through it."""
        self._lane = open_lane(self._on_lane_data, self.end)
        self._send_output()

    def end(self) -> None:
        """Record that the connection is lost. The owner is notified after all data that has arrived."""
        if not self.is_closed:
            self._core.end(self.number)

    def on_event(self, event: UpstreamEvent) -> None:
        self._send_output()
        if event.received and not self.is_closed:
            self._handled_bytes += len(event.received)
            self._on_data(event.received)
            self._client.return_to_native_path()  # C delivers messages only to a client that it has
            if not self.is_closed:
                self._core.resume(self.number)
        if event.has_ended and not self.is_closed:
            if not self._core.needs_settlement(self.number):
                self.close()
            self._on_closed()

    def _send_output(self) -> None:
        if self._lane is not None and not self.is_closed and (output := self._core.take_output(self.number)):
            self._lane.write(output)

    def _on_lane_data(self, data: bytes) -> None:
        if not self.is_closed:
            self._core.receive(self.number, data)


class _Opener(NamedTuple):
    """A stand-in for an engine, whose lanes are opened by `open_lane`."""

    open_lane: OpenLane


class Upstreams:
    """The upstreams of all clients of a node."""

    def __init__(self, io: NativeIo) -> None:
        self.on_session_needed = Subscribers[[int]]()  # for a client whose upstream C has opened
        self.on_forwarding_resumed = Subscribers[[]]()  # after a pause of the process
        self._is_paused = True
        self._io = io
        self._core = io.core.upstreams
        self._dial_socket: Dial | None = None
        self._open: dict[int, Upstream] = {}
        self._leader: NodeId | None = None
        self._primaries: frozenset[NodeId] = frozenset()  # the nodes to which C forwards commands
        self._node_numbers: dict[NodeId, int] = {}  # how C knows the nodes
        self._shard_indexes: dict[ShardId, int] = {}  # and the shards
        self._shard_primaries: Mapping[ShardId, NodeId] = {}

    def enable_sockets(self, dial: Dial) -> None:
        """Give each upstream to a leader a socket of its own from now on, which `dial` connects."""
        self._dial_socket = dial

    def to_engine(self, client: UpstreamClient, engine: OpensLanes) -> OpensLanes:
        """Return a stand-in for the local `engine` that opens the client's subscription upstream."""

        def open_lane(on_data: OnData, on_closed: Callable[[], None]) -> Lane:
            upstream = self._create(client, UpstreamKind.SUBSCRIPTIONS, 0, on_data, on_closed)
            if upstream is None:
                return engine.open_lane(on_data, on_closed)
            self._connect_to_engine(upstream, engine)
            return upstream

        return _Opener(open_lane)

    def to_leader(
        self, client: UpstreamClient, kind: UpstreamKind, connect: Connect, shard: ShardId | None = None
    ) -> Connect:
        """Return a stand-in for `connect` that opens one of the client's upstreams to the leader. `shard`
        must be given for the kind SHARD."""
        index = self.index_of(shard) if shard is not None and kind is UpstreamKind.SHARD else 0

        def open_lane(node: NodeId, on_data: OnData, on_closed: Callable[[], None]) -> Lane:
            upstream = self._create(client, kind, self.number_of(node), on_data, on_closed, index)
            if upstream is None:
                return connect(node, on_data, on_closed)
            self._connect_to_leader(upstream, node, partial(connect, node))
            return upstream

        return open_lane

    def shard_of(self, opened: OpenedUpstream) -> ShardId:
        """Return the shard of an upstream that C has opened to a sharded cluster."""
        return list(self._shard_indexes)[opened.shard]

    def node_of(self, opened: OpenedUpstream) -> NodeId:
        return list(self._node_numbers)[opened.node - 1]

    def taking_over(self, client: UpstreamClient, opened: OpenedUpstream) -> Connect:
        """Return a stand-in for a `Connect` that returns the upstream which C has opened for `client`."""
        return lambda node, on_data, on_closed: self._add(opened.number, client, on_data, on_closed)

    def set_opening_primaries(self, primaries: Mapping[ShardId, OpeningPrimary], *, has_shards: bool) -> None:
        """Let C open streams to `primaries` for a router's clients without a session."""
        targets = {}
        for shard, (identity, term, epoch) in primaries.items():
            words = b"" if epoch is None else b"".join(map(encode_bulk, identity.words))
            target = OpeningTarget(self.number_of(identity.node), term, epoch or 0, words)
            targets[self.index_of(shard) if has_shards else 0] = target
        self._core.set_opening_targets(targets)

    def set_leader(self, leader: NodeId | None, farewell: bytes) -> None:
        """Let C forward new commands only to `leader`, or to no node. `farewell` is the leader's special
        reply that disconnects a client."""
        if leader != self._leader:
            self._leader, self._primaries = leader, frozenset(filter(None, [leader]))
            self._core.set_leader(0 if leader is None else self.number_of(leader), farewell)
            self._on_primaries_changed()

    def set_commit_index(self, index: int) -> None:
        self._core.set_commit_index(index)

    def set_slots(self, owners: Sequence[ShardId], *, keeps_total_order: bool, splits: bool) -> None:
        """Let C send each command to the shard that `owners` has for its slot. Unless `keeps_total_order`,
        it uses several shards at once. If it `splits`, it also handles MGET with keys in several slots."""
        self._core.set_slots(list(map(self.index_of, owners)), keeps_total_order, splits)

    def set_primaries(
        self, primaries: Mapping[ShardId, NodeId], commit_index: Callable[[ShardId], int], farewell: bytes
    ) -> None:
        """Do what `set_leader` and `set_commit_index` do, for all shards of a sharded cluster."""
        for shard in primaries:
            self._core.set_shard_commit_index(self.index_of(shard), commit_index(shard))
        if primaries != self._shard_primaries:
            self._shard_primaries, self._primaries = primaries, frozenset(primaries.values())
            nodes = {self.index_of(shard): self.number_of(node) for shard, node in primaries.items()}
            self._core.set_primaries(nodes, farewell)
            self._on_primaries_changed()

    def forward_until(self, until_us: int) -> None:
        """Let C forward commands only before the time `until_us`. With 0, it forwards nothing."""
        self._core.forward_until(until_us)
        was_paused, self._is_paused = self._is_paused, not until_us
        if was_paused and until_us:
            self.on_forwarding_resumed.notify()

    def confirm_turn(self) -> bool:
        """Return whether the data thread has had a turn since the last call, and request another turn."""
        return self._core.confirm_turn()

    def has_forwarded(self, client: UpstreamClient) -> bool:
        """Return whether C has commands of the client in flight at a leader."""
        return self._core.has_forwarded(client.native.client_id)

    def handle_events(self) -> None:
        """Pass the bytes that C has not handled, and the ends of connections, to the sessions."""
        events = self._core.take_events()
        for event in events:
            if event.upstream not in self._open:
                self.on_session_needed.notify(event.client)
        # Look all upstreams up first: handling one event may open a new upstream with the number of another.
        for upstream, event in [(self._open.get(event.upstream), event) for event in events]:
            if upstream is not None:  # otherwise the creation of its client's session has failed
                upstream.on_event(event)

    def number_of(self, node: NodeId) -> int:
        """Return the number by which C knows `node`."""
        return self._node_numbers.setdefault(node, len(self._node_numbers) + 1)

    def index_of(self, shard: ShardId) -> int:
        """Return the index by which C knows `shard`."""
        return self._shard_indexes.setdefault(shard, len(self._shard_indexes))

    def _create(
        self,
        client: UpstreamClient,
        kind: UpstreamKind,
        leader: int,
        on_data: OnData,
        on_closed: Callable[[], None],
        shard: int = 0,
    ) -> Upstream | None:
        """Create an upstream without a connection. Returns None if C does not know the client."""
        number = self._core.open(client.native.client_id, kind, leader, shard)
        return None if number is None else self._add(number, client, on_data, on_closed)

    def _add(
        self, number: int, client: UpstreamClient, on_data: OnData, on_closed: Callable[[], None]
    ) -> Upstream:
        upstream = self._open[number] = Upstream(self._core, number, client, on_data, on_closed)
        upstream.on_release.append(partial(self._open.__delitem__, number))
        return upstream

    # -- connections ---------------------------------------------------------------------------------------

    def _connect_to_engine(self, upstream: Upstream, engine: OpensLanes) -> None:
        with suppress(OSError):
            if self._maybe_attach(upstream, self._io.connect_engine(engine)):
                return
        upstream.use_lane(engine.open_lane)  # which waits while the backlog is full, or reports the error

    def _maybe_attach(self, upstream: Upstream, socket: int) -> bool:
        """Give `socket` to the upstream, or close it if that is not possible. Returns whether it has it."""
        is_attached = not upstream.is_closed and self._core.attach_socket(upstream.number, socket)
        if not is_attached:
            self._io.core.close_socket(socket)
        return is_attached

    def _connect_to_leader(self, upstream: Upstream, node: NodeId, open_lane: OpenLane) -> None:
        if self._dial_socket is None:
            upstream.use_lane(open_lane)
        else:
            self._dial_socket(node, b"", partial(self._on_socket_dialed, upstream))

    def _on_socket_dialed(self, upstream: Upstream, dialed: Dialed | None) -> None:
        if dialed is None or not self._maybe_attach(upstream, dialed.socket):
            upstream.end()

    def _on_primaries_changed(self) -> None:
        """Release the resources that were kept for former primaries. There are none here."""
