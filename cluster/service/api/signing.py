"""Verifies the AWS Signature Version 4 in a request's `Authorization` header.

Every request must carry the header, because a cross-origin page in a browser cannot send it. While the
service has no access keys, the signature is not verified, so any credentials work. `azimuth iam key create
--dir ROOT` creates keys.
"""

import hashlib
import hmac
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple
from urllib.parse import quote

from azimuth.cluster.access.process.iam import ALGORITHM, IamKey, signature
from azimuth.cluster.service.api.faults import Fault

CLOCK_SKEW_MAX_S: Final = 300
_HEADER: Final = re.compile(
    rf"{ALGORITHM}\s+Credential=(?P<key>[^/,\s]+)/(?P<scope>\d{{8}}/(?P<region>[a-z0-9-]+)/[a-z0-9-]+/aws4_request),"
    r"\s*SignedHeaders=(?P<headers>[a-z0-9;-]+),\s*Signature=(?P<signature>[0-9a-f]{64})"
)


class Signed(NamedTuple):
    region: str
    key: str


class Refused(Fault):
    """A request whose access key or signature was rejected."""

    def __init__(self, code: str, message: str, key: str) -> None:
        super().__init__(code, message, 403)
        self.key = key


def check_signed(
    method: str, path: str, headers: Mapping[str, str], body: bytes, keys: Mapping[str, IamKey]
) -> Signed:
    """Verify a request's AWS Signature Version 4 against the access keys `keys`, and return the request's
    region and access key id. If `keys` is empty, any well-formed signature is accepted. Raises Fault."""
    header = headers.get("authorization")
    if not header:
        raise Fault("MissingAuthenticationTokenException", "the request is not signed", 403)
    found = _HEADER.fullmatch(header)
    if found is None:
        raise Fault("IncompleteSignatureException", "the Authorization header is no Signature Version 4", 403)
    if keys:
        _check(found, method, path, headers, body, keys)
    return Signed(found["region"], found["key"])


def _check(
    found: re.Match[str],
    method: str,
    path: str,
    headers: Mapping[str, str],
    body: bytes,
    keys: Mapping[str, IamKey],
) -> None:
    key = keys.get(found["key"])
    if key is None:
        raise Refused(
            "UnrecognizedClientException",
            "no such access key; `azimuth iam key list` shows all",
            found["key"],
        )
    at = headers.get("x-amz-date", "")
    names = found["headers"].split(";")
    lines = "".join(f"{name}:{' '.join(headers.get(name, '').split())}\n" for name in names)
    digest = hashlib.sha256(body).hexdigest()
    canonical = f"{method}\n{quote(path)}\n\n{lines}\n{found['headers']}\n{digest}"
    expected = signature(key.secret, found["scope"], at, canonical)
    if not hmac.compare_digest(expected, found["signature"]) or "host" not in names:
        raise Refused(
            "InvalidSignatureException", "the signature is not that of this access key", found["key"]
        )
    if abs(time.time() - _seconds(at)) > CLOCK_SKEW_MAX_S or not at.startswith(found["scope"][:8]):
        raise Refused(
            "InvalidSignatureException", f"signed at {at}: the clocks are too far apart", found["key"]
        )


def _seconds(at: str) -> float:
    try:
        return datetime.strptime(at, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0
