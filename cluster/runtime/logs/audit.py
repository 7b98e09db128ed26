"""Log an audit event for each administrative request: user, address, action, and whether it was refused.

`Audited` wraps the whole Admin service, so no method can be forgotten: every call that is not known to be
read-only is logged. The reply is sent once the line is on disk.

`by` and `act` are claimed by the caller. The command line sends its user's name, and an id that also appears
in its own audit log (cluster/control/audit.py). `certificate` and `address` are observed by the node.

No secrets are logged. Passwords arrive only as hashes, and those are omitted. Words of an access string that
hold a password are masked.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from azimuth.cluster.runtime.logs.events import History
from azimuth.cluster.runtime.logs.url_logins import without_logins
from azimuth.cluster.runtime.settings.schema import without_secret
from azimuth.cluster.types import Log

if TYPE_CHECKING:
    import grpc

    Context = grpc.aio.ServicerContext[Any, Any]

READS: Final = frozenset(
    {
        "Status",
        "EngineInfo",
        "Digest",
        "Cut",  # clients wait for it, and the Snapshot that follows is logged
        "Slots",
        "SlotSizes",
        "WrittenKeys",
        "ReadLog",
        "Layout",
        "Events",
        "Logs",
        "Top",
        "Check",
        "ReadAtOffset",
        "ScriptsAndIndexes",
    }
)
CAN_ASK: Final = frozenset({"Access", "Keys", "Settings", "Source"})  # read-only if the request is empty
BY, ACT = "azimuth-by-bin", "azimuth-act"  # gRPC metadata keys
RECIPIENT: Final = "azimuth-recipient-bin"  # the key of CLUSTER_ID/NODE, which the caller expects to reach
SYNC_S: Final = 1.0  # a hung disk must not block administration
TEXT_MAX: Final = 200  # maximum characters of any text from a caller
_SECRET: Final = re.compile(r"(^|\s)([<>#!])\S+")  # in an access string: a password, or its hash


def without_secrets(text: str) -> str:
    """Return `text` with passwords and URL credentials masked, shortened to TEXT_MAX characters."""
    text = _SECRET.sub(r"\1\2…", without_logins(text))
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}…"


def described(request: Any) -> dict[str, object]:
    """Return the fields of an admin `request` for the audit log, without secrets and binary data."""
    found: dict[str, object] = {}
    for field, value in request.ListFields():
        if field.name == "fields":  # the JSON of a change to users
            given = json.loads(value)
            found |= {name: given[name] for name in sorted(given) if name not in ("passwords", "record")}
        elif field.name == "changes":  # the JSON of a change to settings
            found |= _described_settings(value)
        elif isinstance(value, (str, int)):
            found[field.name] = value
        elif not isinstance(value, bytes):
            found[field.name] = list(value)
    return {name: _masked(value) for name, value in found.items()}


def _described_settings(changes: bytes) -> dict[str, object]:
    """Return the new value of each setting in the JSON `changes`, without the secret of an IAM key."""
    try:
        rows = list(json.loads(changes).items())[:50]
        return {name[:TEXT_MAX]: without_secret(name, value) for name, (_, value) in rows}
    except ValueError, TypeError, AttributeError:
        return {"changes": "malformed"}


def _masked(value: object) -> object:
    if isinstance(value, str):
        return without_secrets(value)
    return [_masked(each) for each in value[:50]] if isinstance(value, list) else value


class Audited:
    """A wrapper around the Admin service that logs an audit event for each call that may change something."""

    def __init__(
        self, service: Any, log: Log, history: History, caller: Callable[[Any], dict[str, str]]
    ) -> None:
        """Wrap the admin `service` so that mutating calls are written to the audit log. `caller(context)`
        returns the address and certificate names of a call's client."""
        self._service = service
        self._log = log
        self._history = history
        self._caller = caller
        self._last: object = None

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._service, name)
        if name in READS:
            return method
        return self._streamed(name, method) if name == "Snapshot" else self._answered(name, method)

    def _answered(self, name: str, method: Any) -> Any:
        async def call(request: Any, context: Context) -> Any:
            try:
                reply = await method(request, context)
            except Exception as error:
                await self._note(name, request, context, context.details() or type(error).__name__)
                raise
            if name not in CAN_ASK or described(request):
                was_refused = not getattr(reply, "accepted", True)
                await self._note(name, request, context, (reply.reason or "not now") if was_refused else "")
            return reply

        return call

    def _streamed(self, name: str, method: Any) -> Any:
        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            await self._note(name, request, context, "")
            async for reply in method(request, context):
                yield reply

        return call

    async def _note(self, name: str, request: Any, context: Context, refused: str) -> None:
        metadata = {key: value for key, value in context.invocation_metadata() or () if key in (BY, ACT)}
        by = metadata.get(BY, b"")
        line = {
            "what": name,
            "with": described(request),
            "by": without_secrets(by.decode(errors="replace") if isinstance(by, bytes) else by),
            "act": str(metadata.get(ACT, ""))[:TEXT_MAX],
            **self._caller(context),
            "refused": without_secrets(refused),
        }
        line = {key: value for key, value in line.items() if value}
        if line != self._last:  # callers repeat some requests until they succeed
            self._last = line
            self._log.info("administered", **line)
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(self._history.sync), SYNC_S)
