"""The events of many nodes merge into one ordered history without duplicates, in whatever order they are
read."""

import json
import random
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import free_base_port
from azimuth.cluster.control.monitoring.events import merge_events, parsed
from azimuth.cluster.runtime.logs import events
from azimuth.cluster.runtime.logs.events import read_events
from azimuth.cluster.runtime.logs.rotating_file import LineFile
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import Az
from tests.cli.in_process import azimuth
from tests.support.topologies import make_topology

AZS = (Az("az-a"), Az("az-b"), Az("az-c"))
TOPOLOGY = make_topology(azs=AZS, host="h", base_port=1000)
A, B, C = (node.id for node in TOPOLOGY.nodes)


def line(at: int, node: str, event: str, **more: object) -> dict[str, object]:
    return {
        "timestamp": f"2026-01-01T00:00:{at:02}Z", "node": node, "shard": "0001", "event": event, **more
    }  # fmt: skip


def serving(at: int, node: str, old: str, new: str, term: int) -> dict[str, object]:
    return line(at, node, "serving_changed", old=old, new=new, term=term)


def test_planned_failover_uses_the_messages_of_memorydb() -> None:
    lines = [
        serving(1, A, "promoting", "primary", 1),
        line(5, A, "failover_started", to=B, reason="requested"),
        serving(6, A, "primary", "demoting", 2),
        serving(7, A, "demoting", "rebuilding", 2),  # it learns of the new term before the new primary serves
        serving(7, A, "rebuilding", "replica", 2),
        serving(8, B, "promoting", "primary", 2),
    ]
    expected = [
        f"Node {A} is the primary of shard 0001",
        f"Planned failover of shard 0001 to node {B} started: an operator's command requested it",
        f"Failover from primary node {A} to replica node {B} completed",
        f"Node {A} is no longer the primary, and reloads its data to become a replica",
        f"Finished recovery for nodes {A}",
    ]
    for seed in range(10):
        mine = [each for each in lines if each["node"] == A]
        others = [each for each in lines if each["node"] == B]
        order = random.Random(seed).sample([mine, others], 2)
        assert [event.message for event in merge_events([*order[0], *order[1]], TOPOLOGY)] == expected


def messages(*lines: dict[str, object]) -> list[str]:
    return [event.message for event in merge_events(lines, TOPOLOGY)]


def test_reverted_change_of_members_is_an_event() -> None:
    assert "membership_reverted" in events.NOTABLE
    assert messages(line(1, A, "membership_reverted", voters=[A, B, C])) == [
        f"Node {A} found no successor, and cancelled the change that would remove it"
    ]


@pytest.mark.parametrize(
    ("logged", "reason"),
    [
        ({"reason": "zone_balance"}, ": the primary moves back to balance the zones"),
        ({"reason": "preferred_region"}, ": the primary moves to the preferred region"),
        ({"reason": "shutdown"}, ": the primary is shutting down"),
        ({}, ""),
    ],
)
def test_planned_failover_names_its_reason(logged: dict[str, str], reason: str) -> None:
    assert messages(line(1, A, "failover_started", to=B, **logged)) == [
        f"Planned failover of shard 0001 to node {B} started{reason}"
    ]


def test_first_start_is_no_recovery_but_a_restart_is() -> None:
    def start(at: int) -> list[dict[str, object]]:
        return [serving(at, A, "booting", "rebuilding", 0), serving(at + 1, A, "rebuilding", "replica", 1)]

    assert messages(*start(1)) == []
    assert messages(*start(1), *start(5)) == [f"Recovering nodes {A}", f"Finished recovery for nodes {A}"]


def test_orderly_stop_is_no_lost_zone_and_a_cluster_restart_is_no_failover() -> None:
    assert messages(line(1, A, "node_stopped", exit_code=0), line(6, B, "node_lost", peer=A)) == [
        f"Node {A} stopped", f"Node {A} does not answer because it was stopped", "Zone az-a was stopped"
    ]  # fmt: skip
    assert messages(line(1, A, "node_stopped", exit_code=1), line(6, B, "node_lost", peer=A)) == [
        f"Node {A} stopped, exit code 1", f"Node {A} does not answer", "Zone az-a is lost"
    ]  # fmt: skip
    stops = [line(2, node, "node_stopped", exit_code=0) for node in (A, B, C)]
    first, second = serving(1, A, "promoting", "primary", 1), serving(9, B, "promoting", "primary", 2)
    assert messages(first, *stops, second)[-1] == f"Node {B} is the primary of shard 0001"


def test_daily_snapshot_is_reported_only_when_it_was_made() -> None:
    assert messages(
        line(1, A, "daily_snapshot_failed", reason="no space"),
        line(2, A, "daily_snapshot", made=True),
        line(3, B, "daily_snapshot", made=False),
    ) == ["The daily snapshot failed: no space", "The daily snapshot was made"]


def test_lost_zone_is_reported_once_although_each_new_leader_logs_it() -> None:
    lines = [
        line(1, B, "node_lost", peer=A),
        line(3, C, "node_lost", peer=A),
        line(5, C, "node_found", peer=A),
    ]
    assert [event.event for event in merge_events(lines, TOPOLOGY)] == [
        "node_lost", "zone_lost", "node_found", "zone_found", "zone_recovered"
    ]  # fmt: skip


def test_zone_is_back_when_its_last_node_answers() -> None:
    topology = make_topology(shards=2)
    first, second = (node.id for node in topology.nodes if node.az == "az-a")
    kinds = [("node_lost", first), ("node_lost", second), ("node_found", first), ("node_found", second)]
    kinds += [("node_lost", first), ("node_found", first)]  # one node is not the zone
    history = merge_events([line(at, B, kind, peer=peer) for at, (kind, peer) in enumerate(kinds)], topology)
    assert [(event.at[-3:], event.message) for event in history if event.event.startswith("zone")] == [
        ("01Z", "Zone az-a is lost"),
        ("02Z", "Zone az-a is coming back"),
        ("03Z", "Zone az-a is back"),
    ]


def test_series_of_flushes_hides_no_other_event(tmp_path: Path) -> None:
    launcher = Launcher(tmp_path)
    launcher.create(ClusterConfig(make_topology(base_port=free_base_port(1, 2, AZS))))
    history = events.History(launcher.node_directory(A))

    def flush(second: int, user: str = "tests") -> None:
        fields = {"command": "FLUSHDB", "user": user, "address": "x" * 5000, "before_ms": 0}
        history.note("flushed", json.dumps(line(0, A, "flushed", began_ms=second * 1000, **fields)))
        history.flush()

    history.note("node_started", json.dumps(line(0, A, "node_started")))
    for second in range(3 * events.BYTES_MAX // 5000):  # enough to rotate a file twice
        flush(second)
    flush(301, "operator")
    flush(1000)
    listed = azimuth("events", "--dir", str(tmp_path), "--json").stdout.splitlines()
    shown = azimuth("events", "--dir", str(tmp_path))
    assert len(listed) > 50 and "--json lists each" in shown.stderr
    assert [text.split()[1:5] for text in shown.stdout.splitlines()] == [
        *(["FLUSHDB", "by", "user", user] for user in ("tests", "operator", "tests")),
        ["Node", A, "started,", "version"],
    ]


def test_events_after_a_torn_line_are_read(tmp_path: Path) -> None:
    path = tmp_path / events.NAME
    LineFile(path, 1000).add(json.dumps(line(1, A, "node_stopped", exit_code=0)))
    with open(path, "ab") as file:
        file.write(b'{"timestamp": "20')
    later = LineFile(path, 1000)
    later.add(json.dumps(line(2, A, "node_started")))
    assert [event.event for event in merge_events(parsed(read_events(tmp_path)), TOPOLOGY)] == [
        "node_stopped", "node_started"
    ]  # fmt: skip
    for _ in range(50):
        later.add(json.dumps(line(3, A, "node_started")))
    assert 500 < len(read_events(tmp_path)) < 2300, "it grows for ever, or forgets everything"
    LineFile(tmp_path / "missing" / "file", 1000).add("{}")  # a failed write must not stop the node


def test_lines_that_are_not_events_are_skipped() -> None:
    assert list(parsed(b'[]\n{}\n"x"\n{"event": "node_started"}\n\xff\xfe\n\n')) == []
