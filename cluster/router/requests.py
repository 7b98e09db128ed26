"""Turns what a session submits in a sharded cluster into requests, each for one slot or one shard."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from azimuth.cluster.errors import ClusterDown, Err
from azimuth.cluster.front.clients.client_record import SETTINGS
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in, text_in
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.lanes.lane import Queued, Receiver
from azimuth.cluster.front.lanes.reply_rewriting import Rewritten
from azimuth.cluster.front.protocol.command_sets import NEED_OWN_LANE
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import OK, Command, encode_command, parse_all
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router import merged_diagnostics, merged_info, merged_replies
from azimuth.cluster.router.host import CrossSlotMode, RouterSettings
from azimuth.cluster.router.keyless import LISTING_ALL_SHARDS, ON_ALL_SHARDS
from azimuth.cluster.router.keyspace import ABOUT_ALL_KEYS, KeyspaceCommand, ScanStep
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.router.splitting import (
    SPLIT_COMMANDS,
    Call,
    SplitCommand,
    SplitTransaction,
    can_split_transaction,
    first_slot,
    slots_of,
)
from azimuth.cluster.types import ShardId, Slot

HOLDS_SHARED_STATE = False

_OUTAGE: Final = b"-%b " % ClusterDown.code.encode()
_ONLY_SOME_SHARDS: Final = "The command ran on only some shards; another replied"


@dataclass(slots=True, eq=False)
class Split:
    """The state that the parts of one split command or transaction share."""

    unchecked_shards: list[ShardId]  # no part is sent until each of these has a usable connection
    error: bytes = b""  # of the first part that has failed; no part is sent after it


@dataclass(slots=True, eq=False)
class Request:
    """A command or a transaction, or one part of either, on its way to a shard."""

    receiver: Receiver | None  # None for an UNWATCH that the client has not sent
    raw: bytes
    skipped: int = 0  # the number of replies before the one for `receiver`
    queued: Queued | None = None  # gets the first error among those
    name: str = ""  # of the last command
    slot: Slot | None = None
    mset_slots: frozenset[Slot] = frozenset()  # of an MSET that is not split, including `slot`
    shard: ShardId | None = None  # set if the slot does not decide
    kind: RequestKind = RequestKind.UNSETTLED  # how it is settled if its connection is lost
    blocks: bool = False
    is_watched: bool = False  # a transaction under WATCH
    scripts: Sequence[tuple[Command, CommandSpec]] = ()  # the commands such as EVAL and SCRIPT LOAD
    setting: Sequence[bytes] = ()  # the arguments of a command such as CLIENT TRACKING
    split: Split | None = None  # set if it is the part for one of several slots
    union: merged_replies.Union | None = None  # must read the reply before it is delivered
    keyspace: KeyspaceCommand | None = None  # if set, other requests are sent in place of this one
    reply: bytes | None = None
    position: int = 0  # among the client's requests
    received_us: int = 0
    losses: int = 0  # how many connections were lost while it was their oldest request

    @property
    def slots(self) -> frozenset[Slot | None]:
        """The slots of the request's keys, or only None if it has no key."""
        return self.mset_slots or frozenset([self.slot])

    @property
    def needs_total_order(self) -> bool:
        """Whether the request concerns more than the keys of its slot, so that it must not run beside the
        client's requests for other shards."""
        is_about_watch = self.name == "watch" or self.is_watched
        return self.slot is None or is_about_watch or self.kind is RequestKind.UNSETTLED

    @property
    def has_script_text(self) -> bool:
        """Whether the request contains a script, which later requests may call by its digest."""
        return any(text_in(command, spec) is not None for command, spec in self.scripts)

    @property
    def digests(self) -> list[bytes]:
        """The digests of the scripts that the request calls."""
        calls = [(command, spec) for command, spec in self.scripts if spec.name != "script"]
        return [digest for command, spec in calls for digest in digests_in(command, spec)]


class _Merger:
    """The receiver of the replies to all parts of one command, which passes the merged reply on."""

    def __init__(
        self, session: Session, receiver: Receiver, count: int, merge: Callable[[Sequence[bytes]], bytes]
    ) -> None:
        self.receiver = receiver
        self._memory = session.memory
        self._count = count
        self._merge = merge
        self._replies: list[bytes] = []

    def deliver(self, data: bytes, count: int) -> None:
        self._replies.append(data)
        if len(self._replies) == self._count:
            merged = self._merge(self._replies)
            self._memory.on_replies_delivered(max(0, sum(map(len, self._replies)) - len(merged)))
            self._replies.clear()  # before the output makes another copy
            self.receiver.deliver(merged, 1)


@dataclass(slots=True)
class _Callback:
    """A receiver that passes a reply to a function, and lets the lane charge the reply to a client."""

    receiver: Receiver
    on_reply: Callable[[bytes], None]

    def deliver(self, data: bytes, count: int) -> None:
        self.on_reply(data)


class RequestPlanner:
    """The factory for requests."""

    def __init__(
        self, routes: RoutingTable, table: Callable[[], CommandTable], settings: RouterSettings, turns: Turns
    ) -> None:
        self._routes = routes
        self._table = table
        self._turns = turns
        self._splits_transactions = settings.cross_slot is CrossSlotMode.SPLIT_TRANSACTIONS
        self._keeps_mset_whole = settings.keeps_mset_whole

    def plan(
        self, session: Session, receiver: Receiver, raw: bytes, skipped: int, queued: Queued | None
    ) -> list[Request]:
        """Return the requests for the arguments of `ClientLane.submit_block`. The session and the router's
        `CrossSlotPolicy` must have checked the commands in `raw`."""
        request, table = Request(receiver, raw, skipped, queued), self._table()
        if isinstance(receiver, Forwarded):
            request.kind, request.blocks = receiver.kind, receiver.blocks
        calls: list[Call] = []
        for args in parse_all(raw):
            spec = table.lookup(args)
            calls.append((args, spec))
            if request.slot is None:
                request.slot = first_slot(spec, args)
        request.name, request.scripts = spec.full_name, _script_commands(calls)
        if request.name == "exec" and session.watch.is_active:
            request.is_watched, request.slot = True, session.watch.slot
        elif request.name == "exec" and self._splits_transactions:
            return self._split_transaction(session, request, receiver, calls)
        elif request.name == "mset" and self._keeps_mset_whole:
            request.mset_slots = slots_of(spec, args)
        elif request.name in SPLIT_COMMANDS and len(args) > 2:
            return self._split_command(session, request, receiver, calls)
        elif request.name in SETTINGS:
            return self._plan_setting(session, request, receiver, args)
        elif request.name in NEED_OWN_LANE:
            request.shard = self._serving_shards()[0]
        elif request.name in ABOUT_ALL_KEYS:
            self._plan_keyspace(request, args, spec)
        elif request.name in ON_ALL_SHARDS or request.name in LISTING_ALL_SHARDS:
            return self._for_all_shards(session, request, receiver, spec)
        elif request.name in merged_diagnostics.DIAGNOSTICS and len(shards := self._routes.shards) > 1:
            merge = partial(merged_diagnostics.merge, request.name, args, list(shards))
            merger = _Merger(session, receiver, len(shards), merge)
            return [replace(request, receiver=merger, shard=shard) for shard in shards]
        return [request]

    def _split_command(
        self, session: Session, request: Request, receiver: Receiver, calls: list[Call]
    ) -> list[Request]:
        """Return a request for each slot of the last of `calls`. Only CLIENT CACHING can precede it."""
        *caching, (args, spec) = calls
        command = SplitCommand(args, spec)
        if len(command.parts) == 1:
            return [request]
        merger = _Merger(session, receiver, len(command.parts), command.merge)
        parts = {slot: [*caching, (part, spec)] for slot, part in command.parts.items()}
        return self._parts_of(request, merger, parts)

    def _split_transaction(
        self, session: Session, request: Request, receiver: Receiver, calls: list[Call]
    ) -> list[Request]:
        """Return a transaction for each slot of the transaction in `calls`."""
        begin = 1 + [spec.name for _, spec in calls].index("multi")
        if not can_split_transaction(calls[begin:-1]):
            return [request]
        transaction = SplitTransaction(calls[begin:-1])
        if len(transaction.parts) <= 1:
            return [request]
        merger = _Merger(session, receiver, len(transaction.parts), transaction.merge)
        parts = {slot: [*calls[:begin], *part, calls[-1]] for slot, part in transaction.parts.items()}
        requests = self._parts_of(request, merger, parts)
        for part, part_calls in zip(requests, parts.values(), strict=True):
            part.queued, part.scripts = Queued(), _script_commands(part_calls)
            part.receiver = Rewritten(merger, bytes, part.queued)  # adds the reason to EXECABORT
        return requests

    def _parts_of(self, whole: Request, merger: _Merger, parts: dict[Slot, list[Call]]) -> list[Request]:
        split = Split(sorted(set(map(self._routes.owner, parts))))
        return [
            Request(
                merger,
                b"".join([encode_command(args) for args, _ in calls]),
                skipped=len(calls) - 1,
                name=whole.name,
                slot=slot,
                kind=whole.kind,
                split=split,
            )
            for slot, calls in parts.items()
        ]

    def _serving_shards(self) -> list[ShardId]:
        """Return the shards that have a primary, or else the first shard."""
        shards = self._routes.shards
        return [shard for shard in shards if shard in self._routes.primaries] or shards[:1]

    def _plan_setting(
        self, session: Session, request: Request, receiver: Receiver, args: list[bytes]
    ) -> list[Request]:
        """Return a request for each shard that has a primary. The other shards get the setting from the
        client's record, as soon as the client uses them."""
        shards = self._serving_shards()
        merger = _Merger(session, receiver, len(shards), partial(_merge_setting, session))
        return [replace(request, receiver=merger, shard=shard, setting=args) for shard in shards]

    def _plan_keyspace(self, request: Request, args: list[bytes], spec: CommandSpec) -> None:
        if request.name != "scan":
            request.keyspace = KeyspaceCommand(self._routes, request.raw, is_flush=spec.is_write)
            return
        try:
            request.keyspace, request.skipped = ScanStep(self._routes, args), 0  # without CLIENT CACHING
        except Err as error:
            request.reply = error.resp()

    def plan_attempt(self, session: Session, whole: Request, shard: ShardId) -> list[Request]:
        """Return the requests that run a command about all keys at `shard`, or [] if they must wait."""
        assert whole.keyspace is not None
        if (commands := whole.keyspace.begin(shard)) is None:
            return []
        on_reply = _Callback(session, partial(whole.keyspace.on_reply, shard))
        on_report = _Callback(session, partial(whole.keyspace.on_report, shard))
        part = partial(Request, name=whole.name, shard=shard, received_us=whole.received_us)
        return [
            part(on_reply, commands[0], whole.skipped, whole.queued, kind=whole.kind),
            part(on_report, commands[1], kind=RequestKind.REPEATABLE),
        ]

    def plan_result(self, session: Session, whole: Request) -> list[Request]:
        """Return answered requests that deliver the result of a finished command about all keys."""
        assert whole.keyspace is not None and whole.receiver is not None
        replies, receiver = whole.keyspace.take_replies(), whole.receiver
        session.memory.on_replies_delivered(max(0, whole.keyspace.received_bytes - sum(map(len, replies))))
        if len(replies) > 1:
            receiver = self._merger(session, whole, receiver, len(replies))
        return [Request(receiver, b"", union=whole.union, reply=reply) for reply in replies]

    def _for_all_shards(
        self, session: Session, request: Request, receiver: Receiver, spec: CommandSpec
    ) -> list[Request]:
        shards = self._routes.shards
        if request.name == "client|unblock":  # a command is blocked only at a primary
            shards = self._serving_shards()
        elif len(shards) == 1:
            if spec.name == "info":
                request.receiver = Rewritten(receiver, merged_info.as_standalone)
            return [request]
        merger = self._merger(session, request, receiver, len(shards))
        return [replace(request, receiver=merger, shard=shard) for shard in shards]

    def _merger(self, session: Session, request: Request, receiver: Receiver, count: int) -> _Merger:
        """Return the receiver of `count` shards' replies, and give `request` a union if it needs one."""
        has_effects = request.kind.is_write or request.kind is RequestKind.UNSETTLED
        if request.name in LISTING_ALL_SHARDS:
            request.union = merged_replies.Union(self._turns, session.memory)
        merge = partial(
            merged_replies.merge,
            merge_successes=ON_ALL_SHARDS[request.name] if request.union is None else request.union.merge,
            if_partial=_ONLY_SOME_SHARDS if has_effects else "",
        )
        return _Merger(session, receiver, count, merge)


def _merge_setting(session: Session, replies: Sequence[bytes]) -> bytes:
    """Return OK if a shard has accepted a setting, and no shard with a primary has refused it."""
    answers = [reply for reply in replies if not reply.startswith(_OUTAGE)] or replies
    merged = next((reply for reply in answers if reply != OK), OK)
    if merged != OK and OK in answers:
        session.tracking.invalidate_all()  # a shard that has accepted it may forget the tracked keys
    return merged


def _script_commands(calls: Sequence[Call]) -> list[tuple[Command, CommandSpec]]:
    return [(Command(args, b""), spec) for args, spec in calls if spec.full_name in ABOUT_SCRIPTS]
