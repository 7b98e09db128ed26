"""The commands behind a login that has failed for an outage are not executed, and get a transient error."""

import pytest

from azimuth.cluster.router.poller import Poller
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.sim.model.parser import pack
from tests.sim.forwarding_stage import plain_stage
from tests.sim.regressions.stage import MS, SECOND, Stage


def codes_behind_login(stage, machine, *words):
    """Send a login and the command `words` to `machine`, and return the first word of each reply."""
    wire = stage.wire(machine)
    data = b"".join(pack([word.encode() for word in one]) for one in [("AUTH", WRITER, PASSWORD), words])
    machine.process.guarded(lambda: wire._session.receive(data))
    stage.go(2 * SECOND)
    return [line.split()[0] for line in wire.take().splitlines()]


@pytest.mark.parametrize("words", [("DEL", *"abcdefghijk"), ("SET", "k", "v" * 17_000)], ids=["many", "long"])
def test_command_that_is_too_large_without_a_login_gets_no_protocol_error(words):
    stage = plain_stage(users=True, router=True, primary_wait_us=200 * MS)
    stage.sim._boot()
    stage.sim.faults.pause(stage.others())
    assert codes_behind_login(stage, stage.sim.router, *words) == [b"-LOADING"] * 2


def test_command_gets_no_noauth_from_a_router_that_lacks_the_command_table(monkeypatch):
    monkeypatch.setattr(Poller, "_needs_commands", lambda self, report: False)
    stage = plain_stage(users=True, router=True, primary_wait_us=200 * MS)
    stage.sim._boot()
    assert codes_behind_login(stage, stage.sim.router, "GET", "k") == [b"-LOADING"] * 2


def test_command_does_not_run_as_the_previous_user_at_a_node_that_cannot_check_the_login():
    stage = Stage("counter", users=True, snapshot_bytes=4_000)
    stage.sim._boot()
    follower = stage.others(stage.primary())[0]
    stage.isolate(follower)
    stage.kill(follower)
    follower.wipe()
    stage.start(follower)
    stage.go(SECOND)
    assert codes_behind_login(stage, follower, "PING") == [b"-LOADING", b"-TRYAGAIN"]
