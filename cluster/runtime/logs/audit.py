"""A line for each administrative act that a node is asked for: user, address, act, and if it was refused.

`Audited` stands between the network and the Admin service, so no call of the service can be forgotten: all
that is not known to change nothing is written down. The answer leaves when the line is on disk.

`by` and `act` are what the caller says of itself: the command line sends the name of its user, and a number
that its own line has, too (cluster/control/audit.py). `certificate` and `address` are what the node has seen.

No secret gets here: of passwords only hashes are sent, and those are left out. In an access string the words
that hold a password are left out as well, if there are any.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from azimuth.cluster.runtime.logs.events import History
from azimuth.cluster.types import Log

if TYPE_CHECKING:
    import grpc

    Context = grpc.aio.ServicerContext[Any, Any]

READS: Final = frozenset(
    {"Status", "EngineInfo", "Digest", "Slots", "Events", "Logs", "Check", "ReadAtOffset"}
)
CAN_ASK: Final = frozenset({"Access", "Keys"})  # without anything given they change nothing
BY, ACT = "azimuth-by-bin", "azimuth-act"  # names of a call's metadata
SYNC_S: Final = 1.0  # a disk that hangs must not keep operators from administering its node
TEXT_MAX: Final = 200  # characters of any text from a caller
_SECRET: Final = re.compile(r"(^|\s)([<>#!])\S+")  # in an access string: a password, or its hash
_LOGIN: Final = re.compile(r"(?<=://)[^/@\s]+@")  # in a URL


def without_secrets(text: str) -> str:
    """Shortened, too."""
    text = _LOGIN.sub("…@", _SECRET.sub(r"\1\2…", text))
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}…"


def described(request: Any) -> dict[str, object]:
    """What of a request is for people."""
    found: dict[str, object] = {}
    for field, value in request.ListFields():
        if field.name == "fields":  # of a change to users
            given = json.loads(value)
            found |= {name: given[name] for name in sorted(given) if name != "passwords"}
        elif isinstance(value, (str, int)):
            found[field.name] = value
        elif not isinstance(value, bytes):
            found[field.name] = list(value)
    return {name: _plain(value) for name, value in found.items()}


def _plain(value: object) -> object:
    if isinstance(value, str):
        return without_secrets(value)
    return [_plain(each) for each in value[:50]] if isinstance(value, list) else value


class Audited:
    """The service, with the same methods."""

    def __init__(
        self, service: Any, log: Log, history: History, caller: Callable[[Any], dict[str, str]]
    ) -> None:
        """`caller`: describes the other end of a call."""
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
        async def call(request: Any, context: "Context") -> Any:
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
        async def call(request: Any, context: "Context") -> AsyncIterator[Any]:
            await self._note(name, request, context, "")
            async for reply in method(request, context):
                yield reply

        return call

    async def _note(self, name: str, request: Any, context: "Context", refused: str) -> None:
        said = {key: value for key, value in context.invocation_metadata() or () if key in (BY, ACT)}
        by = said.get(BY, b"")
        line = {
            "what": name,
            "with": described(request),
            "by": without_secrets(by.decode(errors="replace") if isinstance(by, bytes) else by),
            "act": str(said.get(ACT, ""))[:TEXT_MAX],
            **self._caller(context),
            "refused": without_secrets(refused),
        }
        line = {key: value for key, value in line.items() if value}
        if line != self._last:  # some are asked again and again until they are done
            self._last = line
            self._log.info("administered", **line)
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(self._history.sync), SYNC_S)
