"""Access checks for every request. Any web page open in a browser on this machine can send requests here.

1. `Host` must be one of the service's names. This prevents DNS rebinding.
2. `Origin`, which browsers send with every request that may change something, must be the service's own.
3. A change needs a header that a cross-origin page cannot send: the console's token or an AWS signature.
4. Beyond loopback, every client must log in with HTTP basic authentication. API requests are exempt, because
   their signature is verified instead (api/signing.py).
"""

import hashlib
import hmac
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from starlette.datastructures import Address, Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from azimuth.cluster.service.audit import by_login, login_of, note_refused

TOKEN_HEADER: Final = "x-azimuth-token"
API_PATHS: Final = ("/", "/service/")
LOOPBACK_NAMES: Final = frozenset({"localhost", "127.0.0.1", "::1"})
_READS: Final = ("GET", "HEAD", "OPTIONS")


@dataclass(frozen=True, slots=True)
class Entry:
    """The requirements that an HTTP request to the service must meet: the allowed host names, the console's
    token, and the password if there is one."""

    token: str
    names: Collection[str] = LOOPBACK_NAMES
    password_sha256: str = ""  # empty if the service listens only on loopback


def is_api(method: str, path: str) -> bool:
    return method == "POST" and (path == API_PATHS[0] or path.startswith(API_PATHS[1]))


def refusal(entry: Entry, method: str, path: str, headers: Headers) -> tuple[int, str] | None:
    """Return the HTTP status and reason with which to refuse a request, or None if it is allowed."""
    host = headers.get("host", "")
    if host_name(host) not in entry.names:
        return 403, f"no such host here: {host[:80]!r} (`azimuth serve --name` allows another name)"
    origin = headers.get("origin")
    if origin is not None and origin.partition("://")[2].lower() != host.lower():
        return 403, "a request from another page"
    if is_api(method, path):
        return None  # the API checks the signature and reports errors in its own format
    if entry.password_sha256 and not _knows_password(entry, headers.get("authorization", "")):
        return 401, "log in with the password of `azimuth serve`"
    if method not in _READS and not hmac.compare_digest(
        headers.get(TOKEN_HEADER, "").encode(), entry.token.encode()
    ):
        return 403, f"the token in {TOKEN_HEADER} is missing or wrong: load the page again"
    return None


def host_name(host: str) -> str:
    """Return the name in a `Host` header in lower case, without the port or IPv6 brackets."""
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    return host.partition(":")[0].lower()


def _knows_password(entry: Entry, authorization: str) -> bool:
    password = login_of(authorization)[1]
    return hmac.compare_digest(hashlib.sha256(password).hexdigest(), entry.password_sha256)


class Guard:
    """ASGI middleware that applies the access checks to every request."""

    def __init__(self, app: ASGIApp, entry: Entry, root: Path) -> None:
        """Wrap `app`. Refused logins are logged in the directory `root`."""
        self._app = app
        self._entry = entry
        self._root = root

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        found = refusal(self._entry, scope.get("method", "GET"), scope["path"], headers)
        if found is None:
            await self._app(scope, receive, send)
            return
        status, reason = found
        # A browser's first request has no credentials
        if status == 401 and (header := headers.get("authorization")):
            client = Address(*scope["client"]) if scope.get("client") else None
            note_refused(self._root, by_login(header, client), "wrong password")
        extra = {"www-authenticate": 'Basic realm="azimuth", charset="UTF-8"'} if status == 401 else None
        await PlainTextResponse(f"{reason}\n", status, extra)(scope, receive, send)
