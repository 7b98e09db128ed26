"""A change of users returns only when no router can read with the earlier permissions."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from azimuth.cluster.access import operations as users
from azimuth.cluster.access.acl import Access
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status

WAITING, EXPIRED = {"awaits_router_leases": 1}, {"awaits_router_leases": 0}


@pytest.mark.parametrize(
    ("nodes", "must_wait"),
    [
        ([("0001", EXPIRED), ("0001", WAITING)], False),
        ([("0001", WAITING), ("0001", WAITING)], True),
        ([("0001", EXPIRED), ("0002", WAITING)], True),
    ],
)
def test_change_waits_until_a_node_of_each_shard_reports_expired_leases(monkeypatch, nodes, must_wait):
    def statuses_with(reports):
        return {
            f"node-{at}": node_status(shard=shard, counters={"access_version": 2, **counters})
            for at, (shard, counters) in enumerate(reports)
        }

    polls = [statuses_with(nodes), statuses_with((shard, EXPIRED) for shard, _ in nodes)]
    launcher = SimpleNamespace(
        config=SimpleNamespace(durability="sync"),
        clock=SleepClock(),
        node_ids=lambda: ["node-0", "node-1"],
        admin=lambda: nullcontext(SimpleNamespace(statuses=lambda _: polls.pop(0))),
    )
    monkeypatch.setattr(users, "_change", lambda *_: Access(2, {}))
    assert users.change_access(launcher, "user delete", {"name": "app"}).behind == ()
    assert len(polls) == (0 if must_wait else 1)


@pytest.mark.parametrize(
    ("action", "shards", "limit_ms", "must_wait"),
    [
        ("user delete", 1, 10_000, True),
        ("user update", 2, 10_000, True),
        ("user create", 1, 10_000, False),
        ("user delete", 3, 10_000, False),
        ("user delete", 1, 0, False),
    ],
)
def test_revocation_waits_until_a_silent_node_is_stale(monkeypatch, action, shards, limit_ms, must_wait):
    status = node_status(shard="0001", counters={"access_version": 2, "stale_after_ms": limit_ms})
    launcher = SimpleNamespace(
        config=SimpleNamespace(durability="sync"),
        clock=SleepClock(),
        topology=SimpleNamespace(shards=range(shards)),
        node_ids=lambda: ["node-0", "node-1"],
        admin=lambda: nullcontext(SimpleNamespace(statuses=lambda _: {"node-0": status})),
    )
    monkeypatch.setattr(users, "_change", lambda *_: Access(2, {}))
    began_s = launcher.clock.monotonic()
    changed = users.change_access(launcher, action, {"name": "app"})
    assert changed.behind == ("node-1",) and changed.are_behind_stale == must_wait
    assert (launcher.clock.monotonic() - began_s >= 12) == must_wait
