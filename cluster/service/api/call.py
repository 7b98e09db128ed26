"""The request object that API operations receive, and the table of all operations."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from azimuth.cluster.service.api.faults import Fault
from azimuth.cluster.service.registry import Cluster, NoSuchCluster
from azimuth.cluster.service.service import Busy, Service

ACCOUNT: Final = "000000000000"
_ARN: Final = re.compile(r"arn:[a-z-]+:memorydb:[a-z0-9-]*:\d{12}:([a-z]+)/(.+)")
Effect = Literal["real", "recorded", "refused"]
Answer = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Call:
    service: Service
    parameters: Mapping[str, Any]
    region: str = "us-east-1"

    def __getitem__(self, name: str) -> Any:
        return self.parameters[name]

    def get(self, name: str, default: Any = None) -> Any:
        return self.parameters.get(name, default)

    def arn(self, kind: str, name: str) -> str:
        return f"arn:aws:memorydb:{self.region}:{ACCOUNT}:{kind}/{name}"


class Operation(NamedTuple):
    effect: Effect  # whether it acts on clusters, is only stored, or does not apply here
    answer: Callable[[Call], Answer]


OPERATIONS: Final[dict[str, Operation]] = {}


def operation(name: str, effect: Effect) -> Callable[[Callable[[Call], Answer]], Callable[[Call], Answer]]:
    def keep(answer: Callable[[Call], Answer]) -> Callable[[Call], Answer]:
        assert name not in OPERATIONS, name
        OPERATIONS[name] = Operation(effect, answer)
        return answer

    return keep


def found_cluster(call: Call, name: str) -> Cluster:
    try:
        return call.service.cluster(name)
    except NoSuchCluster:
        raise Fault("ClusterNotFoundFault", f"Cluster {name[:80]} not found.") from None


def available_cluster(call: Call) -> Cluster:
    """Return the cluster that the API request names. Raises Fault unless its status is "available" or
    "update-failed", in which it may be changed."""
    cluster = found_cluster(call, call["ClusterName"])
    if cluster.status not in ("available", "update-failed"):
        raise Fault("InvalidClusterStateFault", f"Cluster {cluster.name} is {cluster.status}, not available.")
    return cluster


def begin_alone(call: Call, cluster: Cluster, work: str, arguments: Mapping[str, Any]) -> None:
    """Start the job `work` on `cluster`. Raises Fault if a concurrent request has already started a job."""
    try:
        call.service.begin(cluster.name, work, arguments, alone=True)
    except Busy as error:
        raise Fault("InvalidClusterStateFault", str(error)) from None


def resource_of(arn: str) -> tuple[str, str]:
    """Return the resource kind and name in `arn`, ignoring its region. Raises Fault if the ARN is invalid."""
    found = _ARN.fullmatch(arn)
    if found is None:
        raise Fault("InvalidARNFault", f"{arn[:200]!r} is not an ARN of this service")
    return found[1], found[2]
