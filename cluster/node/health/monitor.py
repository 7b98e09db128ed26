"""Measures this member once a second, and compares it with the other members of its shard.

Each member judges only itself (slowness.py), against the reports in its peers' probes. Its links are measured
by the round trip in which it reaches a majority, which is what a commit would take if it were primary.

Packet loss delays only some messages, and one probe a second would mostly miss it. So after a late answer, a
member sends several probes in each of the next rounds, and counts each peer's slowest answer. It does not if
late event loops explain that answer, because the probes would slow a busy machine down further.

While the shard commits nothing and all is well, a member probes only in every second round.

Load explains latency, because it would move with the primary: a late event loop on either side, the bytes of
the log, and an announced large operation (grace.py).

An answer to a probe also bounds the offset between the two wall clocks (clocks.py).
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.grace import BYTES_A_US
from azimuth.cluster.node.health.clocks import MemberClocks
from azimuth.cluster.node.health.probes import Probe, Report, decode_probe
from azimuth.cluster.node.health.samplers import DiskSampler, EngineSampler
from azimuth.cluster.node.health.slowness import ROUNDS, Component, Sample, SlownessDetector
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import NodeId, Term
from azimuth.cluster.wal.writer import DiskTotals

ROUND_US: Final = 1_000_000
PROBES_PER_ROUND_MAX: Final = 8
IDLE_AFTER_ROUNDS: Final = 10
REPORT_AGE_US_MAX: Final = 3 * ROUND_US
FLOOR_US: Final = 50_000  # a lower latency is never slow
FLOORS_PER_ELECTION_TIMEOUT: Final = 20  # long timeouts, as on a slow machine, raise the floor
LAG_TURNS: Final = 4  # the turns of a late event loop that one measurement may include
ACCEPT_FAILURES_US: Final = 2_000_000  # for how long `accept` must keep failing before the member is unfit


@dataclass(slots=True)
class _Peer:
    """The health data that this node has received from another member."""

    report: Report
    received_us: int
    has_probed: bool = False  # in this round
    round_trip_us: int | None = None  # of the slowest answer in this round


class HealthMonitor(Part):
    """The health of this member and of its peers. `send(peer, body)` sends a side message. The disk is not
    measured if `disk_totals` is None."""

    def __init__(
        self,
        context: NodeContext,
        send: Callable[[NodeId, bytes], None],
        disk_totals: Callable[[], DiskTotals] | None,
    ) -> None:
        self._context = context
        self._send = send
        raft = context.settings.raft
        floor_us = max(FLOOR_US, raft.election_timeout_min_ms * 1000 // FLOORS_PER_ELECTION_TIMEOUT)
        self._round_trip_us_max = floor_us + 2 * raft.round_trip_us  # a later answer is late
        self._extra_probes_until_us = 0
        self._commit_index = self._idle_rounds = 0
        self.detectors = {
            Component.DISK: SlownessDetector(floor_us),
            Component.ENGINE: SlownessDetector(floor_us),
            Component.LINKS: SlownessDetector(self._round_trip_us_max),
        }
        self.clocks = MemberClocks(context, self._send_probes)
        self._disk = None if disk_totals is None else DiskSampler(disk_totals)
        self._engine = EngineSampler(context.host.now_us)
        self._lags_us = deque([0], maxlen=ROUNDS + 1)
        self._peers: dict[NodeId, _Peer] = {}
        self._report = Report()
        self._logged_slow: list[Component] = []
        self._accept_failed_us: tuple[int, int] | None = None  # the first and the last failure in a row

    # -- queries ---------------------------------------------------------------------------------------------

    @property
    def slow(self) -> list[Component]:
        """The components of this member that are slow."""
        return [component for component, detector in self.detectors.items() if detector.is_slow]

    @property
    def cannot_accept(self) -> bool:
        """Return whether this member keeps failing to accept connections from clients, for example because
        it has run out of file descriptors."""
        if self._accept_failed_us is None:
            return False
        first_us, last_us = self._accept_failed_us
        return last_us - first_us >= ACCEPT_FAILURES_US and self._context.host.now_us() - last_us <= ROUND_US

    def report_of(self, peer: NodeId) -> Report | None:
        """Return the report of `peer`, or None if no recent one has arrived."""
        known = self._recent().get(peer)
        return None if known is None else known.report

    def is_slow(self, peer: NodeId) -> bool:
        report = self.report_of(peer)
        return report is not None and report.is_slow

    def is_fit_to_lead(self, peer: NodeId) -> bool:
        """Return whether `peer` has recently reported that none of its components is suspect, and its clock
        agrees. A peer that has lost its disk and may not campaign yet is never fit."""
        if peer in self._context.raft.recovering_peers():
            return False
        report = self.report_of(peer)
        return report is not None and not report.is_suspect and not self.clocks.disagrees(peer)

    def follows_handover(self, term: Term) -> bool:
        """Return whether `term` began because the previous primary was slow."""
        return any(known.report.handover_term == term - 1 > 0 for known in self._peers.values())

    def _members(self) -> list[NodeId]:
        return [node.id for node in self._context.shard.nodes if node.id != self._context.node_id]

    def _recent(self) -> dict[NodeId, _Peer]:
        oldest_us = self._context.host.now_us() - REPORT_AGE_US_MAX
        return {peer: known for peer, known in self._peers.items() if known.received_us >= oldest_us}

    # -- inputs ----------------------------------------------------------------------------------------------

    def on_start(self) -> None:
        self._engine.reset()
        self._schedule_round()

    def on_topology(self) -> None:
        self._peers = {peer: self._peers[peer] for peer in self._members() if peer in self._peers}

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is Serving.BOOTING:
            self.detectors[Component.ENGINE].reset()
        if self._context.replica.is_loading:
            self._engine.reset()

    def on_message(self, sender: NodeId, body: bytes) -> None:
        """Answer a peer's probe, or record its answer."""
        context = self._context
        try:
            probe = decode_probe(body)
        except ValueError:
            context.log.warning("side_message_not_understood", peer=sender, tag=Tag.HEALTH.value)
            return
        if sender not in self._members():
            return
        now_us = context.host.now_us()
        known = self._peers.setdefault(sender, _Peer(probe.report, now_us))
        known.report, known.received_us = probe.report, now_us
        if not probe.is_answer:
            known.has_probed = True
            self.clocks.notice_jump()
            is_confirmed, ahead_ms = self.clocks.is_confirmed, self.clocks.confirmed_ahead_ms(sender)
            answer = Probe(True, probe.asked_us, context.wall_ms(), self._report, is_confirmed, ahead_ms)
            self._send(sender, answer.encode())
        elif probe.asked_us <= now_us:  # otherwise it answers a process from before a reboot
            round_trip_us = now_us - probe.asked_us
            known.round_trip_us = max(round_trip_us, known.round_trip_us or 0)
            load_us = LAG_TURNS * (max(self._lags_us) + probe.report.lag_us)
            if round_trip_us - load_us > self._round_trip_us_max:
                self._extra_probes_until_us = now_us + ROUNDS * ROUND_US
            self.clocks.on_answer(sender, probe)

    def on_accept_failed(self) -> None:
        """Record that the listener could not accept a waiting client. It retries several times a round."""
        now_us = self._context.host.now_us()
        first_us, last_us = self._accept_failed_us or (now_us, now_us)
        self._accept_failed_us = first_us if now_us - last_us <= ROUND_US else now_us, now_us

    def announce_handover(self) -> None:
        """Notify the other members that this primary hands over because it is slow."""
        self._report = self._report._replace(handover_term=self._context.raft.term)
        self._send_probes()

    # -- a round ---------------------------------------------------------------------------------------------

    def _schedule_round(self) -> None:
        context = self._context
        context.call_later(ROUND_US, partial(self._run_round, context.host.now_us() + ROUND_US))

    def _run_round(self, due_us: int) -> None:
        context = self._context
        self._lags_us.append(max(0, context.host.now_us() - due_us))
        self._schedule_round()
        self._score_samples()
        self._report = Report(
            {name.value: worst for name, it in self.detectors.items() if (worst := it.worst_us) is not None},
            self.cannot_accept or any(detector.is_suspect for detector in self.detectors.values()),
            self.cannot_accept or bool(self.slow),
            max(self._lags_us),
            self._report.handover_term,
        )
        self._log_slowness()
        self.clocks.update_skew()
        for known in self._peers.values():
            known.has_probed, known.round_trip_us = False, None
        is_well = not self._report.is_suspect and context.host.now_us() >= self._extra_probes_until_us
        is_idle = is_well and context.raft.commit_index == self._commit_index
        self._commit_index, self._idle_rounds = (
            context.raft.commit_index,
            self._idle_rounds + 1 if is_idle else 0,
        )
        if not self._skips_round:
            self._send_probes()
            self._schedule_extra_probe(PROBES_PER_ROUND_MAX - 1)

    @property
    def _skips_round(self) -> bool:
        return self._idle_rounds > IDLE_AFTER_ROUNDS and self._idle_rounds % 2 == 1

    def _schedule_extra_probe(self, left: int) -> None:
        context, wait_us = self._context, ROUND_US // PROBES_PER_ROUND_MAX
        if left and context.host.now_us() < self._extra_probes_until_us:
            context.call_later(wait_us, partial(self._run_extra_probe, context.host.now_us() + wait_us, left))

    def _run_extra_probe(self, due_us: int, left: int) -> None:
        """Send a probe between two rounds, and record how late the event loop is, which would explain a late
        answer. `left` counts the probes that are left in this round, including this one."""
        self._lags_us[-1] = max(self._lags_us[-1], self._context.host.now_us() - due_us)
        self._send_probes()
        self._schedule_extra_probe(left - 1)

    def _send_probes(self) -> None:
        context = self._context
        body = Probe(False, context.host.now_us(), 0, self._report).encode()
        for peer in self._members():
            self._send(peer, body)

    def _score_samples(self) -> None:
        context, now_us = self._context, self._context.host.now_us()
        engine = None if context.replica.is_loading else context.replica.engine
        samples = {
            Component.DISK: None if self._disk is None else self._disk.sample(context.raft, now_us),
            Component.ENGINE: None if engine is None else self._engine.sample(engine),
            Component.LINKS: None if self._skips_round else self._sample_links(),
        }
        load_us = LAG_TURNS * max(self._lags_us) + max(0, context.raft.clock.grace_until_us - now_us)
        reports = [known.report for known in self._recent().values()]
        for component, sample in samples.items():
            others_us = (report.worst_us[component] for report in reports if component in report.worst_us)
            self.detectors[component].add(
                None if sample is None else Sample(sample.latency_us, sample.explained_us + load_us),
                min(others_us, default=None),
            )
        if samples[Component.DISK] is None:  # otherwise an idle disk would stay slow for ever
            self.detectors[Component.DISK].decay()

    def _sample_links(self) -> Sample | None:
        """Return the round trip in which this member has reached a majority in this round, or None if too few
        voters were heard. An answer that is missing although the peer's own probe has arrived counts as a
        whole round."""
        voters = self._context.raft.membership.voters
        transfer_us = 0 if self._disk is None else self._disk.round_bytes // BYTES_A_US
        samples = [
            Sample(
                ROUND_US if known.round_trip_us is None else known.round_trip_us,
                LAG_TURNS * known.report.lag_us + transfer_us,
            )
            for peer, known in self._peers.items()
            if peer in voters and (known.has_probed or known.round_trip_us is not None)
        ]
        needed = len(voters) // 2
        if not 0 < needed <= len(samples):
            return None
        return sorted(samples, key=lambda sample: sample.excess_us)[needed - 1]

    def _log_slowness(self) -> None:
        log, slow = self._context.log, self.slow
        for component, detector in self.detectors.items():
            if detector.is_slow and component not in self._logged_slow:
                log.warning(
                    "member_slow",
                    component=component.value,
                    latency_ms=detector.latency_us // 1000,
                    reference_ms=detector.reference_us // 1000,
                )
            elif not detector.is_slow and component in self._logged_slow:
                log.info("member_slow_ended", component=component.value)
        self._logged_slow = slow
