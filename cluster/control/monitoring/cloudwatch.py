"""`azimuth metrics --cloudwatch`: MemoryDB's metrics, sent to CloudWatch or whatever speaks like it.

Each has the dimension `ClusterName`, and those of a node `NodeId`, too. A namespace may not begin with `AWS/`
unless it is Amazon's own, so alarms that were made for MemoryDB need another one.
"""

from datetime import UTC, datetime
from typing import Any, Final

from azimuth.cluster.control.aws import aws_client, told
from azimuth.cluster.control.monitoring.memorydb_metrics import Datum, measure
from azimuth.cluster.control.monitoring.poller import ClusterSample

NAMESPACE: Final = "MemoryDB"
BATCH: Final = 500  # of at most 1,000 and 1 MB in a request


class CloudWatch:
    def __init__(self, endpoint_url: str | None, namespace: str) -> None:
        """ConfigError as `aws_client`."""
        self._client = aws_client("cloudwatch", endpoint_url)
        self._namespace = namespace

    def send(self, sample: ClusterSample) -> int:
        """What the period between two looks was like. Returns how many figures that were. Raises NotSent."""
        at = datetime.now(UTC)
        measured = measure(sample.topology, sample.before, sample.now)
        data = [_described(datum, sample.topology.name, at) for datum in measured]
        for first in range(0, len(data), BATCH):
            with told(self._client):
                self._client.put_metric_data(
                    Namespace=self._namespace, MetricData=data[first : first + BATCH]
                )
        return len(data)


def _described(datum: Datum, cluster: str, at: datetime) -> dict[str, Any]:
    dimensions = [{"Name": "ClusterName", "Value": cluster}]
    if datum.node is not None:
        dimensions.append({"Name": "NodeId", "Value": datum.node.id})
    return {
        "MetricName": datum.metric.name,
        "Dimensions": dimensions,
        "Timestamp": at,
        "Value": datum.value,
        "Unit": datum.metric.unit,
    }
