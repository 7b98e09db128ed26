"""A node's replies to the polls of routers (front/commands/routes.py)."""

from azimuth.cluster.front.commands.routes import NO_LAYOUT, Layout, NodeReport, layout_of
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.session.host import Authority
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.router_leases import RouterLeases


class RouteReports:
    """The source of a node's reports, which computes the layout again only after a change."""

    def __init__(self, context: NodeContext, authority: Authority, leases: RouterLeases) -> None:
        self._context = context
        self._authority = authority
        self._leases = leases

    @property
    def _layout(self) -> Layout:
        shard_map = self._context.shard_map
        return shard_map.cached("layout", lambda: layout_of(shard_map))

    def serves_layout(self, layout_id: bytes) -> bool:
        """Return whether this node has the layout with `layout_id`, and awaits none of its slots."""
        return layout_id == self._layout.id.encode() and not self._context.awaits_slots()

    def report(
        self,
        table: CommandTable,
        known_layout_id: bytes,
        *,
        idle_timeout_s: int,
        revocations_version: int,
        opening_epoch: int,
        serves_reads: bool,
        serves_in_c: bool,
        cursor_mark: int,
    ) -> NodeReport:
        context, layout = self._context, self._layout
        real_zone = context.settings.real_zone
        has_modules = any("." in spec.name for spec in table.added_specs)
        return NodeReport(
            cluster_id=context.topology.cluster_id,
            is_plain=not context.cluster_enabled,
            needs_login=not context.users.first_user(),
            engine_version=context.replica.engine_version,
            command_count=len(table),
            node=context.node_id,
            shard=context.shard.id,
            term=context.raft.term,
            is_primary=context.served_term() is not None,
            commit_index=context.raft.commit_index,
            layout=None if known_layout_id in (layout.id.encode(), NO_LAYOUT) else layout,
            opening_epoch=opening_epoch,
            users_version=context.users.access.version if context.users.is_known else None,
            login_lease_us=self._grant_login_lease(),
            accepts_tickets=not context.users.is_open,
            command_bytes_max=context.settings.command_bytes_max,
            client_memory_bytes_max=context.settings.client_memory_bytes_max,
            idle_timeout_s=idle_timeout_s,
            revocations_version=revocations_version,
            zone=real_zone or context.spec.az,
            # A node does not know the others' real zones, so routers then accept any zone.
            zones=() if real_zone else sorted({node.az for node in context.topology.nodes}),
            awaits_slots=context.awaits_slots(),
            cursor_mark=cursor_mark,
            crash_term=context.shard_map.health.crash_term if has_modules else 0,
            serves_reads=serves_reads,
            reads_several_slots=serves_in_c,
        )

    def _grant_login_lease(self) -> int:
        """Grant a login lease if this node has the current users, and return its duration, or else 0."""
        is_current = not self._context.users.is_open and self._authority.is_confirmed(all_shards=True)
        return self._leases.grant_login_lease() if is_current else 0
