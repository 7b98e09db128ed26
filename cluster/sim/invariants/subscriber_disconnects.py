"""A forwarder keeps a subscriber connected through failovers, unless it may miss a message.

docs/reference/messages.md lists the causes. A cause counts only if it concerns the node that was last asked
for the subscription, and the part of its log after the subscriber's position. The limits that apply to every
client of a forwarder are in settlement.py.
"""

from bisect import bisect_left
from collections.abc import Sequence

from azimuth.cluster.front.session.output import PUSHED_BYTES_MAX
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.shard.publications import LOSS_CHANNEL, messages_in
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.settlement import UNSETTLED
from azimuth.cluster.sim.invariants.subscription_requests import SubscriptionRequest
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

_FRAME_BYTES_MAX = 64  # around a message's pattern, channel and text


def check_disconnect(
    sim: SimCluster,
    forwarder: Machine,
    address: str,
    listen: Op,
    messages: Sequence[bytes],
    *,
    has_command: bool,
) -> None:
    """Check that `forwarder` may now disconnect the subscriber of the operation `listen`, which has received
    `messages`. `has_command` is whether that subscriber awaits a confirmation."""
    settlement = sim.settlement
    assert settlement is not None, "the run has a forwarder"
    requests = list(filter(None, [settlement.subscriptions.get((forwarder.id, address))]))
    if isinstance(node := forwarder.node, AzimuthNode):
        since_us = max([listen.began_us, *(request.sent_us for request in requests)])
        if node.serves or settlement.has_changed_serving(forwarder.id, "old", since_us):
            offset = max((request.offset for request in requests), default=0)
            own = SubscriptionRequest(forwarder, since_us, True, forwarder.shard, offset=offset)
            own.sample_receiver()
            requests.append(own)  # a primary serves its own subscribers without a connection
    has_cause = any(_Resumption(sim, one, listen, messages).may_miss_messages() for one in requests)
    has_cause = has_cause or settlement.may_drop_subscriber(forwarder.id, address, has_command=has_command)
    if not Excuse.SUBSCRIBER_DISCONNECTED.use_if(has_cause, sim.trace.marks):
        text = f"{forwarder.id} disconnected the subscriber {address}, although the log has all its messages"
        sim.violate(Violation(UNSETTLED, forwarder.id, text, (listen.number,)))


class _Resumption:
    """A subscriber's request, and the earliest position in the receiver's log that it can have."""

    def __init__(
        self, sim: SimCluster, request: SubscriptionRequest, listen: Op, messages: Sequence[bytes]
    ) -> None:
        assert sim.safety is not None, "the subject is Azimuth"
        self._sim, self._request, self._channel = sim, request, listen.key.encode()
        self._reports = sim.safety.loss_reports
        self._shard = known = sim.safety.shards[request.receiver.shard]
        # A delayed SUBSCRIBE gets the messages since its primary began to serve.
        terms = [term for term in set(known.committed) if known.elected_us[term] <= listen.began_us]
        term_offset = known.offsets[bisect_left(known.committed, max(terms, default=0))]
        message_offset = known.stream.find(b"\r\n%b\r\n" % messages[-1]) if messages else 0
        self._offset = max(term_offset, message_offset, request.offset)
        index = bisect_left(known.offsets, self._offset)
        self._next_index = index + (known.offsets[index : index + 1] == [self._offset])

    def may_miss_messages(self) -> bool:
        """Return whether the receiver of the request has one of the manual's causes to refuse it."""
        request = self._request
        if request.shard != request.receiver.shard:
            return min(request.shard, request.receiver.shard) in self._sim.owners.emptied_shards
        if self._may_lack_relayed_message():
            return True
        return request.needs_log and (
            any(node.raft.first_index > self._next_index for node in request.nodes)
            or any(index >= self._next_index for index in self._shard.loads)
            or self._skips_a_primary()
            or self._missed_bytes_max() > PUSHED_BYTES_MAX
        )

    def _may_lack_relayed_message(self) -> bool:
        """Return whether a justified report of a loss has reached the receiver during the subscription or
        after its position, or is marked in the log after that position."""
        request, shard = self._request, self._request.receiver.shard
        reports = [report for report in self._reports.received if report.shard == shard]
        if any(
            report.at_us >= request.sent_us or (request.needs_log and report.offset >= self._offset)
            for report in reports
            if report.node in request.nodes
        ):
            return True
        is_marked = self._shard.stream.find(LOSS_CHANNEL, self._offset) >= 0
        return request.needs_log and is_marked and bool(reports)

    def _skips_a_primary(self) -> bool:
        """Return whether a cluster with several shards has had a primary between those of the position and of
        the request."""
        first, last = self._request.term, self._request.receiver_term
        if first is None or len(self._sim.shards) == 1:
            return False
        return any(first < term < last for term in self._shard.committed[self._next_index - 1 :])

    def _missed_bytes_max(self) -> int:
        entries = (one for one in self._shard.log[self._next_index - 1 :] if one.kind is EntryKind.EFFECTS)
        missed = (one for entry in entries for one in messages_in(entry.payload))
        size = _FRAME_BYTES_MAX + 2 * len(self._channel)
        return sum(size + len(message.text) for message in missed if message.channel == self._channel)
