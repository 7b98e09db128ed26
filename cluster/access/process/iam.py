"""Verify IAM tokens, which clients of Amazon MemoryDB and ElastiCache send in place of a password. No I/O.

A token is a request, `CLUSTER/?Action=connect&User=…`, that is presigned with Signature Version 4 and never
executed. The access key itself is never transmitted, and an intercepted token expires within 15 minutes.
"""

import hashlib
import hmac
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote

HOLDS_SHARED_STATE = False

TOKEN_AGE_MAX_S: Final = 900
CLOCK_SKEW_MAX_S: Final = 300  # how far a client's clock may be ahead of the node's
SERVICES: Final = ("memorydb", "elasticache")
ALGORITHM: Final = "AWS4-HMAC-SHA256"
_NO_BODY: Final = hashlib.sha256(b"").hexdigest()
_SIGNATURE: Final = "X-Amz-Signature"


class IamKey(NamedTuple):
    """An AWS-style access key with which clients sign IAM authentication tokens."""

    secret: str
    region: str
    users: tuple[str, ...] = ()  # the users that may log in with this key; empty: all token users


def verifies(token: str, user: str, cluster: str, keys: Mapping[str, IamKey], now_s: float) -> bool:
    """Return whether the AWS IAM token `token` is signed with one of `keys`, and is valid for `user` on
    `cluster` at Unix time `now_s`."""
    try:
        return _verifies(token, user, cluster, keys, now_s)
    except KeyError, ValueError:
        return False


def _verifies(token: str, user: str, cluster: str, keys: Mapping[str, IamKey], now_s: float) -> bool:
    host, _, query = token.removeprefix("https://").partition("/?")
    pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=True)
    fields = dict(pairs)
    key_id, date, region, service, terminator = fields["X-Amz-Credential"].split("/")
    key, at = keys[key_id], fields["X-Amz-Date"]
    signed_s = datetime.strptime(at, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
    lasts_s = min(int(fields["X-Amz-Expires"]), TOKEN_AGE_MAX_S)
    is_meant = (
        len(fields) == len(pairs)
        and (fields["Action"], fields["User"], host.lower()) == ("connect", user, cluster.lower())
        and fields["X-Amz-Algorithm"] == ALGORITHM
        and fields["X-Amz-SignedHeaders"] == "host"
        and (terminator, region, date) == ("aws4_request", key.region, at[:8])
        and service in SERVICES
        and (not key.users or user in key.users)
        and -CLOCK_SKEW_MAX_S <= now_s - signed_s <= lasts_s
    )
    scope = f"{date}/{region}/{service}/{terminator}"
    expected = signature(key.secret, scope, at, _canonical(host, pairs))
    # Compare bytes, because compare_digest accepts only ASCII strings.
    return hmac.compare_digest(expected.encode(), fields[_SIGNATURE].encode()) and is_meant


def _canonical(host: str, pairs: list[tuple[str, str]]) -> str:
    query = sorted((quote(name, safe="-_.~"), quote(value, safe="-_.~")) for name, value in pairs)
    text = "&".join(f"{name}={value}" for name, value in query if name != _SIGNATURE)
    return f"GET\n/\n{text}\nhost:{host}\n\nhost\n{_NO_BODY}"


def signature(secret: str, scope: str, at: str, canonical: str) -> str:
    """Return the Signature Version 4 signature of a canonical request, in hex."""
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    text = "\n".join((ALGORITHM, at, scope, hashlib.sha256(canonical.encode()).hexdigest()))
    return hmac.digest(key, text.encode(), "sha256").hex()
