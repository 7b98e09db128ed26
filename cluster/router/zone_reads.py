"""Lets the native path send reads to replicas in the router's zone, and counts the reads of each zone.

C decides on each read (cluster/native/include/zone_reads.h). This module chooses each shard's replica, and
opens a client's connection to it when C asks for one. docs/internals/zone-reads.md explains the design.

1. A replica that has failed a read gets no others for `RETRY_US`, and until it reports to have the log entry
   that the read needed. So one that is cut off from its primary delays only the first reads.
2. A connection to a replica has the client's user, database and RESP version. It is closed when one of them
   changes, and holds no other state.
3. Without a native path or multiplexed connections, the primaries answer.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.access.node_tokens import farewell_for
from azimuth.cluster.forwarder.handshake import LeaderFront, greeting_for_settlement
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.routes import NodeReport
from azimuth.cluster.front.forwarding.upstreams import NativeIdentity, Upstream
from azimuth.cluster.front.native.core import UpstreamKind
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.native.zone import READ_LEASE_US, ShardNodes, Traffic
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.cluster_view import RouterView
from azimuth.cluster.router.host import ReadFrom, RouterSettings
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import Log, NodeId, ShardId

HOLDS_SHARED_STATE = False

RETRY_US: Final = 1_000_000
UNKNOWN_ZONE: Final = "unknown"  # in the metrics, for a node that does not report its zone


def find_zone(wanted: str, zones: Iterable[str]) -> str:
    """Return the one of `zones` that `wanted` names, in any letter case, or raise ValueError."""
    zones = sorted(zones, key=lambda zone: (zone != wanted, zone))
    for zone in zones:
        if zone.casefold() == wanted.strip().casefold():
            return zone
    raise ValueError(f"the cluster has no zone {wanted!r}; its zones are {', '.join(zones)}")


class _Failure(NamedTuple):
    """A replica's failure to answer a read."""

    until_us: int
    position: int  # that the read needed


@dataclass(eq=False, slots=True)
class _Link:
    """One client's connection to a replica. As the connection's owner, it keeps its loss from the session."""

    session: Session
    on_accepted: Callable[[_Link], None]
    upstream: Upstream | None = None
    has_ended = False

    @property
    def native(self) -> NativeIdentity:
        return self.session.native

    def retry(self) -> None:
        self.on_accepted(self)

    def return_to_native_path(self) -> None:
        """Do nothing, because no reply on this connection is for the session."""

    def on_loss(self, reason: CloseReason) -> None:
        """Do nothing, because C sends the reads to the primary."""

    def on_commands_requeued(self) -> None:
        self.session.on_commands_requeued()

    def give_up_after_loss(self) -> None:
        self.session.give_up_after_loss()


class ZoneReads:
    """A router's choice of replicas, and its clients' connections to them."""

    def __init__(
        self,
        settings: RouterSettings,
        routes: RoutingTable,
        view: RouterView,
        now_us: Callable[[], int],
        log: Log,
    ) -> None:
        self.failure = ""  # why the router must be restarted with another zone, if it must
        self._zone, self._mode = settings.zone, settings.read_from
        self._is_zone_checked = not settings.zone
        self._routes, self._view, self._now_us, self._log = routes, view, now_us, log
        self._native_path: NativePath | None = None
        self._zones: dict[NodeId, str] = {}  # of all nodes that have ever reported
        self._replicas: dict[ShardId, NodeId] = {}  # the chosen ones, even while they have failed
        self._failures: dict[NodeId, _Failure] = {}
        self._in_c: dict[ShardId, tuple[ShardNodes, list[int]]] = {}
        self._links: dict[Session, dict[ShardId, _Link]] = {}
        view.on_own_data.add(lambda node: self.forget_positions())

    @property
    def _is_on(self) -> bool:
        return self._mode is not ReadFrom.PRIMARY and self._native_path is not None

    @property
    def readers(self) -> Iterable[Session]:
        """The clients that have had a connection to a replica."""
        return self._links

    def attach(self, native_path: NativePath | None) -> None:
        """Use `native_path` from now on, which must have no connection yet."""
        self._native_path = native_path
        if native_path is not None and self._is_on:
            native_path.core.zone.enable(READ_LEASE_US if self._mode is ReadFrom.ZONE_SESSION else 0)
            native_path.on_woken.add(partial(self._open_wanted_links, native_path))

    def forget_positions(self) -> None:
        """Record that a node has sent data that may be of any shard, such as the result of a search."""
        if self._native_path is not None and self._is_on:
            self._native_path.core.zone.forget_positions()

    # -- choosing the replicas -------------------------------------------------------------------------------

    def on_report(self, report: NodeReport | None) -> None:
        """Follow a change of the routing table. `report` is the latest of any node."""
        if report is not None:
            self._zones[report.node] = report.zone
        if report is not None and report.zones and not self._is_zone_checked:
            self._is_zone_checked = True
            try:
                self._zone = find_zone(self._zone, report.zones)
            except ValueError as error:
                # A node that has its real zone lists none. During an upgrade, only some nodes have it.
                if all(other.zones or not other.zone for other in self._routes.reports.values()):
                    self.failure = f"--zone: {error}"
            if self._mode is not ReadFrom.PRIMARY and not self._is_on:
                self._log.warning("zone_reads_unavailable", reason="the router runs without its C extension")
        if self._native_path is not None and self._is_on:
            self._update_shards(self._native_path)

    def on_tick(self) -> None:
        if self._native_path is not None and self._is_on:
            self._native_path.core.zone.on_tick()

    def _update_shards(self, native_path: NativePath) -> None:
        members: dict[ShardId, list[NodeReport]] = {
            shard: [] for shard in [*self._in_c, *self._routes.shards]
        }
        for report in self._routes.reports.values():
            members.get(report.shard, []).append(report)
        for shard, reports in members.items():
            self._update_shard(native_path, shard, reports)
        native_path.upstreams.keep_connections_to(frozenset(self._replicas.values()))

    def _update_shard(self, native_path: NativePath, shard: ShardId, reports: list[NodeReport]) -> None:
        upstreams, core = native_path.upstreams, native_path.core.zone
        index, primary = upstreams.index_of(shard), self._routes.primaries.get(shard)
        if (position := core.take_failure(index)) is not None and shard in self._replicas:
            self._failures[self._replicas[shard]] = _Failure(self._now_us() + RETRY_US, position)
            self._log.warning("replica_too_slow", shard=shard, node=self._replicas[shard])
            del self._in_c[shard]
        is_local = primary is not None and self._zones.get(primary.node) == self._zone
        candidates = (
            [] if is_local else [one for one in reports if one.zone == self._zone and one.serves_reads]
        )
        replica = self._choose(shard, candidates)
        nodes = ShardNodes(
            0 if primary is None else upstreams.number_of(primary.node),
            is_local,
            0 if replica is None or primary is None else upstreams.number_of(replica),
            upstreams.index_of(_link_name(shard)),
        )
        numbers = [upstreams.number_of(report.node) for report in reports]
        if self._in_c.get(shard) != (nodes, numbers):
            self._in_c[shard] = nodes, numbers
            core.set_shard(index, nodes, numbers)

    def _choose(self, shard: ShardId, candidates: list[NodeReport]) -> NodeId | None:
        """Return the replica that gets the shard's reads now, or None. Routers spread over the candidates,
        and each keeps its choice, with the connections to it, until there is a better one."""
        current, token = self._replicas.get(shard), self._view.token
        ranks = {
            one.node: (self._has_failed(one), one.node != current, zlib.crc32(token + one.node.encode()))
            for one in candidates
        }
        best = min(ranks, key=ranks.__getitem__, default=None)
        if best != current:
            self._replicas.pop(shard, None)
            for session in [session for session, links in self._links.items() if shard in links]:
                call_for(session, self._close_link, session, shard)
        if best is None:
            return None
        self._replicas[shard] = best
        return None if ranks[best][0] else best

    def _has_failed(self, report: NodeReport) -> bool:
        failure = self._failures.get(report.node)
        if (
            failure is not None
            and self._now_us() >= failure.until_us
            and report.commit_index >= failure.position
        ):
            del self._failures[report.node]
        return report.node in self._failures

    # -- the clients' connections ----------------------------------------------------------------------------

    def _open_wanted_links(self, native_path: NativePath) -> None:
        wanted = native_path.core.zone.take_wanted()
        shards = {native_path.upstreams.index_of(shard): shard for shard in self._replicas} if wanted else {}
        for client, index in wanted:
            session = native_path.session_of(client)
            if isinstance(session, Session) and not session.closed and index in shards:
                call_for(session, self._open_link, native_path, session, shards[index])

    def _open_link(self, native_path: NativePath, session: Session, shard: ShardId) -> None:
        if shard in self._links.get(session, ()):
            return
        view, node = self._view, self._replicas[shard]
        link = _Link(session, partial(_let_c_use, native_path))

        def forget() -> None:
            if self._links.get(session, {}).get(shard) is link:
                self._close_link(session, shard)

        login = greeting_for_settlement(session, view.ticket_for(session, node), ())
        front = LeaderFront(
            node,
            native_path.upstreams.to_leader(link, UpstreamKind.SHARD, view.connect, _link_name(shard)),
            link,
            lambda: login,
            lambda: None,
            farewell_for(view.token),
            lambda node: login,
            view.identity_of,
            on_refused=lambda refusal: None,
            on_farewell=forget,
        )
        lane = front.open_lane(lambda data: forget(), forget)
        if isinstance(lane, Upstream) and not lane.is_closed:
            link.upstream = lane
            self._links.setdefault(session, {})[shard] = link
        else:
            lane.close()

    def _close_link(self, session: Session, shard: ShardId) -> None:
        link = self._links.get(session, {}).pop(shard, None)
        if link is not None and link.upstream is not None:
            link.upstream.close()

    def close_links(self, session: Session) -> None:
        """Close a client's connections to replicas. Its reads in flight there go to the primaries."""
        for shard in list(self._links.get(session, ())):
            self._close_link(session, shard)
        self._links.pop(session, None)

    def on_record_changed(self, session: Session, old: ClientRecord) -> None:
        """Close a client's connections if they no longer agree with its record. A client with CLIENT TRACKING
        or NO-TOUCH reads only from the primaries, which have those settings."""
        if self._native_path is None or not self._is_on:
            return
        record = session.record
        if (record.user, record.database, record.protocol) != (old.user, old.database, old.protocol):
            self.close_links(session)
        self._native_path.core.zone.set_excluded(session.native_id, bool(record.tracking or record.no_touch))

    # -- metrics ---------------------------------------------------------------------------------------------

    def traffic(self, reads_in_python: Mapping[NodeId, int]) -> dict[str, Traffic]:
        """Return the reads and the bytes that each zone has sent to the router."""
        reads, sizes, native_path = Counter[str](), Counter[str](), self._native_path
        for node, zone in self._zones.items():
            in_c = Traffic()
            if native_path is not None:
                in_c = native_path.core.zone.traffic(native_path.upstreams.number_of(node))
            reads[zone or UNKNOWN_ZONE] += in_c.reads + reads_in_python.get(node, 0)
            sizes[zone or UNKNOWN_ZONE] += in_c.bytes + self._view.own_bytes[node]
        return {zone: Traffic(reads[zone], sizes[zone]) for zone in reads}

    def fallbacks(self) -> dict[str, int]:
        """Return how many reads have gone to a primary in another zone after all, for each reason."""
        return self._native_path.core.zone.fallbacks() if self._native_path and self._is_on else {}


def _link_name(shard: ShardId) -> ShardId:
    """Return the name under which C keeps the upstreams to the shard's replica, beside those to primaries."""
    return ShardId(f"replica of {shard}")


def _let_c_use(native_path: NativePath, link: _Link) -> None:
    if link.upstream is not None and not link.upstream.is_closed:
        native_path.core.zone.on_connected(link.upstream.number, link.session.protocol)
