"""The simulator's checks of forwarded commands (invariants 20 and 21), on both data paths."""

from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from azimuth.cluster import native
from azimuth.cluster.forwarder import forwarder, handshake
from azimuth.cluster.forwarder.resumption import Resumption
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.protocol import NoReply, Query
from azimuth.cluster.node.settlement import recorder, retention
from azimuth.cluster.node.settlement.record_search import RecordSearch
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.kinds import command
from azimuth.cluster.shard.ledger import REPLY_LOST
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.timeouts import scaled_timing
from azimuth.cluster.sim.invariants.settlement import UNSETTLED, SettlementCheck, _ObservedLink
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.forwarding_stage import connect_through_follower, plain_stage
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage
from tests.support.unbound import leave_connections_unbound

pytestmark = pytest.mark.nightly

LEADER = 0.5001  # the `pick` of a fault
paths = pytest.mark.parametrize(
    "is_native",
    [False, True][: 1 + bool(native.core)],
    ids=lambda is_native: "native" if is_native else "python",
)


def busy_followers(*faults: PlannedFault, is_native: bool, **settings) -> SimConfig:
    """Return a short run in which followers forward all kinds of writes, on several lanes of the primary."""
    kinds = ("queue", "pipeline", "script", "transaction")
    return SimConfig(
        **{
            "seed": 1,
            "shards": 1,
            "plain": True,
            "native": is_native,
            "avoids_primary": True,
            "workloads": tuple(WorkloadConfig(kind, 3, 100.0, keys=1) for kind in kinds),
            "faults": faults,
            "duration_us": 700 * MS,
            "op_timeout_us": 8 * SECOND,
            "turn_us": 2 * MS,
            "sync_max_us": 10 * MS,
            **settings,
        }
    )


@paths
@pytest.mark.parametrize("kind", ["kill", "pause", "reset_links"])
def test_clients_of_followers_get_every_reply(kind, is_native) -> None:
    times_ms = range(100, 600, 50) if kind == "reset_links" else [320]
    faults = [PlannedFault(at_ms * MS, kind, LEADER, 350 * MS, 0.3) for at_ms in times_ms]
    outcome = Simulation(busy_followers(*faults, is_native=is_native)).run()
    assert outcome.violations == []
    marks = Counter(outcome.marks)
    assert marks["settlement_recorded"] + marks["settlement_absent"] and marks["settlement_resent"]
    drawn = [op for op in outcome.history if op.client < 12]  # the run does not wait for its liveness probe
    in_doubt = [op for op in drawn if op.result is Result.DOUBT]
    # A client that connects after the fault may pick the paused primary, which is no follower.
    assert len(in_doubt) == marks["limit_broken_link"] + marks["limit_own_primary"] * (kind == "pause")


@paths
@pytest.mark.parametrize("snapshot_bytes", [0, 400])
def test_records_directly_precede_their_effects(snapshot_bytes, is_native) -> None:
    config = busy_followers(
        is_native=is_native, snapshot_bytes=snapshot_bytes, sync_max_us=200, gather_bytes=1
    )
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.marks["settlement_effects_checked"] > 100


def test_some_seeds_interrupt_forwarded_writes_with_every_kind_of_command() -> None:
    runs = [run for run in map(swarm.draw_client_config, range(200)) if run.plot == "forwarded writes"]
    assert all(run.plain for run in runs)
    assert {(run.native, run.users) for run in runs} == {(a, b) for a in (False, True) for b in (False, True)}
    assert {"queue", "pipeline", "script", "transaction"} <= {
        one.kind for run in runs for one in run.workloads
    }
    assert any(run.snapshot_bytes for run in runs)


def drop_replies(primary: Machine) -> None:
    """Lose all that the primary sends on its present forwarding connections."""
    for link in links_to(primary.process):
        link.receive = lambda data: None


@paths
def test_clients_of_a_router_get_every_reply(is_native) -> None:
    fault = PlannedFault(400 * MS, "power_cut", LEADER, 250 * MS)
    outcome = Simulation(busy_followers(fault, is_native=is_native, router=True, users=True)).run()
    assert outcome.violations == []
    assert {"settlement_recorded", "settlement_absent"} & outcome.marks.keys()
    assert not [op for op in outcome.history if op.client < 12 and op.result is Result.DOUBT]


@paths
@pytest.mark.parametrize("has_router", [False, True])
def test_write_is_settled_if_its_primary_loses_power_and_is_elected_again(has_router, is_native) -> None:
    stage = plain_stage(native=is_native, router=has_router)

    def script() -> None:
        client, follower, primary, other = connect_through_follower(stage)
        stage.isolate(other)
        stage.cut(primary, follower)
        write = stage.incr(follower, client)
        stage.go(20 * MS)  # the primary now has the longest log
        stage.kill(primary, power=True)  # so the connection is not reset
        stage.sim.network.repair(primary.id, follower.id)
        stage.start(primary)
        assert stage.primary() is primary
        stage.acked(write)

    assert stage.play(script) == []


@paths
def test_write_that_waits_at_a_restarted_primary_is_settled(is_native) -> None:
    stage = plain_stage(native=is_native, raft=scaled_timing(1_500), unavailable_wait_us=7 * SECOND)

    def script() -> None:
        _, follower, primary, other = connect_through_follower(stage)
        stage.kill(primary, power=True)  # so the others notice nothing until their election timeout
        stage.cut(other, primary)  # so that it gets no handshake from this member
        stage.start(primary)
        stage.go(300 * MS)
        assert stage.raft(follower).leader == primary.id
        write = stage.incr(follower, stage.client())
        stage.go(100 * MS)
        stage.kill(primary)
        stage.acked(write, within_us=7 * SECOND)

    assert stage.play(script) == []


@pytest.mark.parametrize("has_router", [False, True])
def test_unbound_write_does_not_wait_for_a_former_primary_that_has_restarted(has_router, monkeypatch) -> None:
    leave_connections_unbound(monkeypatch)
    stage = plain_stage(router=has_router, primaries_return_after_us=60 * SECOND)

    def script() -> None:
        client, follower, primary, _ = connect_through_follower(stage)
        drop_replies(primary)
        write = stage.incr(follower, client)
        stage.go(20 * MS)
        stage.kill(primary, power=True)
        stage.go(100 * MS)
        stage.start(primary)
        assert stage.done(write, within_us=forwarder.LIVE_PRIMARY_US // 2).result is Result.DOUBT

    stage.play(script)
    assert [violation.kind for violation in stage.sim.violations] == [UNSETTLED], "its client is in doubt"


def test_record_whose_effects_were_lost_does_not_count() -> None:
    stage = plain_stage(raft=RaftConfig(message_bytes_max=1, inflight_messages_max=1))

    def script() -> None:
        client, follower, primary, other = connect_through_follower(stage)
        record = stage.raft(primary).last_index + 1
        write = stage.incr(follower, client)
        stage.until(
            lambda: record in (stage.raft(follower).last_index, stage.raft(other).last_index), "the record"
        )
        stage.kill(primary)
        stage.acked(write)
        assert stage.raft(follower).entries(record, record, 1)[0].kind is EntryKind.RECORD
        assert stage.sim.trace.marks["settlement_absent"] == 1

    assert stage.play(script) == []


def take_two_snapshots(stage: Stage, member: Machine) -> None:
    """Write and take a snapshot twice, after which `member` may compact its log."""
    snapshots, direct, taken = stage.node(member).inner.snapshots, stage.client(), []
    for count in (1, 2):
        stage.go(20 * MS)
        stage.acked(stage.incr(stage.primary(), direct))
        stage.go(200 * MS)
        member.process.guarded(stage.node(member).inner.refresh)
        member.process.guarded(lambda: snapshots.take(lambda *_: taken.append(1), needs_digest=False))
        assert stage.until(lambda count=count: len(taken) == count, "the snapshot")
    stage.go(200 * MS)
    assert len(snapshots.kept) == 2


def lose_pop_after_compaction(stage: Stage) -> None:
    """Block a client of the router, compact the logs of both followers, and kill the primary."""
    _, follower, primary, other = connect_through_follower(stage)
    wire = stage.wire(stage.sim.router)
    wire.send("BLPOP", "empty", "0")
    stage.go(100 * MS)
    stage.acked(stage.incr(primary))
    blocked_at = stage.raft(primary).last_index
    stage.go(4 * SECOND)
    for member in follower, other:
        take_two_snapshots(stage, member)
        assert stage.raft(member).first_index > blocked_at
    stage.kill(primary)
    stage.go(2 * SECOND)


@paths
def test_pop_that_has_blocked_since_before_a_compaction_is_sent_again(is_native, monkeypatch) -> None:
    monkeypatch.setattr(retention, "RETENTION_US", 2 * SECOND)
    monkeypatch.setattr(recorder, "WAITING_US", SECOND)
    stage = plain_stage(snapshot_bytes=1 << 20, native=is_native, router=True)
    assert stage.play(partial(lose_pop_after_compaction, stage)) == []
    assert stage.sim.trace.marks["settlement_absent"] == 1


@paths
def test_recent_record_outlasts_two_snapshots(is_native) -> None:
    stage = plain_stage(snapshot_bytes=1 << 20, native=is_native)

    def script() -> None:
        client, follower, primary, _ = connect_through_follower(stage)
        drop_replies(primary)
        write = stage.incr(follower, client)
        take_two_snapshots(stage, primary)
        links_to(primary.process)[0].reset(0)
        assert stage.done(write).result is Result.OK

    assert stage.play(script) == []


def test_write_whose_record_was_compacted_stays_in_doubt() -> None:
    stage = plain_stage(snapshot_bytes=100, segment_bytes=4 << 10)

    def script() -> None:
        client, follower, primary, _ = connect_through_follower(stage)
        drop_replies(primary)
        write, direct = stage.incr(follower, client), stage.client()
        stage.go(20 * MS)
        effects = stage.raft(primary).last_index
        for _ in range(200):
            stage.acked(stage.incr(primary, direct))
            stage.go(10 * MS)
            if stage.raft(primary).first_index > effects:
                break
        links_to(primary.process)[0].reset(0)
        assert stage.done(write).result is Result.DOUBT
        assert stage.sim.trace.marks["limit_compacted"] == 1

    assert stage.play(script) == []


@paths
def test_delayed_write_does_not_run_in_a_later_term_of_its_primary(is_native) -> None:
    stage = plain_stage(native=is_native, primaries_return_after_us=60 * SECOND)

    def script() -> None:
        client, follower, primary, other = connect_through_follower(stage)
        (link,) = links_to(primary.process)
        link.delay_requests(2 * SECOND)
        write = stage.incr(follower, client)
        for source, target in (primary, other), (other, primary):
            stage.go(100 * MS)
            source.process.guarded(partial(stage.node(source).inner.transfers.start_on_request, target.id))
            assert stage.primary(but=source) is target
            stage.acked(write)
        stage.go(2 * SECOND)

    assert stage.play(script) == []


@paths
def test_write_waits_for_a_read_that_could_not_be_sent_again(is_native) -> None:
    stage = plain_stage("pipeline", native=is_native)

    def script() -> None:
        client, follower, primary, _ = connect_through_follower(stage)
        drop_replies(primary)
        steps = [("LRANGE", ""), ("RPUSH", stage.sim.unique())]
        request = stage.workload("pipeline").request(SHARD, stage.key("pipeline"), steps)
        pipeline = stage.begin("pipeline", request, follower, client)
        stage.go(50 * MS)
        stage.kill(primary)
        assert stage.acked(pipeline).reply == [[], 1]

    assert stage.play(script) == []


def lose_a_write(*, with_quorum: bool = True) -> tuple[list[str], Counter[str]]:
    """Kill the primary before a forwarded write reaches it. Returns the violations and the marks."""
    stage = plain_stage()

    def script() -> None:
        client, follower, primary, other = connect_through_follower(stage)
        stage.cut(follower, primary)
        write = stage.incr(follower, client)
        stage.go(5 * MS)
        stage.kill(primary, *([] if with_quorum else [other]))
        stage.heal()
        stage.done(write)

    return stage.play(script), stage.sim.trace.marks


def test_doubt_without_a_reachable_primary_is_a_limit() -> None:
    violations, marks = lose_a_write(with_quorum=False)
    assert violations == [] and marks["limit_no_primary"] == 1


def test_no_limit_excuses_a_disconnect_over_a_write_in_doubt(monkeypatch) -> None:
    add_session = Session.__init__

    def add_closing_session(session, *args, **options):
        add_session(session, *args, **options)
        session.closes_in_doubt = True

    monkeypatch.setattr(Session, "__init__", add_closing_session)
    (violation,), _ = lose_a_write(with_quorum=False)
    assert violation.startswith(UNSETTLED) and "instead of answering its write" in violation


@pytest.mark.parametrize(
    ("owner", "name", "replacement", "symptom"),
    [
        (Resumption, "_resend", lambda self: self.finish(CloseReason.NO_PRIMARY), "answered INDOUBT"),
        (Resumption, "_resend", lambda self: self.cancel(), "never answered"),
        (RecordSearch, "outcomes", [NoReply.IN_DOUBT], "answered INDOUBT"),
    ],
)
def test_write_that_is_not_settled_without_a_limit_is_reported(
    monkeypatch, owner, name, replacement, symptom
):
    assert lose_a_write()[0] == []
    monkeypatch.setattr(owner, name, replacement)
    monkeypatch.setattr(Resumption, "_must_keep_client", False)  # so that the write is in doubt
    (violation,), _ = lose_a_write()
    assert violation.startswith(UNSETTLED) and symptom in violation


@pytest.mark.parametrize("is_lost", [False, True])
def test_command_behind_blocking_pops_is_reported_only_if_they_have_stopped(monkeypatch, is_lost):
    monkeypatch.setattr(Resumption, "_resend", lambda self: self.cancel())
    monkeypatch.setattr(Resumption, "_must_keep_client", False)
    stage = plain_stage("queue")

    def script() -> None:
        client, follower, primary, _ = connect_through_follower(stage)
        key, value = stage.key("queue"), stage.sim.unique()
        pop = command(SHARD, "TAKE", key, None, "BLPOP", key, "0.2")
        pops = [stage.begin("queue", pop, follower, client) for _ in range(1 if is_lost else 60)]
        push = stage.begin("queue", command(SHARD, "PUSH", key, value, "RPUSH", key, value), follower, client)
        if is_lost:
            stage.go(100 * MS)
            stage.cut(follower, primary)
            stage.acked(pops[0])
            stage.kill(primary)
            stage.heal()
        assert stage.done(push).result is Result.DOUBT

    violations = stage.play(script)
    assert len(violations) == is_lost and all("never answered" in it for it in violations)


@pytest.mark.parametrize("has_evidence", [False, True])
def test_compaction_excuses_doubt_only_if_the_remaining_log_lacks_the_outcome(has_evidence, monkeypatch):
    monkeypatch.setattr(retention, "RETENTION_US", 2 * SECOND)
    monkeypatch.setattr(recorder, "WAITING_US", SECOND if has_evidence else 60 * SECOND)
    monkeypatch.setattr(RecordSearch, "outcomes", [NoReply.IN_DOUBT])
    stage = plain_stage(snapshot_bytes=1 << 20, router=True)
    assert stage.play(partial(lose_pop_after_compaction, stage)) == []
    assert stage.sim.trace.marks["settlement_in_doubt"] == 1
    limits = {limit for _, _, limit in stage.sim.settlement._applied_us}
    assert (Excuse.LIMIT_COMPACTED in limits) != has_evidence


def test_node_without_a_leader_may_disconnect_after_loading_during_a_migration() -> None:
    """The seed cuts a recovering follower off from its leader while the cluster follows another server."""
    config = replace(swarm.draw_base_config(7340026), read_mode="quorum")
    assert config.sources
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.marks["limit_no_primary"]


@pytest.mark.nightly
def test_farewell_that_arrives_in_pieces_is_no_reply() -> None:
    """A client's command is forwarded between two pieces of the message with which a former leader returns
    it."""
    assert Simulation(swarm.draw_base_config(12310529)).run().violations == []


@pytest.mark.skipif(native.core is None, reason="only the native path multiplexes its connections")
def test_stream_that_only_the_settlement_closes_counts_as_a_broken_link() -> None:
    """The primary notices the reset late, so it answers the query before it reports the stream's end."""
    faults = [PlannedFault(at_ms * MS, "reset_links", LEADER, 350 * MS, 0.9) for at_ms in (200, 350, 500)]
    workloads = (WorkloadConfig("queue", 6, 100.0, keys=3),)
    outcome = Simulation(busy_followers(*faults, is_native=True, workloads=workloads)).run()
    assert outcome.violations == []
    assert outcome.marks["limit_broken_link"]


@pytest.mark.parametrize("has_primary", [False, True])
def test_login_that_fails_for_an_outage_is_judged_like_a_command(has_primary) -> None:
    """A client that is not logged in may then be disconnected for a large command, as by Valkey."""
    stage = plain_stage(users=True, unavailable_wait_us=SECOND)
    stage.sim._boot()
    follower, client = stage.others(stage.primary())[0], stage.client()
    stage.go(2 * SECOND)
    if not has_primary:
        stage.isolate(follower)
        stage.go(50 * MS)
    stage.incr(follower, client)
    connection = client._connections[follower.id]
    connection.dead = True  # so that the follower does not answer by itself
    stage.go(SECOND)
    connection.dead = False
    connection.write(b"-LOADING The shard has no serving primary\r\n")
    if not has_primary:
        connection.close()
    assert [violation.kind for violation in stage.sim.violations] == [UNSETTLED] * has_primary


@paths
@pytest.mark.parametrize("has_router", [False, True])
def test_command_is_retried_after_a_failed_handshake_between_two_ticks(has_router, is_native, monkeypatch):
    monkeypatch.setattr(forwarder, "UNREACHABLE_PAUSE_US", 1)
    stage = plain_stage(native=is_native, router=has_router, unavailable_wait_us=5 * SECOND)
    stage.sim._boot()
    stage.go(SECOND)
    follower, client = stage.others(stage.primary())[0], stage.client()
    client.router = stage.sim.router
    judge, verdicts = handshake._judge_opening, [handshake._Verdict.UNREACHED]
    monkeypatch.setattr(
        handshake, "_judge_opening", lambda *args: verdicts.pop() if verdicts else judge(*args)
    )
    stage.acked(stage.incr(follower, client), within_us=SECOND // 2)
    assert stage.lines == [] and not verdicts


@paths
@pytest.mark.parametrize("has_router", [False, True])
def test_command_is_retried_when_its_handshake_with_a_hung_leader_is_given_up(has_router, is_native):
    stage = plain_stage(native=is_native, router=has_router, unavailable_wait_us=5 * SECOND)
    stage.sim._boot()
    stage.go(SECOND)
    primary, client = stage.primary(), stage.client()
    follower, client.router = stage.others(primary)[0], stage.sim.router
    stage.sim.faults.pause([primary])
    stage.acked(stage.incr(follower, client), within_us=SECOND)
    assert stage.lines == []


@pytest.mark.parametrize(("keys", "is_large"), [("a", False), ("aa", False), ("aaa", True), ("aab", True)])
def test_size_of_a_transactions_reply_counts_each_read(keys, is_large):
    pushes = [("RPUSH", key, "v1:[200000]") for key in "abc"]
    check = SimpleNamespace(sim=SimpleNamespace(history=[SimpleNamespace(command="TXN", argument=pushes)]))
    assert SettlementCheck.may_be_large(check, tuple(keys)) == is_large


def test_large_read_does_not_explain_the_lost_reply_of_another_command():
    link = MagicMock(_transaction=[], _keys_read={})
    link._check.links, link._check.may_be_large = {b"session": link}, lambda keys: "large" in keys
    for number, words in enumerate(([b"GET", b"large"], [b"INCR", b"counter"]), 1):
        link._number = number
        _ObservedLink._on_command(link, words[0], words)
    _ObservedLink._on_outcomes(link, Query(b"session", 1, 0, [1, 2]), [REPLY_LOST, b":1\r\n"])
    with pytest.raises(AssertionError, match="a small reply is not recorded"):
        _ObservedLink._on_outcomes(link, Query(b"session", 1, 0, [1, 2]), [REPLY_LOST, REPLY_LOST])
