"""A router's HTTP port: `/metrics` in Prometheus' text format, and `/ready`. docs/reference/router.md lists
the metrics."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from azimuth.cluster.router.status import RouterStatus
from azimuth.cluster.runtime.net.monitoring_port import MonitoringPort

_PREFIX: Final = "azimuth_router_"


def families(status: RouterStatus) -> Iterator[Metric]:
    """Yield the metrics of a router with the state `status`."""
    for name, text, value in (
        ("ready", "Whether /ready answers 200.", not status.problem),
        ("nodes", "Nodes with an engine that the router knows of.", status.nodes_known),
        ("nodes_answering", "Nodes that answer the router's polls.", status.nodes_answering),
        ("client_connections", "Clients that are connected.", status.client_connections),
        ("client_memory_bytes", "Held by the router for its clients.", status.client_memory_bytes),
    ):
        yield GaugeMetricFamily(_PREFIX + name, text, value)
    for name, text, value in (
        ("connections_accepted", "Connections of clients.", status.connections_accepted),
        ("clients_evicted", "Clients disconnected to free memory or a connection.", status.clients_evicted),
        ("commands", "Commands of clients.", status.commands),
    ):
        yield CounterMetricFamily(_PREFIX + name, text, value)
    settlements = {"complete": status.settlements_complete, "incomplete": status.settlements_incomplete}
    gauge, counter = GaugeMetricFamily, CounterMetricFamily
    yield _labelled(gauge, "shard_has_primary", "Whether the router knows it.", "shard", status.has_primary)
    yield _labelled(counter, "primaries_found", "Primaries, by shard.", "shard", status.primaries_found)
    yield _labelled(counter, "errors", "The router's own error replies.", "error", status.errors)
    yield _labelled(counter, "settlements", "Lost connections that had commands.", "result", settlements)
    reads = {zone: traffic.reads for zone, traffic in status.traffic.items()}
    sizes = {zone: traffic.bytes for zone, traffic in status.traffic.items()}
    yield _labelled(counter, "reads", "Reads that the nodes have answered.", "zone", reads)
    yield _labelled(counter, "received_bytes", "Received from the nodes for clients.", "zone", sizes)
    text = "Reads that a primary in another zone got instead of a replica."
    yield _labelled(counter, "read_fallbacks", text, "reason", status.read_fallbacks)


def _labelled[Key: str](
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    text: str,
    label: str,
    values: Mapping[Key, int],
) -> Metric:
    """Return a metric that has one sample for each of `values`, with its key as the label."""
    family = kind(_PREFIX + name, text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


def monitoring_port(status: Callable[[], RouterStatus]) -> MonitoringPort:
    """Return the HTTP server of a router, which reads the router's state for each request."""
    return MonitoringPort(lambda: families(status()), lambda: status().problem)
