"""The HTTP port of a router or of a change feed: `/metrics` in Prometheus' text format, and `/ready`."""

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from azimuth.cluster.runtime.net.http_port import HttpPort, Response

_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class MonitoringPort(HttpPort, Collector):
    """An HTTP server that reads the metrics, or the reason for not being ready, for each request."""

    def __init__(self, families: Callable[[], Iterable[Metric]], problem: Callable[[], str]) -> None:
        super().__init__(self._answer)
        self._families, self._problem = families, problem
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def collect(self) -> Iterable[Metric]:
        return self._families()

    async def _answer(self, path: bytes) -> Response:
        if path == b"/metrics":
            return Response(HTTPStatus.OK, generate_latest(self._registry), _METRICS_TYPE)
        if path != b"/ready":
            return Response(HTTPStatus.NOT_FOUND, b"this port answers /metrics and /ready\n")
        if problem := self._problem():
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, f"{problem}\n".encode())
        return Response(HTTPStatus.OK, b"ready\n")
