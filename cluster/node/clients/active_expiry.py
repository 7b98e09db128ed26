"""Decides when the engine may delete expired keys by itself: not during CLIENT PAUSE, not while the log has a
backlog, and not before the expired fields of hashes with long names are gone."""

from collections.abc import Callable

from azimuth.cluster.front.commands.client_pause import ClientPause
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.rules.rule_table import needs_long_name_expiry
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.expiry_pacing import ExpiryPacing
from azimuth.cluster.shard.long_name_expiry import LongNameExpiry
from azimuth.cluster.shard.replica_host import Serving

HOLDS_SHARED_STATE = False


class ActiveExpiry:
    def __init__(self, context: NodeContext, lanes: Lanes, is_paused: Callable[[], bool]) -> None:
        self._context = context
        self._lanes = lanes
        self._is_paused = is_paused
        self._client_pause = ClientPause(context.users.engine)
        self._pacing = ExpiryPacing()
        self._long_names: LongNameExpiry | None = None  # only for an engine that needs it

    def pace(self) -> None:
        """Stop or resume the engine's active expiry, depending on the backlog of the log. Call this on every
        tick."""
        replica = self._context.replica
        backlog_bytes = replica.batcher.executed - replica.commit_offset if self._context.is_primary else 0
        has_changed = self._pacing.update(self._context.host.now_us(), replica.commit_offset, backlog_bytes)
        if (long_names := self._long_names) is not None and self._context.is_primary:
            if self._lanes.native_path is not None and self._lanes.native_path.core.take_long_name():
                long_names.on_long_name()
            if self._pacing.is_waiting:
                long_names.on_backlog()
            elif not self._is_paused() and replica.draining_to is None:
                long_names.step()
            has_changed |= long_names.update()
        if has_changed:
            self.update()

    def on_effects(self, data: bytes) -> None:
        """Observe the next bytes of the primary's effect stream."""
        if self._lanes.native_path is not None:
            self._lanes.native_path.on_effects(data)
        elif self._long_names is not None:
            self._long_names.on_effects(data)

    def prepare(self, serving: Serving, table: CommandTable | None) -> None:
        """End the search for expired fields of hashes with long names. If the engine has become a replica
        that needs one, turn its active expiry off, so that the search comes first after a promotion."""
        if self._long_names is not None:
            self._long_names.close()
        self._long_names, engine = None, self._context.replica.engine
        if serving is Serving.REPLICA and engine and table and needs_long_name_expiry(table):
            self._long_names = LongNameExpiry(engine, self._context.wall_ms, self._context.log)
            self.update()

    def update(self) -> None:
        """Turn the engine's active expiry off or on, as is needed now. Call this when a pause begins or ends,
        and once a second as a retry."""
        if self._context.replica.serving in (Serving.PRIMARY, Serving.REPLICA):
            self._client_pause.tell(
                paused=self._is_paused() or self._pacing.is_waiting or self.awaits_long_names
            )

    @property
    def awaits_long_names(self) -> bool:
        return self._long_names is not None and self._long_names.stops_active_expiry
