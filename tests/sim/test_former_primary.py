"""A forwarder does not wait for ever because of outdated knowledge of a primary."""

import pytest

from azimuth.cluster.forwarder.forwarder import LIVE_PRIMARY_US
from tests.sim.forwarding_stage import connect_through_follower, plain_stage
from tests.sim.regressions.stage import MS, SECOND
from tests.support.unbound import leave_connections_unbound

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("has_router", [False, True])
@pytest.mark.parametrize("is_elected_again", [False, True])
def test_blocked_client_of_an_unbound_connection_gets_indoubt(is_elected_again, has_router, monkeypatch):
    leave_connections_unbound(monkeypatch)
    stage = plain_stage(router=has_router, primaries_return_after_us=60 * SECOND)
    stage.sim._boot()
    stage.go(SECOND)
    primary = stage.primary()
    follower, other = stage.others(primary)
    wire, replies = stage.wire(stage.sim.router or follower), []
    wire.write = replies.append
    wire.send("BLPOP", "empty", "0")
    stage.go(100 * MS)
    if is_elected_again:
        stage.isolate(other)
        stage.cut(primary, follower)
        stage.incr(primary)
        stage.go(20 * MS)  # the primary now has the longest log
    stage.kill(primary, power=True)
    stage.sim.network.repair(primary.id, follower.id)
    if not is_elected_again:
        stage.isolate(primary)
    stage.start(primary)
    assert (stage.primary() is primary) == is_elected_again
    stage.heal()
    assert stage.until(lambda: b"-INDOUBT " in b"".join(replies), "the error", LIVE_PRIMARY_US + SECOND)


def test_router_notices_a_restart_that_precedes_the_next_election(monkeypatch):
    leave_connections_unbound(monkeypatch)
    stage = plain_stage(router=True, primaries_return_after_us=60 * SECOND)
    stage.sim._boot()
    stage.go(SECOND)
    primary = stage.primary()
    follower, other = stage.others(primary)
    wire, replies = stage.wire(stage.sim.router), []
    wire.write = replies.append
    wire.send("BLPOP", "empty", "0")
    stage.go(100 * MS)
    for pair in ((primary, follower), (primary, other), (follower, other)):
        stage.cut(*pair)
    stage.kill(primary, power=True)
    stage.start(primary)
    stage.go(2 * SECOND)
    assert primary.id in stage.sim.router.process.router.routes.reports and not replies
    stage.sim.network.repair(follower.id, other.id)
    assert stage.primary() is not primary
    assert stage.until(lambda: b"-INDOUBT " in b"".join(replies), "the error", SECOND)


def test_router_uses_its_primary_again_beside_an_isolated_member_with_a_newer_term():
    stage = plain_stage(router=True)

    def script():
        client, follower, primary, _ = connect_through_follower(stage)
        term = stage.raft(primary).term
        primary.process.guarded(lambda: stage.node(primary).transfer(follower.id))
        stage.until(lambda: stage.raft(follower).term > term, "the follower is a candidate")
        stage.isolate(follower)
        stage.go(SECOND // 2)
        assert stage.primary() is primary and stage.raft(primary).term == term
        stage.acked(stage.incr(follower, client), within_us=SECOND)

    assert stage.play(script) == []
