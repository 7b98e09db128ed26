"""The timeout for engines that load slowly."""

from azimuth.cluster.control import load_progress
from azimuth.cluster.runtime.pb.admin_pb2 import StatusReply


def test_deadline_moves_only_while_an_engine_gets_further_than_before(monkeypatch) -> None:
    now = 0
    monkeypatch.setattr(load_progress, "time", type("Clock", (), {"monotonic": lambda: now}))
    deadline, passed = load_progress.LoadDeadline(15), []
    for loaded in (10, 20, 30, 5, 25):  # the engine restarts after 30
        now += 10
        deadline.observe(
            [StatusReply(node="n", serving="rebuilding", counters={"engine_loaded_bytes": loaded})]
        )
        passed.append(deadline.has_passed)
    assert passed == [False, False, False, False, True]
