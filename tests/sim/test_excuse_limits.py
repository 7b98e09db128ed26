"""Each excuse ends where its reason ends. A test plants a bug, or shows a check a wrong outcome, beside a
reason that concerns another node, key or time."""

from collections import Counter
from types import SimpleNamespace

import pytest

from azimuth.cluster.front.forwarding.protocol import INTRODUCTION
from azimuth.cluster.front.session import closing
from azimuth.cluster.front.session.outage_wait import OutageWait
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.settlement.protocol import NEXT, SESSION
from azimuth.cluster.node.messages.relay import Relay
from azimuth.cluster.node.messages.relay_positions import RelayPositions
from azimuth.cluster.raft.messages import RequestVote
from azimuth.cluster.router import routing_table
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.archive.checker import RestoreChecker
from azimuth.cluster.sim.archive.history import Execution, Write
from azimuth.cluster.sim.invariants.abandoned_commands import ABANDONED
from azimuth.cluster.sim.invariants.pipeline_waits import PipelineWait
from azimuth.cluster.sim.invariants.settlement import UNSETTLED
from azimuth.cluster.sim.kernel.config import ReferenceLoad, SimConfig, WorkloadConfig
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.reference_client import ReferenceClient
from azimuth.cluster.sim.simulation import Broken, Simulation
from azimuth.cluster.sim.waiting_client import check_wait
from tests.sim.forwarding_stage import connect_through_follower, plain_stage
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage

pytestmark = pytest.mark.nightly

OTHER_SHARD = "0002"
KEY = b"connection key 1"
LOADING = b"-LOADING The shard has no serving primary\r\n"
both = pytest.mark.parametrize("has_reason", [False, True])


def booted(stage):
    stage.sim._boot()
    stage.go(200 * MS)
    return stage


def kinds(stage):
    return [violation.kind for violation in stage.sim.violations]


def move_slot(stage, key):
    """Move the slot of `key` from the first shard to the second."""
    slot, primary = key_slot(key.encode()), stage.primary()
    primary.process.guarded(lambda: stage.node(primary).move_slots([slot], OTHER_SHARD))
    assert stage.until(lambda: stage.sim.owner(slot) == OTHER_SHARD, "the move")


def observed_link(stage, follower, reply):
    """Return a connection of client 9 from `follower` to the primary, whose handshake has got `reply`."""
    link = stage.sim.settlement.observe_link(follower.process, stage.primary().id)
    link.on_request(pack([INTRODUCTION, b"token", b"1", b"client-9"]) + pack([SESSION, KEY]))
    link.on_reply(b"+OK\r\n+%b\r\n" % reply)
    return link


# -- forwarders --------------------------------------------------------------------------------------------


@both
@pytest.mark.parametrize("has_router", [False, True])
def test_outage_excuses_an_error_only_after_the_whole_wait(has_router, has_reason, monkeypatch):
    if not has_reason:
        monkeypatch.setattr(OutageWait, "time_left_us", lambda self, shard, wait_us: wait_us * 3 // 4)
    stage = plain_stage(router=has_router, primary_wait_us=SECOND)

    def script():
        client, follower, primary, other = connect_through_follower(stage)
        stage.kill(primary, other)
        stage.go(200 * MS)
        stage.done(stage.incr(follower, client))

    assert ["answered LOADING" in line for line in stage.play(script)] == [True] * (not has_reason)


@pytest.mark.parametrize(
    ("command", "outage_ms", "is_excused"),
    [("TAKE", 1_700, True), ("TAKE", 1_000, False), ("PUSH", 1_700, False)],
)
def test_lasting_outage_excuses_an_early_disconnect_only_of_a_blocked_client(command, outage_ms, is_excused):
    stage = booted(plain_stage())
    stage.go(2 * SECOND)
    follower = stage.others(stage.primary())[0]
    stage.isolate(follower)
    stage.go(outage_ms * MS)
    op = Op(-1, 9, "queue", command, "k", None, stage.sim.world.now - 100 * MS)
    follower.process.log.debug(closing.EVENT, address="client-9", reason="no_primary")
    stage.sim.settlement.on_disconnected(follower.id, "client-9", op)
    assert kinds(stage) == [UNSETTLED] * (not is_excused)


@both
def test_short_wait_excuses_an_error_only_during_a_handshake(has_reason):
    stage = booted(plain_stage(unavailable_wait_us=20 * MS))
    check, follower = stage.sim.settlement, stage.others(stage.primary())[0]
    link = check.observe_link(follower.process, stage.primary().id)
    link.on_request(pack([INTRODUCTION, b"token", b"1", b"client-9"]) + pack([SESSION, b"key"]))
    if not has_reason:
        link.on_reply(b"+OK\r\n+bound 1 1\r\n")
    stage.go(3 * SECOND)
    check.waits[follower.id, "client-9"] = PipelineWait(follower.process)
    op = SimpleNamespace(began_us=stage.sim.world.now, number=0)
    stage.go(30 * MS)
    check.on_error(follower.id, "client-9", op, "LOADING", lambda: ([[b"GET", b"k"]], 0))
    assert kinds(stage) == [UNSETTLED] * (not has_reason)


@both
def test_member_with_a_higher_term_excuses_no_outage_of_a_router(has_reason, monkeypatch):
    """The router has a reason to use the primary again once enough reports have confirmed it."""
    if not has_reason:
        monkeypatch.setattr(routing_table, "CONFIRMING_REPORTS", 1 << 30)
    stage = plain_stage(router=True, primary_wait_us=SECOND)

    def script():
        client, follower, primary, other = connect_through_follower(stage)
        stage.isolate(other)
        stage.go(1_500 * MS)
        raft = stage.raft(primary)
        request = RequestVote(raft.term + 1, 0, 0, pre_vote=False, transfer=True)
        stage.sim._deliver(follower.id, other.id, request)
        stage.go(150 * MS)
        assert stage.raft(other).term > raft.term
        stage.acked(stage.incr(follower, client))

    assert ["answered LOADING" in line for line in stage.play(script)] == [True] * (not has_reason)


@both
def test_outage_of_one_shard_excuses_no_error_for_another(has_reason):
    stage = booted(Stage("counter", shards=2, router=True, primary_wait_us=SECOND, op_timeout_us=8 * SECOND))
    sim, client = stage.sim, stage.client()
    client.router = sim.router
    stage.go(SECOND)
    sim.faults.pause([machine for machine in sim.machines_in_order if machine.shard == OTHER_SHARD])
    key = f"{{{sim.tags[OTHER_SHARD if has_reason else SHARD]}}}counter0"
    stage.begin("counter", Request(SHARD, "INCR", key, None, (("INCR", key),)), None, client)
    sim.faults.pause([sim.router])
    stage.go(SECOND)
    client._connections[sim.router.id].write(b"-CLUSTERDOWN The shard has no serving primary\r\n")
    assert kinds(stage) == [UNSETTLED] * (not has_reason)


@both
def test_former_primary_may_disconnect_its_client_only_for_its_lost_engine(has_reason):
    stage = booted(plain_stage())
    primary, op = stage.primary(), Op(-1, 9, "counter", "INCR", "k", None, stage.sim.world.now)
    stage.isolate(primary)
    stage.until(lambda: not stage.node(primary).serves, "it steps down")
    reason = "own_engine_lost" if has_reason else "outcome_unknown"
    primary.process.log.debug(closing.EVENT, address="client-9", reason=reason)
    stage.sim.settlement.on_disconnected(primary.id, "client-9", op)
    assert kinds(stage) == [UNSETTLED] * (not has_reason)


@both
def test_node_that_may_lack_users_may_disconnect_a_client_only_for_its_login(has_reason):
    stage = booted(plain_stage(users=True))
    follower = stage.others(stage.primary())[0]
    stage.node(follower).inner.users.has_caught_up = False
    reason = "access_ended" if has_reason else "outcome_unknown"
    follower.process.log.debug(closing.EVENT, address="client-9", reason=reason)
    stage.sim.settlement.on_disconnected(follower.id, "client-9", None)
    assert kinds(stage) == [UNSETTLED] * (not has_reason)


@both
def test_restarting_engine_of_a_follower_excuses_an_error_only_if_it_must_check_logins(has_reason):
    stage = booted(plain_stage(users=has_reason, engine_boot_us=500 * MS))
    client, follower, *_ = connect_through_follower(stage)
    stage.sim.faults.kill_engine(follower)
    stage.until(lambda: not stage.node(follower).settled, "the engine is lost")
    stage.incr(follower, client)
    client._connections[follower.id].write(LOADING)
    assert kinds(stage) == [UNSETTLED] * (not has_reason)


@both
def test_abandoned_write_that_has_not_waited_for_long_may_only_be_sent_for_the_first_time(has_reason):
    sim = Simulation(SimConfig(seed=1, shards=1, plain=True))
    (follower, former, leader), write = sim.machines, [b"SET", b"k", b"v1"]
    abandoned = sim.settlement.abandoned
    if not has_reason:
        abandoned.on_forwarded(follower, former, write)
    abandoned.on_client_gone(follower, pack(write), sim.world.now)
    sim.go(100 * MS)
    abandoned.on_forwarded(follower, leader, write)
    assert [violation.kind for violation in sim.violations] == [ABANDONED] * (not has_reason)


# -- clients -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_behind", "replies", "is_excused"),
    [
        (True, b"-WRONGPASS invalid\r\n-NOAUTH required\r\n", True),
        (False, b"-WRONGPASS invalid\r\n-NOAUTH required\r\n", False),
        (False, b"+OK\r\n-NOAUTH required\r\n", False),
        (True, LOADING + b"-NOAUTH required\r\n", False),
    ],
)
def test_only_a_node_that_is_behind_may_deny_a_valid_login(is_behind, replies, is_excused):
    stage = booted(Stage("counter", users=True))
    follower, client = stage.others(stage.primary())[0], stage.client()
    if is_behind:
        stage.isolate(follower)
        stage.kill(follower)
        follower.wipe()
        stage.start(follower)
    stage.incr(follower, client)
    client._connections[follower.id].write(replies)
    assert kinds(stage) == ["unexpected_error"] * (not is_excused)


def reference_client(stage):
    """Return a reference client that has just sent a pipeline, and a key in the first shard."""
    client = ReferenceClient(stage.sim, 0, None, ReferenceLoad(1, 1, 1, 1), ["tag"])
    next(client._send([]))
    return client, stage.key("counter")


@pytest.mark.parametrize("cause", [None, "time", "jump", "failover"])
def test_key_may_be_missing_only_if_its_ttl_may_be_over(cause):
    stage = booted(Stage("counter"))
    (client, key), primary = reference_client(stage), stage.primary()
    client._check(("SET", key, "a", "PX", "490"), b"OK", is_known=True)
    stage.go(500 * MS if cause == "time" else 10 * MS)
    if cause == "jump":
        primary.clock.jump_wall(SECOND)
    elif cause == "failover":
        stage.isolate(primary)
        stage.primary(but=primary)
    client._check(("GET", key), None, is_known=True)
    assert kinds(stage) == ["wrong_reply"] * (cause is None)


@pytest.mark.parametrize("event", ["own primary", "own slot", "replica", "other primary", "other slot"])
def test_watch_may_be_lost_only_with_the_primary_of_its_key(event):
    stage = booted(Stage("counter", shards=2))
    (client, key), sim = reference_client(stage), stage.sim
    machines = {
        "own primary": stage.primary(),
        "replica": stage.others(stage.primary())[0],
        "other primary": sim.primary_of(OTHER_SHARD),
    }
    if event in machines:
        sim.faults.kill_engine(machines[event])
        stage.go(SECOND)
    else:
        other = next(name for name in "abcdefgh" if sim.owner(key_slot(name.encode())) == SHARD)
        move_slot(stage, key if event == "own slot" else other)
    assert client._may_lose([key]) == event.startswith("own")


def test_subscriber_in_cluster_mode_may_miss_no_message_while_no_role_changes(monkeypatch):
    on_messages = Subscriber.on_messages

    def drop_some(subscriber, data):
        if not data.endswith((b"3\r\n", b"7\r\n")):
            on_messages(subscriber, data)

    config = SimConfig(
        1, shards=1, duration_us=SECOND, workloads=(WorkloadConfig("message", 6, 200.0, keys=1),)
    )
    outcome = Simulation(config).run()
    assert outcome.violations == [] and outcome.marks["cluster_subscriber_checked"]
    monkeypatch.setattr(Subscriber, "on_messages", drop_some)
    assert "although it stayed connected" in Simulation(config).run().violations[0].text


def test_message_of_another_shard_may_not_be_late(monkeypatch):
    workloads = (
        WorkloadConfig("register", 1, 5.0, keys=1),
        WorkloadConfig("broadcast", 3, 200.0, keys=2, depth=4),
    )
    config = SimConfig(2, shards=2, router=True, duration_us=600 * MS, workloads=workloads)
    on_publication = RelayPositions.on_publication

    def delayed(self, *args):
        self._context.call_later(30 * MS, lambda: on_publication(self, *args))

    monkeypatch.setattr(RelayPositions, "on_publication", delayed)
    outcome = Simulation(config).run()
    assert outcome.violations == [] and not any(op.may_be_given_up for op in outcome.history)
    monkeypatch.setattr(Relay, "after_relay", lambda self, offset, callback: callback())
    assert any("which had ended before" in one.text for one in Simulation(config).run().violations)


def test_message_for_a_routers_subscriber_has_no_excuse_if_only_another_shard_misses_it(monkeypatch):
    workloads = (WorkloadConfig("broadcast", 3, 20.0, keys=1),)
    config = SimConfig(
        1, shards=2, router=True, duration_us=5 * SECOND, op_timeout_us=8 * SECOND, workloads=workloads
    )
    on_publication = RelayPositions.on_publication

    def only_at_first_shard(self, *args):
        if self._context.shard.id == SHARD:
            on_publication(self, *args)

    monkeypatch.setattr(RelayPositions, "on_publication", only_at_first_shard)
    history = Simulation(config).run().history
    assert {op.may_be_given_up for op in history if op.client < 3} - {None} == {False}  # the routed clients


# -- the cluster -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damaged", [["0001-001", "0002-002"], ["0001-001", "0001-002"]])
def test_shard_with_an_undamaged_quorum_must_serve_whatever_other_shards_have_lost(damaged, monkeypatch):
    sim = booted(Stage("register", shards=2)).sim
    for node in damaged:
        sim.machines[node].disk.damages += 1
    monkeypatch.setattr(sim, "_serves", lambda shard: shard != OTHER_SHARD)
    with pytest.raises(Broken):
        sim._liveness_phase()
    assert sim.violations[0].text.startswith(f"{OTHER_SHARD} had no primary")


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("is_older", [False, True])
def test_backoff_of_one_engine_excuses_a_delay_only_if_the_other_is_too_old(is_older, is_stopped):
    stage = booted(Stage("counter"))
    primary = stage.primary()
    follower = stage.others(primary)[0]
    stage.node(primary).replica.is_backing_off = True
    if is_older:
        follower.engine_version = "model 9.0"
    if is_stopped:
        stage.node(follower).replica.outdated = "is too old"
    assert (SHARD in stage.sim._shards_backing_off([primary, follower])) == (is_older and is_stopped)
    assert not stage.sim._shards_backing_off([follower])


@both
def test_transfer_may_be_restarted_only_for_a_new_leader_of_its_own_shard(has_reason):
    stage = booted(Stage("counter", shards=2))
    sim, primary = stage.sim, stage.primary()
    stage.kill(primary)
    stage.primary(but=primary)
    follower = stage.others(primary)[0].id if has_reason else "0002-001"
    sim.trace.event(follower, "snapshot_transfer_replaced", {})
    assert (sim.safety.needless_transfers() is None) == has_reason


@both
def test_restore_may_be_off_only_as_far_as_a_clock_was(has_reason):
    write = Write(0, 0, Execution(1, b"", 0, 5_000 if has_reason else 5_001), False, False)
    histories = {SHARD: SimpleNamespace(writes=[write], epoch_at=lambda offset, slot: 0)}
    replay = SimpleNamespace(shard=SHARD, slots=((0, 0),), offset=1)
    plan = SimpleNamespace(replays=[replay], time_ms=0, complete_ms=0)
    texts = list(RestoreChecker(histories, None, 5_000, Counter())._check_time(plan))
    assert texts == ["it includes a write to slot 0 at 5001"] * (not has_reason)


def test_connection_may_not_be_unbound():
    stage = booted(plain_stage())
    follower = stage.others(stage.primary())[0]
    link = observed_link(stage, follower, b"unbound")
    link.on_request(pack([b"INCR", b"k"]))
    link.on_closed()
    follower.process.log.debug(closing.EVENT, address="client-9", reason="cannot_settle")
    stage.sim.settlement.on_disconnected(follower.id, "client-9", None)
    assert kinds(stage) == [UNSETTLED]


def test_write_may_not_be_sent_again_without_its_number():
    stage = plain_stage("list")

    def script():
        primary, write = stage.primary(), pack([b"RPUSH", stage.key("list").encode(), b"v1"])
        follower = stage.others(primary)[0]
        observed_link(stage, follower, b"bound 1 1").on_request(pack([NEXT, b"1"]) + write)
        observed_link(stage, follower, b"bound 1 1").on_request(write)
        assert stage.acked(stage.rpush(primary)).argument == "v1"

    assert ["behind no record" in line for line in stage.play(script)] == [True]


def test_wait_may_not_count_a_stale_replica():
    stage = booted(Stage("counter"))
    assert check_wait(stage.sim, stage.primary(), 1 << 30, 2) is not None
