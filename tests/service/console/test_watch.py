"""How the console derives zone states, rates and events from a cluster."""

import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import PolledStatus
from azimuth.cluster.service.console import watch
from azimuth.cluster.service.console.planned_work import allow_for_planned_work
from azimuth.cluster.service.console.watch import History, Rates, zones_of
from azimuth.cluster.service.records import Job
from azimuth.cluster.service.service import Service
from azimuth.cluster.types import NodeId
from tests.service.console.samples import AZS, cluster

pytestmark = pytest.mark.process

Lay = Callable[..., Path]


def state_of(found: dict[str, Any], az: str) -> str:
    return next(str(zone["state"]) for zone in zones_of(found) if zone["id"] == az)


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ([{}, {}, {}], "up"),
        ([{"state": "dead", "alive": False, "role": None}] * 3, "down"),
        ([{"state": "paused", "role": None}] * 3, "paused"),
        ([{"state": "dead", "alive": False, "role": None}, {}, {}], "partly"),
        ([{"role": "rebuilding"}, {}, {}], "catching-up"),
    ],
)
def test_zone_state_follows_its_nodes(changes: list[dict[str, Any]], state: str) -> None:
    found = cluster()
    nodes = [node for shard in found["shards"] for node in shard["nodes"] if node["az"] == "az-b"]
    for node, change in zip(nodes, changes, strict=True):
        node |= change
    assert state_of(found, "az-b") == state
    assert state_of(found, "az-a") == "up"


def test_isolated_zone_is_shown_as_isolated_although_its_nodes_run() -> None:
    assert state_of({**cluster(), "isolated": ["az-c"]}, "az-c") == "isolated"


def test_rate_is_not_negative_after_a_node_restart() -> None:
    rates, node = Rates(), NodeId("0001-001")
    assert [rates.of(node, count, at) for at, count in ((1.0, 500), (3.0, 700), (4.0, 10))] == [0, 100, 0]


def test_history_returns_only_new_events(root: Path, lay: Lay) -> None:
    launcher, history = Launcher(lay(root / "clusters" / "shop")), History()
    file = launcher.node_directory(NodeId("0001-001")) / "events.jsonl"

    def happen(at: str) -> None:
        line = {"timestamp": at, "event": "node_started", "node": "0001-001", "shard": "0001", "version": "1"}
        with open(file, "a", encoding="utf-8") as events:
            events.write(json.dumps(line) + "\n")

    assert history.new(launcher) == []
    happen("2026-01-01T00:00:00+00:00")
    assert [event.event for event in history.new(launcher)] == ["node_started"]
    assert history.new(launcher) == []
    happen("2026-01-01T00:00:09+00:00")
    assert [event.at for event in history.new(launcher)] == ["2026-01-01T00:00:09+00:00"]


def test_watch_becomes_idle_until_something_happens(
    idle_service: Service, lay: Lay, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 1000.0, time=time.time)
    monkeypatch.setattr(watch, "time", clock)
    shop = idle_service.adopt(lay(idle_service.root / "shop"))
    watched = watch.Watch(idle_service, "shop")

    def polls_in(seconds: int) -> int:
        before = len(watched._throughput)
        for _ in range(seconds):
            clock.monotonic = partial(float, clock.monotonic() + 1)
            watched._turn()
        return len(watched._throughput) - before

    assert (polls_in(62), polls_in(60)) == (62, 2)
    watched.poll_now()
    assert (polls_in(61), polls_in(9)) == (61, 0)
    shop.launcher().isolate("az-b", cut=True)
    assert polls_in(3) == 3
    watched._forget()


def test_failure_of_another_shard_is_shown_while_a_shard_is_added(root: Path, lay: Lay) -> None:
    seen = PolledStatus(Launcher(lay(root / "shop")).topology, {}, set(), {}, {})
    job = Job(1, "shop", "shards", {"count": 3}, "running", "", 0)
    for down, verdict in (([], "working"), (["az-b"], "degraded")):
        found = cluster(down) | {"verdict": "down"}
        found["shards"][2] = cluster(AZS)["shards"][2] | {"slots": []}
        allow_for_planned_work(found, seen, job)
        assert (found["verdict"], state_of(found, "az-b")) == (verdict, "down" if down else "up")


def test_removal_of_a_shard_repeats_no_event_of_a_zone(root: Path, lay: Lay) -> None:
    launcher, history = Launcher(lay(root / "shop", shards=2)), History()
    for second, node in enumerate(it for it in launcher.topology.nodes if it.az == "az-b"):
        line = {"timestamp": f"2026-01-01T00:00:0{second}+00:00", "event": "node_lost", "peer": node.id}
        leader = next(it for it in launcher.topology.nodes if it.shard == node.shard and it != node)
        text = json.dumps(line | {"node": leader.id, "shard": node.shard})
        (launcher.node_directory(leader.id) / "events.jsonl").write_text(text + "\n")
    assert [event.event for event in history.new(launcher)] == ["node_lost", "node_lost", "zone_lost"]
    for node in launcher.topology.shards[1].nodes:
        launcher.delete_node(node.id)
    launcher.config_path.write_text(Launcher(lay(root / "smaller")).config_path.read_text())
    assert history.new(Launcher(launcher.directory)) == []
