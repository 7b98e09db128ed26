"""The rule by which a supervisor may treat a node as ready, and so may stop another node of its shard, and an
HTTP port on which a node answers it."""

from collections.abc import Awaitable, Callable
from http import HTTPStatus

from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.net.http_port import HttpPort, Response
from azimuth.cluster.runtime.pb import admin_pb2


def why_not_ready(answer: NodeStatus) -> str:
    """Return why the node with the status `answer` does not count for its shard's majority, or "" if it
    serves, may vote and has a leader."""
    if not answer.is_serving:
        return answer.engine_trouble or f"it is {answer.serving}"
    if answer.recovering:
        return "it has lost its disk, and may not vote yet"
    if not answer.leader:
        return "it has no leader"
    if answer.is_primary and not answer.confirmed:
        return "no majority follows it"
    return ""


class ReadinessPort(HttpPort):
    """An HTTP server that answers every request with 200 if the node is ready, and otherwise with 503."""

    def __init__(self, status: Callable[[], Awaitable[admin_pb2.StatusReply]]) -> None:
        super().__init__(self._answer)
        self._status = status

    async def _answer(self, path: bytes) -> Response:
        answer = NodeStatus.from_reply(await self._status())
        return Response(HTTPStatus.SERVICE_UNAVAILABLE if why_not_ready(answer) else HTTPStatus.OK)
