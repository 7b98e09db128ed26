"""The HTTP endpoint of the API: parses, validates and dispatches requests, and paginates the responses."""

import base64
import json
import logging
import secrets
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC
from typing import Any, Final, Protocol

import cbor2
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from azimuth.cluster.access.process.iam_keys import KeyFile
from azimuth.cluster.control.audit import act, on_behalf
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.api import clusters, engines, events_and_tags, groups, snapshots, users
from azimuth.cluster.service.api.call import OPERATIONS, Answer, Call
from azimuth.cluster.service.api.faults import Fault, bad_value
from azimuth.cluster.service.api.model import checked_request, operation_model, pages, shaped
from azimuth.cluster.service.api.signing import Refused, Signed, check_signed
from azimuth.cluster.service.audit import by_key, note_refused, without_passwords
from azimuth.cluster.service.service import Service

REQUEST_BYTES_MAX: Final = 1 << 20
PAGE_MAX: Final = 100
READS: Final = ("Describe", "List")
PARTS: Final = (
    clusters,
    engines,
    groups,
    events_and_tags,
    snapshots,
    users,
)  # importing each module registers its operations
log = logging.getLogger(__name__)


def routes(service: Service, *, needs_keys: bool = False) -> list[BaseRoute]:
    """Return the HTTP routes of the MemoryDB API. With `needs_keys`, all requests are refused until an access
    key exists. Callers set that option when other machines can connect."""
    keys = KeyFile(service.root)

    async def answer(request: Request) -> Response:
        wire, headers = wire_of(request.url.path), request.headers
        identity = {"x-amzn-requestid": secrets.token_hex(16)}
        try:
            body = await read_body(request)
            known = keys.read()
            if needs_keys and not known:
                raise Fault(
                    "AccessDeniedException",
                    "make access keys first: `azimuth iam key create --dir ROOT`, its --root",
                    403,
                )
            signed = check_signed(request.method, request.url.path, headers, body, known)
            with on_behalf(by_key(signed.key, request.client)):
                response = await run_in_threadpool(
                    perform, service, wire, wire.operation(request.url.path, headers), body, signed
                )
            return Response(wire.write(response), headers={**wire.headers(None), **identity})
        except Refused as fault:
            note_refused(service.root, by_key(fault.key, request.client), str(fault))
            response, status = {"__type": fault.code, "message": str(fault)}, fault.status
        except Fault as fault:
            response, status = {"__type": fault.code, "message": str(fault)}, fault.status
        except AzimuthError as error:  # such as a full disk or a damaged cluster.toml
            response, status = {"__type": "ServiceUnavailableException", "message": str(error)}, 503
        except Exception as error:
            log.exception("the API failed")
            text = f"this is a bug: {type(error).__name__}: {error}"
            response, status = {"__type": "InternalFailure", "message": text}, 500
        return Response(wire.write(response), status, {**wire.headers(response["__type"]), **identity})

    return [
        Route("/", answer, methods=["POST"]),
        Route("/service/AmazonMemoryDB/operation/{name}", answer, methods=["POST"]),
    ]


async def read_body(request: Request) -> bytes:
    """Return the request's body. Raises Fault if it exceeds REQUEST_BYTES_MAX or the client disconnects."""
    body = b""
    try:
        async for piece in request.stream():
            body += piece
            if len(body) > REQUEST_BYTES_MAX:
                raise Fault("RequestEntityTooLargeException", "the request is too large", 413)
    except ClientDisconnect:
        raise Fault("RequestTimeoutException", "the request ended early") from None
    return body


# MemoryDB's clients use two wire protocols:
# AWS JSON 1.1       POST /, `X-Amz-Target: AmazonMemoryDB.<Operation>`; times are seconds since 1970
# Smithy RPC v2      POST /service/AmazonMemoryDB/operation/<Operation>, CBOR; times are tagged


class Wire(Protocol):
    def operation(self, path: str, headers: Mapping[str, str]) -> str:
        """Return the name of the requested operation, or "" if the request names none."""
        ...

    def read(self, body: bytes) -> object:
        """Decode a request body. Raises Fault if it is malformed."""
        ...

    def write(self, value: dict[str, Any]) -> bytes: ...

    def headers(self, fault: str | None) -> dict[str, str]: ...


@dataclass(frozen=True, slots=True)
class Json:
    def operation(self, path: str, headers: Mapping[str, str]) -> str:
        service, _, name = headers.get("x-amz-target", "").partition(".")
        return name if service == "AmazonMemoryDB" else ""

    def read(self, body: bytes) -> object:
        try:
            return json.loads(body or b"{}")
        except ValueError, RecursionError:
            raise Fault("SerializationException", "the request is not JSON") from None

    def write(self, value: dict[str, Any]) -> bytes:
        return json.dumps(value, default=lambda each: each.timestamp(), ensure_ascii=False).encode()

    def headers(self, fault: str | None) -> dict[str, str]:
        extra = {"x-amzn-errortype": fault} if fault else {}
        return {"content-type": "application/x-amz-json-1.1", **extra}


@dataclass(frozen=True, slots=True)
class Cbor:
    def operation(self, path: str, headers: Mapping[str, str]) -> str:
        parts = path.strip("/").split("/")
        return parts[3] if len(parts) == 4 and parts[2] == "operation" else ""

    def read(self, body: bytes) -> object:
        try:
            return cbor2.loads(body) if body else {}
        except cbor2.CBORError, ValueError, RecursionError, OverflowError:
            raise Fault("SerializationException", "the request is not CBOR") from None

    def write(self, value: dict[str, Any]) -> bytes:
        return cbor2.dumps(value, datetime_as_timestamp=True, timezone=UTC)

    def headers(self, fault: str | None) -> dict[str, str]:
        return {"content-type": "application/cbor", "smithy-protocol": "rpc-v2-cbor"}


def wire_of(path: str) -> Wire:
    return Json() if path == "/" else Cbor()


def perform(service: Service, wire: Wire, name: str, body: bytes, signed: Signed) -> Answer:
    """Validate and run the operation `name`, and return its response. Changes are audited. Raises Fault."""
    model = operation_model(name)
    parameters = checked_request(model, wire.read(body))
    call = Call(service, parameters, signed.region)
    is_audited = not name.startswith(READS)
    with act(service.root, name, without_passwords(parameters)) if is_audited else nullcontext():
        response = OPERATIONS[name].answer(call)
    result = pages().get(name)
    if result is not None:
        response = page_of(response, result, parameters)
    shape: Answer = shaped(model.output_shape, response)
    return shape


def page_of(response: Answer, result: str, parameters: Mapping[str, Any]) -> Answer:
    """Return one page of an API response, as selected by `MaxResults` and `NextToken` in `parameters`.

    `response[result]` is the list to paginate. `NextToken` identifies a row by name or date, so it stays
    valid when rows are added or removed.
    """
    size = parameters.get("MaxResults", PAGE_MAX)
    if size < 1:
        raise bad_value("MaxResults: must be positive.")
    marks = [_mark(row) for row in response[result]]
    begin = _place(marks, parameters["NextToken"]) if parameters.get("NextToken") else 0
    end = begin + min(size, PAGE_MAX)
    response = {**response, result: response[result][begin:end]}
    if end < len(marks):
        last = marks[end - 1]
        token = json.dumps([end - bisect_left(marks, last), last])
        response["NextToken"] = base64.urlsafe_b64encode(token.encode()).decode()
    return response


def _mark(row: Answer) -> str:
    """Return the pagination sort key of an item in an API response: its date if it has one, otherwise its
    name."""
    return str(row["Date"].isoformat(timespec="microseconds") if "Date" in row else row.get("Name", ""))


def _place(marks: list[str], token: str) -> int:
    """Return the index of the row at which the next page of an API response starts.

    `marks` holds the sort keys of all rows, in order. The pagination `token` encodes the last key of the
    previous page. Keys may repeat, so it also encodes how many rows with that key were already returned.
    """
    try:
        count, last = json.loads(base64.urlsafe_b64decode(token))
        return min(bisect_left(marks, last) + max(0, int(count)), bisect_right(marks, last))
    except ValueError, TypeError, OverflowError:
        raise bad_value("NextToken: this service did not issue it.") from None
