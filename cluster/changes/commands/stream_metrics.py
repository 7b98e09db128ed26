"""The HTTP port of `azimuth changes --to-stream`: `/metrics` in Prometheus' text format, and `/ready`.
docs/reference/metrics.md lists the metrics."""

import asyncio
import threading
import time
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from azimuth.cluster.changes.commands.to_stream import StreamFeed
from azimuth.cluster.runtime.net.listener import bind
from azimuth.cluster.runtime.net.monitoring_port import MonitoringPort


def families(feed: StreamFeed) -> Iterator[Metric]:
    """Yield the metrics of `feed`."""
    writer, gauge = feed.writer, GaugeMetricFamily
    lag_s = max(0.0, time.time() - writer.time_ms / 1000) if writer.time_ms else None
    for kind, name, text, value in (
        (gauge, "lag_seconds", "Every change that is older than this is in the stream.", lag_s),
        (
            gauge,
            "standby",
            "Whether another reader appends.",
            bool(writer.position) and not writer.is_reading,
        ),
        (
            gauge,
            "stream_full",
            "Whether a consumer group holds up the feed.",
            bool(feed.trimmer.slowest_group),
        ),
        (CounterMetricFamily, "appended", "Entries that this reader has appended.", writer.appended),
    ):
        family = kind(f"azimuth_changes_{name}", text, labels=["cluster_id", "stream"])
        if value is not None:
            family.add_metric([feed.cluster_id, writer.settings.name], value)
        yield family


def serve_metrics(feed: StreamFeed, host: str, port: int) -> int:
    """Serve until the process ends, and return the port. Raises ConfigError if the address is taken.

    The server has its own thread, so that it answers while the feed waits for a node or for the archive.
    """
    bound = bind(host, port)
    bound.listen()

    def problem() -> str:
        return feed.problem or ("" if feed.writer.position else "the stream has no position yet")

    async def serve() -> None:
        await (await MonitoringPort(lambda: families(feed), problem).start(bound)).serve_forever()

    threading.Thread(target=asyncio.run, args=(serve(),), name="metrics", daemon=True).start()
    return int(bound.getsockname()[1])
