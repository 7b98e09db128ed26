"""The feed's client of the nodes' logs: chooses the members, retries, and follows the cluster's shards.

1. A request goes to one member after another, replicas first, until one answers it. After a round without an
   answer, the next round begins with a delay. So a cluster that is down is waited for. A run that lacks times
   is taken only if no member has a better one.
2. A position is gone, or a request refused, only after a round in which the leader or most members report
   that, and no member answers.
3. The next run is requested as soon as one is returned, so at most one run for each shard waits in memory.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.changes.log_protocol import (
    Answer,
    Kind,
    Request,
    ShardMembers,
    Status,
    lacks_times,
    run_body,
    run_of,
    start_of,
)
from azimuth.cluster.changes.log_times import merged_times
from azimuth.cluster.changes.logs import LogRun, LogStart
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.shard.log_reader import LOG_START, DataReplaced, LogPositionGone, OtherLog
from azimuth.cluster.shard.routing.members import GONE_VERSION, decode_nodes
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import NodeId, ShardId

RETRY_US: Final = 100_000
SHARDS_INTERVAL_US: Final = 500_000
_GONE: Final = (Status.COMPACTED, Status.OTHER_LOG, Status.REPLACED)
_ONLY_CONFIGURED: Final = -1  # the version of members that no node has confirmed yet


class Channel(NamedTuple):
    """A sequence of requests, which needs one connection at a time."""

    kind: Kind
    shard: ShardId | None = None  # None: any node can answer
    stream: str = ""


class Transport(Protocol):
    def send(
        self, channel: Channel, node: NodeSpec, request: Request, on_answer: Callable[[Answer], None]
    ) -> None:
        """Send a request in place of the channel's earlier ones, and close its connection to any other node.
        `on_answer` is called later, once, with UNREACHABLE if the node is silent for some seconds."""
        ...


@dataclass(slots=True)
class _Call:
    """One request, through all its attempts."""

    after: StreamPoint
    origin_id: int
    answers: dict[NodeId, Answer] = field(default_factory=dict)  # of the current round
    next_round_us: int | None = 0  # None during a round
    result: Answer | AzimuthError | None = None


def _with_all_times(answers: Sequence[Answer]) -> Answer:
    """Return the shortest of several members' runs from one position, with the times that any of them has."""
    runs = [run_of(answer.body) for answer in answers]
    run = min(runs, key=lambda it: it.end.index)
    times = merged_times([it.times for it in runs], run.end.offset)
    return answers[0]._replace(body=run_body(run._replace(times=times)))


class LogClient:
    """The implementation of `LiveLogs`. Its methods raise ConfigError if the nodes refuse the user."""

    def __init__(self, topology: Topology, transport: Transport, now_us: Callable[[], int]) -> None:
        self.has_shards = False  # a node has reported them
        self.unreachable = ""  # why the last round of requests for the shards reached no node, if so
        self._cluster_id, self._transport, self._now_us = topology.cluster_id, transport, now_us
        self._members = {shard.id: list(shard.nodes) for shard in topology.shards}
        self._versions = dict.fromkeys(self._members, _ONLY_CONFIGURED)
        self._leaders: dict[ShardId, NodeId | None] = {}
        self._calls: dict[Channel, _Call] = {}
        self._preferred: dict[Channel, NodeId] = {}  # the last member that has answered while it was current
        self._avoided: dict[NodeId, int] = {}  # when each node last failed or was behind
        self._next_shards_us = 0

    def shards(self) -> Sequence[ShardId]:
        self._refresh_shards()
        return sorted(shard for shard, version in self._versions.items() if version != GONE_VERSION)

    def first(self, shard: ShardId) -> LogStart | None:
        body = self._poll(Channel(Kind.FIRST, shard))
        return None if body is None else start_of(body)

    def last(self, shard: ShardId) -> LogStart | None:
        body = self._poll(Channel(Kind.LAST, shard))
        return None if body is None else start_of(body)

    def read(self, shard: ShardId, after: StreamPoint, origin_id: int) -> LogRun | None:
        channel = Channel(Kind.READ, shard)
        if (body := self._poll(channel, after, origin_id)) is None:
            return None
        run = run_of(body)
        self._advance(channel, run.end, origin_id)
        return run

    def commands(self) -> bytes | None:
        """Return an engine's reply to COMMAND."""
        reply: bytes | None = self._poll(Channel(Kind.COMMANDS))
        return reply

    def archive_settings(self) -> dict[str, str] | None:
        """Return the cluster-wide settings of the archive."""
        reply: dict[str, str] | None = self._poll(Channel(Kind.ARCHIVE))
        return reply

    def ask_about_stream(self, kind: Kind, name: str) -> bool | None:
        """Return the answer to HAS_STREAM or ADD_STREAM."""
        reply: bool | None = self._poll(Channel(kind, stream=name))
        return reply

    def forget_calls(self) -> None:
        """Drop the unfinished calls, so that `last` cannot return a place that was requested earlier."""
        self._calls.clear()

    # -- shards and members --

    def add_members(self, topology: Topology) -> None:
        """Also ask the nodes of `topology`. Call this while `unreachable` is set, because all known members
        may have been replaced."""
        for shard in topology.shards:
            known = {node.id: node for node in (*shard.nodes, *self._members.get(shard.id, ()))}
            self._members[shard.id] = list(known.values())
            self._versions.setdefault(shard.id, _ONLY_CONFIGURED)

    def _refresh_shards(self) -> None:
        channel = Channel(Kind.SHARDS)
        if self._now_us() < self._next_shards_us and channel not in self._calls:
            return
        self._advance(channel)
        if (body := self._take(channel)) is None:
            return
        self.has_shards, self._next_shards_us = True, self._now_us() + SHARDS_INTERVAL_US
        for shard, version, members, leader in (ShardMembers(*row[:4]) for row in body):
            self._leaders[shard] = leader
            if version <= self._versions.get(shard, _ONLY_CONFIGURED):
                continue
            self._versions[shard] = version
            if version != GONE_VERSION:  # the members of a removed shard may still send the end of its log
                known = {node.id: node for node in self._members.get(shard, ()) if not node.joining}
                self._members[shard] = [known.get(node.id, node) for node in decode_nodes(members).nodes]
        self._versions = {shard: at for shard, at in self._versions.items() if at != _ONLY_CONFIGURED}

    def _candidates(self, channel: Channel) -> list[NodeSpec]:
        """Return the members that can answer, in the order in which they are asked."""
        shards = [it for it, at in self._versions.items() if at != GONE_VERSION]
        nodes = (
            node
            for shard in (shards if channel.shard is None else [channel.shard])
            for node in self._members.get(shard, ())
            if not node.journal_only
        )
        return sorted(
            nodes,
            key=lambda node: (
                node.id != self._preferred.get(channel),
                self._avoided.get(node.id, 0),
                node.id == self._leaders.get(node.shard),
                node.id,
            ),
        )

    # -- calls --

    def _poll(self, channel: Channel, after: StreamPoint = LOG_START, origin_id: int = 0) -> Any:
        self._refresh_shards()
        self._advance(channel, after, origin_id)
        return self._take(channel)

    def _advance(self, channel: Channel, after: StreamPoint = LOG_START, origin_id: int = 0) -> None:
        """Start the channel's call unless it has these arguments, and its next round if that is due."""
        call = self._calls.get(channel)
        if call is None or (call.after, call.origin_id) != (after, origin_id):
            call = self._calls[channel] = _Call(after, origin_id)
        if call.next_round_us is not None and self._now_us() >= call.next_round_us:
            call.answers, call.next_round_us = {}, None
            self._ask_next(channel, call)

    def _take(self, channel: Channel) -> Any:
        """Return None while the channel's call runs. Then return its answer's body, or raise its error."""
        if (result := self._calls[channel].result) is None:
            return None
        del self._calls[channel]
        if isinstance(result, AzimuthError):
            raise result
        return result.body

    def _ask_next(self, channel: Channel, call: _Call) -> None:
        candidates = self._candidates(channel)
        if (node := next((it for it in candidates if it.id not in call.answers), None)) is not None:
            request = Request(
                channel.kind, self._cluster_id, node.id, call.after, call.origin_id, channel.stream
            )
            self._transport.send(channel, node, request, partial(self._on_answer, channel, call, node.id))
            return
        call.result = self._verdict(channel, call, len(candidates))
        if call.result is None:
            call.next_round_us = self._now_us() + RETRY_US
        if channel.kind is Kind.SHARDS and all(
            it.status is Status.UNREACHABLE for it in call.answers.values()
        ):
            self.unreachable = next((f"node {id_}: {it.body}" for id_, it in call.answers.items()), "")

    def _on_answer(self, channel: Channel, call: _Call, node: NodeId, answer: Answer) -> None:
        if self._calls.get(channel) is not call:
            return
        self._preferred.pop(channel, None)
        is_ok = answer.status is Status.OK
        is_partial = is_ok and channel.kind is Kind.READ and lacks_times(answer.body)
        if is_partial or not answer.is_current:
            self._avoided[node] = self._now_us()
        else:
            self._avoided.pop(node, None)
            if is_ok and not (answer.is_leader and channel.kind is Kind.READ):
                self._preferred[channel] = node
        if is_ok and not is_partial and channel.kind is not Kind.FIRST:
            call.result, self.unreachable = answer, ""
        else:
            call.answers[node] = answer
            self._ask_next(channel, call)

    def _verdict(self, channel: Channel, call: _Call, members: int) -> Answer | AzimuthError | None:
        """Return the result of a round in which all members were asked, or None to try again."""
        answers = list(call.answers.values())
        if found := [it for it in answers if it.status is Status.OK]:
            if channel.kind is Kind.READ:
                return _with_all_times(found)
            return min(found, key=lambda answer: start_of(answer.body).point.index)
        refusals = [it for it in answers if it.status is Status.REFUSED]
        is_alone = all(it.status in (Status.REFUSED, Status.UNREACHABLE) for it in answers)
        if refusals and is_alone and (2 * len(refusals) > members or not self.has_shards):
            return ConfigError(refusals[0].body)
        gone = [it for it in answers if it.status in _GONE]
        if 2 * len(gone) > members or any(it.is_leader and it.is_current for it in gone):
            status, body, *_ = max(gone, key=lambda answer: answer.status)
            if status is Status.REPLACED:
                return DataReplaced(body)
            return OtherLog(body) if status is Status.OTHER_LOG else LogPositionGone(body)
        if channel.shard is not None and self._versions.get(channel.shard) == GONE_VERSION:
            return LogPositionGone(f"shard {channel.shard} was removed")
        return None
