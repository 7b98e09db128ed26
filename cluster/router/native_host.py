"""The callbacks of a router's native path (`NativePathHost`), which forwards data commands in C as it does at
a follower. In front of a sharded cluster, it also chooses each command's shard."""

from collections.abc import Callable

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.native.core import ClientState
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.host import RouterHost
from azimuth.cluster.router.returned_commands import restore_state, resume

HOLDS_SHARED_STATE = True


class RouterNativeHost:
    """A router's `NativePathHost`."""

    cluster_enabled = False
    engine_host = None

    def __init__(
        self, host: RouterHost, memory_budget: MemoryBudget, table: Callable[[], CommandTable]
    ) -> None:
        self.now_us, self.call_soon = host.now_us, host.call_soon
        self.memory_budget = memory_budget
        self._table = table

    def restore_client(self, session: object, state: ClientState, connection: OpensLanes | None) -> None:
        assert isinstance(session, Session) and connection is None
        if state.returned:
            call_for(session, resume, session, state, self._table())
        else:
            restore_state(session, state)
