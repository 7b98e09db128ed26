"""The adapter through which the native path calls back into the node (`NativePathHost`)."""

from collections.abc import Callable, Sequence
from functools import partial

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.native.core import ClientState, SlowCommand
from azimuth.cluster.front.session.native_state import restore_session
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.cross_shard import CrossShardEffects
from azimuth.cluster.types import Offset

HOLDS_SHARED_STATE = False


class NativeHost:
    """A node's `NativePathHost` and `NativeEngineHost`."""

    def __init__(
        self, context: NodeContext, lanes: Lanes, cross_shard: CrossShardEffects, memory_budget: MemoryBudget
    ) -> None:
        self.cluster_enabled = context.cluster_enabled
        self.engine_host = self
        self.now_us = context.host.now_us
        self._context = context
        self._lanes = lanes
        self._cross_shard = cross_shard
        self.memory_budget = memory_budget

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._context.host.call_soon(callback)

    def on_boundary(self, offset: Offset, *, is_awaited: bool) -> None:
        self._context.replica.on_boundary(offset, is_awaited=is_awaited)

    def on_ledger_events(self) -> None:
        self._lanes.numbered.on_progress()

    def on_native_path_lost(self) -> None:
        self._lanes.on_shared_lost(2)

    def on_slow(self, commands: list[SlowCommand]) -> None:
        self._lanes.slow_clients.add(commands)

    def expect(self, size: int) -> None:
        self._lanes.turns.expect(size)

    def on_stray_keys(self, keys: Sequence[bytes]) -> None:
        self._cross_shard.on_stray_keys(keys)

    def check_engine_links(self, is_shared: bool = False) -> None:
        self._lanes.check_engine_links(is_shared)

    def restore_client(self, session: object, state: ClientState, connection: OpensLanes | None) -> None:
        assert isinstance(session, Session)
        restore_session(
            session, state, None if connection is None else partial(self._lanes.adopt, connection, state)
        )

    def on_settings_lost(self, session: object) -> None:
        assert isinstance(session, Session)
        call_for(session, session.lanes.on_lost_in_native_path)
