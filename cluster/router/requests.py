"""Turns what a session submits in a sharded cluster into requests, each for one slot or one shard."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import hiredis

from azimuth.cluster.errors import ClusterDown, Err
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in
from azimuth.cluster.front.engine.forwarded import RequestKind
from azimuth.cluster.front.engine.lane import Queued, Receiver
from azimuth.cluster.front.engine.native_path import lost_replies
from azimuth.cluster.front.engine.reply_rewriting import Rewritten
from azimuth.cluster.front.protocol.command_sets import HAS_SIDE_EFFECTS
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.forwarding_lane import Forwarded
from azimuth.cluster.router import merged_replies
from azimuth.cluster.router.keyless import ON_ALL_SHARDS, ScanStep
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import ShardId, Slot

# Whole texts, because a script that has written can return an error with any code.
_NOT_EXECUTED: Final = (ClusterDown("The shard has no serving primary").resp(), lost_replies()[1])
_AT_REPLICA: Final = b"-READONLY You can't write against a read only replica.\r\n"


@dataclass(slots=True, eq=False)
class Request:
    """A command or a transaction on its way to a shard."""

    receiver: Receiver | None  # None: it is sent on all open connections, and its replies are discarded
    raw: bytes
    skipped: int = 0  # the number of replies before the one for `receiver`
    queued: Queued | None = None  # gets the first error among those
    name: str = ""  # of the last command
    slot: Slot | None = None
    shard: ShardId | None = None  # set if the slot does not decide
    kind: RequestKind = RequestKind.UNSETTLED  # how it is settled if its connection is lost
    blocks: bool = False
    is_watched: bool = False  # a transaction under WATCH
    scripts: Sequence[tuple[Command, CommandSpec]] = ()  # the commands such as EVAL and SCRIPT LOAD
    reply: bytes | None = None

    @property
    def digests(self) -> list[bytes]:
        """The digests of the scripts that the request calls."""
        calls = [(command, spec) for command, spec in self.scripts if spec.name != "script"]
        return [digest for command, spec in calls for digest in digests_in(command, spec)]

    def may_be_resent_after(self, error: bytes) -> bool:
        """Return whether `error` shows that the request had no effect, and went to the wrong node."""
        if self.slot is None:
            return error in _NOT_EXECUTED or error == _AT_REPLICA
        return error in _NOT_EXECUTED or error.startswith(b"-MOVED %d " % self.slot)


class _Merger:
    """The receiver of all shards' replies to one command, which passes the merged reply on."""

    def __init__(self, receiver: Receiver, count: int, merge: Callable[[Sequence[bytes]], bytes]) -> None:
        self.receiver = receiver
        self._count = count
        self._merge = merge
        self._replies: list[bytes] = []

    def deliver(self, data: bytes, count: int) -> None:
        self._replies.append(data)
        if len(self._replies) == self._count:
            self.receiver.deliver(self._merge(self._replies), 1)


class RequestPlanner:
    """The factory for requests."""

    def __init__(self, routes: RoutingTable, table: Callable[[], CommandTable]) -> None:
        self._routes = routes
        self._table = table

    def plan(
        self, session: Session, receiver: Receiver, raw: bytes, skipped: int, queued: Queued | None
    ) -> list[Request]:
        """Return the requests for the arguments of `ClientLane.submit_block`. The session must have checked
        the commands in `raw`."""
        request, table, reader = Request(receiver, raw, skipped, queued), self._table(), hiredis.Reader()
        if isinstance(receiver, Forwarded):
            request.kind, request.blocks = receiver.kind, receiver.blocks
        reader.feed(raw)
        scripts = []
        for _ in range(skipped + 1):
            args: list[bytes] = reader.gets()
            spec = table.lookup(args)
            if request.slot is None:
                request.slot = spec.slot(args)
            if spec.full_name in ABOUT_SCRIPTS or spec.full_name == "script|flush":
                scripts.append((Command(args, b""), spec))
        request.name, request.scripts = spec.full_name, scripts
        if request.name == "exec" and session.watch.is_active:
            request.is_watched, request.slot = True, session.watch.slot
        elif request.name == "scan":
            self._plan_scan(request, receiver, args)
        elif request.name in ON_ALL_SHARDS:
            return self._for_all_shards(request, receiver, spec)
        return [request]

    def _plan_scan(self, request: Request, receiver: Receiver, args: list[bytes]) -> None:
        try:
            step = ScanStep(args, self._routes)
        except Err as error:
            request.reply = error.resp()
        else:
            request.receiver = Rewritten(receiver, step.for_client)
            request.raw, request.skipped, request.shard = step.raw, 0, step.shard  # without CLIENT CACHING

    def _for_all_shards(self, request: Request, receiver: Receiver, spec: CommandSpec) -> list[Request]:
        shards = self._routes.shards
        if len(shards) == 1:
            if spec.name == "info":
                request.receiver = Rewritten(receiver, merged_replies.as_standalone)
            return [request]
        has_effects = spec.is_write or spec.full_name in HAS_SIDE_EFFECTS
        merge = partial(
            merged_replies.merge, merge_successes=ON_ALL_SHARDS[request.name], has_effects=has_effects
        )
        merger = _Merger(receiver, len(shards), merge)
        return [replace(request, receiver=merger, shard=shard) for shard in shards]
