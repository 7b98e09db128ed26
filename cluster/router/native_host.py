"""The callbacks of a router's native path (`NativePathHost`), which forwards data commands in C as it does at
a follower. It is used only in front of a plain cluster, because C knows only one primary."""

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.engine.native_core import ClientState
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.memory_budget import MemoryBudget
from azimuth.cluster.node.clients.native_host import restore_session
from azimuth.cluster.router.host import RouterHost


class RouterNativeHost:
    """A router's `NativePathHost`."""

    cluster_enabled = False
    engine_host = None

    def __init__(self, host: RouterHost, memory_budget: MemoryBudget) -> None:
        self.now_us, self.call_soon = host.now_us, host.call_soon
        self._memory_budget = memory_budget

    def on_native_growth(self, session: object, held_bytes: int) -> None:
        if isinstance(session, Session):  # a refused connection has none
            self._memory_budget.on_native_growth(session, held_bytes)

    def restore_client(self, session: object, state: ClientState, connection: OpensLanes | None) -> None:
        assert isinstance(session, Session) and connection is None
        restore_session(session, state, None)
