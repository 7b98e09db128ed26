"""Answers administrative calls while a node waits for an outside service at its start, so that `azimuth
status` on any host can show the reason."""

from typing import Any, Final

import grpc

DETAILS_PREFIX: Final = "start delayed: "


class DelayedStartHandler(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # generic only in the stubs
    """A handler that fails every gRPC call with the reason why the node has not started."""

    def __init__(self, reason: str) -> None:
        self.reason = reason

    def register(self, server: grpc.aio.Server) -> None:
        server.add_generic_rpc_handlers([self])

    def service(self, handler_call_details: Any) -> Any:
        return grpc.unary_unary_rpc_method_handler(self._fail)

    async def _fail(self, request: bytes, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNAVAILABLE, DETAILS_PREFIX + self.reason)


def delay_reason(error: Exception) -> str:
    """Return why the node that failed a call with `error` has not started, or "" for any other error."""
    details = (error.details() if isinstance(error, grpc.Call) else "") or ""
    return details.removeprefix(DETAILS_PREFIX) if details.startswith(DETAILS_PREFIX) else ""


def describe_delay(reason: str) -> str:
    """Return the problem that `azimuth status` shows for a node whose start is delayed for `reason`."""
    return f"it cannot start yet, and retries ({reason})"
