"""Gray failures on real nodes: the handover, what `status`, `events` and `metrics` report, and clock skew."""

import os
import signal
import threading
from contextlib import closing, contextmanager, suppress

import pytest

from azimuth.cluster.control.monitoring.events import read_history
from azimuth.cluster.live.scenario_run import LiveRun
from tests.e2e.raw import Connection
from tests.scenario.result.runs import scenario, step
from tests.support.programs import azimuth
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

SPIN = "local t = redis.call('TIME')[1]; repeat until redis.call('TIME')[1] - t >= 2"


@contextmanager
def stalling(pid):
    """Stop the process `pid` for seconds at a time, but never for so long that it counts as hung."""
    over = threading.Event()

    def stall():
        with suppress(ProcessLookupError):
            while not over.wait(0.01):
                os.kill(pid, signal.SIGSTOP)
                over.wait(2.7)
                os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=stall)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def messages(cluster):
    return "\n".join(event.message for event in read_history(cluster.launcher))


@pytest.mark.feature("operate/gray-failures")
def test_primary_with_a_stalling_engine_is_reported_and_hands_over(make_cluster):
    cluster = make_cluster(shards=1)
    cluster.wait_caught_up()
    old = cluster.primary()
    client = cluster.client()
    cluster.try_until_acked(client, "SET", "key", "before")
    with stalling(cluster.engine_pid(old)):
        wait_until(lambda: f"{old}: its engine is slow" in cluster.overview()["reason"], "status names it")
        assert f'azimuth_slow_engine{{az="{cluster.az_of(old)}",node="{old}",shard="0001"}} 1' in azimuth(
            cluster, "metrics"
        )
        cluster.primary(but=old)
        assert cluster.try_until_acked(client, "GET", "key") in ("before", b"before")
    wait_until(lambda: cluster.overview()["verdict"] == "ok", "the engine has recovered")
    assert f"The engine of node {old} is slow" in messages(cluster)


def test_edit_of_cluster_toml_turns_the_handover_off_and_on(make_cluster):
    cluster = make_cluster(shards=1)
    cluster.wait_caught_up()
    old, path = cluster.primary(), cluster.launcher.directory / "cluster.toml"
    text = path.read_text()
    path.write_text("auto_handover = false\n" + text)
    with stalling(cluster.engine_pid(old)):
        wait_until(lambda: "its engine is slow" in cluster.overview()["reason"], "status names it")
        uptime_ms = cluster.admin.statuses([old])[old].uptime_ms
        wait_until(lambda: cluster.admin.statuses([old])[old].uptime_ms > uptime_ms + 3000, "more rounds")
        assert "Planned failover" not in messages(cluster)
        path.write_text(text)
        cluster.primary(but=old)
    assert "the primary's engine is too slow" in messages(cluster)


def test_slow_commands_of_a_client_cause_no_report_and_no_handover(make_cluster):
    cluster = make_cluster(shards=1)
    cluster.wait_caught_up()
    with closing(Connection(cluster.address(cluster.primary()))) as client:
        for _ in range(7):
            assert client.call("EVAL_RO", SPIN, 0) is None
    assert "slow" not in messages(cluster)


@pytest.mark.parametrize(("action", "delay_ms"), [("disk_slow", 400), ("slow", 200)])
def test_primary_with_a_slow_disk_or_slow_links_hands_over(action, delay_ms):
    record = LiveRun(scenario(step(1000, action, "primary:0001", delay_ms=delay_ms), ms=14_000), seed=1).run()
    assert record.result().held, record.result()
    assert {event.node for event in record.events if event.what == "member_slow"} == {*record.steps[0].nodes}
    assert record.result().failovers >= 1


def test_failover_to_a_node_whose_clock_is_ahead_is_refused():
    # A jump ahead on the replicas would also end their election timeouts, and one of them could be elected.
    steps = step(200, "clock_jump", "primary:0001", jump_ms=-600_000), step(5000, "transfer", "shard:0001")
    result = LiveRun(scenario(*steps, ms=7000), seed=1).run().result()
    assert [each.status for each in result.steps] == ["done", "no_effect"], result
