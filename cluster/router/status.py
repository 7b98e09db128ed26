"""The state of a router, as its readiness check and its metrics show it."""

from collections.abc import Mapping
from typing import NamedTuple

from azimuth.cluster.front.native.zone import Traffic
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False


class RouterStatus(NamedTuple):
    """A snapshot of a router's state. The counters run from the router's start."""

    problem: str  # why the router is not ready, or ""
    has_primary: Mapping[ShardId, bool]
    primaries_found: Mapping[ShardId, int]
    nodes_known: int
    nodes_answering: int
    client_connections: int
    client_memory_bytes: int
    connections_accepted: int
    clients_evicted: int
    commands: int
    errors: Mapping[str, int]  # the router's own error replies, by their first word
    settlements_complete: int
    settlements_incomplete: int  # a command stayed in doubt, or its client had gone
    traffic: Mapping[str, Traffic]  # by zone
    read_fallbacks: Mapping[str, int]  # by reason
