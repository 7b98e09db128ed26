"""The server side of the two wire protocols that MemoryDB's clients use.

AWS JSON 1.1       POST /, `X-Amz-Target: AmazonMemoryDB.<Operation>`; times are seconds since 1970
Smithy RPC v2      POST /service/AmazonMemoryDB/operation/<Operation>, CBOR; times are tagged
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC
from typing import Any, Protocol

import cbor2

from azimuth.cluster.service.api.faults import Fault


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
        except (ValueError, RecursionError):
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
        except (cbor2.CBORError, ValueError, RecursionError, OverflowError):
            raise Fault("SerializationException", "the request is not CBOR") from None

    def write(self, value: dict[str, Any]) -> bytes:
        return cbor2.dumps(value, datetime_as_timestamp=True, timezone=UTC)

    def headers(self, fault: str | None) -> dict[str, str]:
        return {"content-type": "application/cbor", "smithy-protocol": "rpc-v2-cbor"}


def wire_of(path: str) -> Wire:
    return Json() if path == "/" else Cbor()
