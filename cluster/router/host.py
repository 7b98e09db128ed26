"""A router's interface to its shell, and its settings."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.forwarder.caches.option import LostTracking
from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX
from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX
from azimuth.cluster.front.session.outage_wait import REPLY_WAIT_US

HOLDS_SHARED_STATE = False

PRIMARY_WAIT_US: Final = REPLY_WAIT_US


class RouterHost(Protocol):
    """The time, timers and connections that the runtime or a test gives a router. No method blocks."""

    def now_us(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def connect(
        self, address: Address, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> Lane:
        """Open a connection to a node's client port. `on_closed` is also called if that fails, but never
        before this method returns."""
        ...


class PipelineOrder(StrEnum):
    """The order that a router keeps among one client's commands for a sharded cluster."""

    TOTAL = "total"  # a command runs after all earlier ones
    SLOT = "slot"  # a command runs after the earlier ones for its slot


class CrossSlotMode(StrEnum):
    """The requests with keys in several slots that a router splits into one part for each slot."""

    REFUSE = "refuse"  # none
    AUTO = "auto"  # like SPLIT, but MSET only in `PipelineOrder.SLOT`
    SPLIT = "split"  # MGET, MSET, DEL, UNLINK, EXISTS and TOUCH
    SPLIT_TRANSACTIONS = "split-transactions"  # also transactions without WATCH


class ReadFrom(StrEnum):
    """The node that answers a router's reads (zone_reads.py)."""

    PRIMARY = "primary"
    ZONE = "zone"  # one in the router's zone, after the primary has confirmed how far the log is committed
    ZONE_SESSION = "zone-session"  # likewise, but a recent confirmation is enough


@dataclass(frozen=True, slots=True)
class RouterSettings:
    seeds: tuple[Address, ...]  # addresses that lead to nodes, from which the router learns the others
    address: Address = ("127.0.0.1", 6379)  # where the router listens
    cluster_id: str = ""  # the only cluster to serve; empty for the first one that answers
    primary_wait_us: int = PRIMARY_WAIT_US  # how long a command waits for its shard to get a primary
    pipeline_order: PipelineOrder = PipelineOrder.TOTAL
    cross_slot: CrossSlotMode = CrossSlotMode.AUTO
    lost_tracking: LostTracking = "invalidate"
    closes_in_doubt: bool = False  # instead of answering INDOUBT, unless the client sends CLIENT CAPA indoubt
    zone: str = ""  # in which the router runs; "" if that is unknown
    read_from: ReadFrom = ReadFrom.PRIMARY
    sessions_max: int = 10_000
    # These two apply until the nodes report their own limits.
    command_bytes_max: int = COMMAND_BYTES_MAX
    client_memory_bytes_max: int = CLIENT_MEMORY_BYTES_MAX
    keeps_memory_limit: bool = False  # the operator has chosen it, so the nodes' limit does not replace it
    adopted_memory_bytes_max: int = 1 << 60  # otherwise the router's own memory caps its budget
    needs_users: bool = False  # reachable from other machines, so a cluster without users is not served
    contains_client_errors: bool = False  # see front/clients/client_errors.py

    @property
    def keeps_mset_whole(self) -> bool:
        """Whether an MSET is never split: it runs if one shard owns all its slots, or else is refused."""
        return self.cross_slot is CrossSlotMode.AUTO and self.pipeline_order is PipelineOrder.TOTAL

    def memory_ceiling_bytes(self, at_nodes: int = 0) -> int:
        """Return the ceiling for the clients' memory, given that of the nodes, or 0 if that is unknown."""
        if self.keeps_memory_limit:
            return self.client_memory_bytes_max
        return at_nodes or self.client_memory_bytes_max or CLIENT_MEMORY_BYTES_MAX

    def memory_budget_bytes(self, at_nodes: int = 0) -> int:
        """Return the part of `memory_ceiling_bytes` that needs no headroom."""
        ceiling = self.memory_ceiling_bytes(at_nodes)
        return ceiling if self.keeps_memory_limit else min(ceiling, self.adopted_memory_bytes_max)


class _NodePort(NamedTuple):
    """A node's client port, with the interface of an engine."""

    host: RouterHost
    address: Address

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        return self.host.connect(self.address, on_data, on_closed)


def open_control_lane(host: RouterHost, address: Address, on_lost: Callable[[], None]) -> ClientLane:
    """Open a connection for the router's own commands to the node at `address`."""
    return ClientLane(
        engine=_NodePort(host, address),
        protocol=2,
        gate=None,
        on_boundary=lambda offset: None,
        on_lost=on_lost,
        call_soon=host.call_soon,
    )


def format_address(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
