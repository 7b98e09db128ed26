"""Node statuses for tests that start no node."""

from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.pb.admin_pb2 import StatusReply


def node_status(**fields) -> NodeStatus:
    """Return the status of a node whose StatusReply has `fields`."""
    return NodeStatus.from_reply(StatusReply(**fields))
