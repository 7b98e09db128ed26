"""Access checks. A browser on this machine shows pages of strangers, and any of them can send
requests here.

1. `Host` must be a name of ours. A stranger's name that suddenly leads to 127.0.0.1 is not.
2. `Origin`, which browsers send with every request that may change something, must be our own.
3. A change needs what no stranger's page can send: the console's token in a header, or an AWS signature.
4. Beyond loopback every client must log in, by HTTP's basic authentication; an AWS signature counts as a
   login, since it is checked there (api/signing.py).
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
    """The credentials that a request needs."""

    token: str
    names: Collection[str] = LOOPBACK_NAMES
    password_sha256: str = ""  # "": only this machine reaches us


def is_api(method: str, path: str) -> bool:
    return method == "POST" and (path == API_PATHS[0] or path.startswith(API_PATHS[1]))


def refusal(entry: Entry, method: str, path: str, headers: Headers) -> tuple[int, str] | None:
    """Status and reason; None: come in."""
    host = headers.get("host", "")
    if host_name(host) not in entry.names:
        return 403, f"no such host here: {host[:80]!r} (`azimuth serve --name` allows another name)"
    origin = headers.get("origin")
    if origin is not None and origin.partition("://")[2].lower() != host.lower():
        return 403, "a request from another page"
    if is_api(method, path):
        return None  # its own protocol says what is wrong with a signature
    if entry.password_sha256 and not _knows_password(entry, headers.get("authorization", "")):
        return 401, "log in with the password of `azimuth serve`"
    if method not in _READS and not hmac.compare_digest(
        headers.get(TOKEN_HEADER, "").encode(), entry.token.encode()
    ):
        return 403, f"the token in {TOKEN_HEADER} is missing or wrong: load the page again"
    return None


def host_name(host: str) -> str:
    """Without its port; of an IPv6 address without brackets."""
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    return host.partition(":")[0].lower()


def _knows_password(entry: Entry, authorization: str) -> bool:
    password = login_of(authorization)[1]
    return hmac.compare_digest(hashlib.sha256(password).hexdigest(), entry.password_sha256)


class Guard:
    """Middleware around everything that is served."""

    def __init__(self, app: ASGIApp, entry: Entry, root: Path) -> None:
        """`root`: where refused logins are written down."""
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
        if status == 401 and (told := headers.get("authorization")):  # browsers first come without
            client = Address(*scope["client"]) if scope.get("client") else None
            note_refused(self._root, by_login(told, client), "wrong password")
        extra = {"www-authenticate": 'Basic realm="azimuth", charset="UTF-8"'} if status == 401 else None
        await PlainTextResponse(f"{reason}\n", status, extra)(scope, receive, send)
