"""Which nodes an upgrade restarts, and the refusal of downgrades."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations import upgrade
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.unfinished import ROTATION, UPGRADE, unfinished_cluster_changes
from azimuth.cluster.operations.upgrade import Upgraded, _ask_again, check_no_step_back, is_old
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

NEW = "Valkey 9.1.2"


def node(version: str, engine: str) -> NodeStatus:
    return node_status(node="0001-002", version=version, engine_version=engine)


@pytest.mark.parametrize(
    ("version", "engine", "old"),
    [
        ("0.2.0", "Valkey 9.1.2", False),
        ("0.2.0", "", False),  # journal-only
        ("0.1.0", "Valkey 9.1.2", True),
        ("0.2.0", "Valkey 9.1.1", True),
    ],
)
def test_node_with_another_version_or_engine_is_restarted(version: str, engine: str, old: bool) -> None:
    assert is_old(node(version, engine), Upgraded("0.2.0", "Valkey 9.1.2")) is old


def test_downgrade_is_refused_with_the_reason() -> None:
    for version, engine in (("0.1.0", ""), ("0.2.0.dev0", "Valkey 9.1.2"), ("0.2.0", "Redis 7.2.4")):
        check_no_step_back([node(version, engine)], "0.2.0", "Valkey 9.1.1")
    with pytest.raises(ConfigError, match=r"0001-002 runs version 0\.10\.0, and 0\.2\.0 is installed"):
        check_no_step_back([node("0.2.0", ""), node("0.10.0", "")], "0.2.0", "Valkey 9.1.2")
    with pytest.raises(ConfigError, match=r"Valkey 9\.1\.2, and Valkey 9\.0\.4 could not apply"):
        check_no_step_back([node("0.2.0", "Valkey 9.1.2")], "0.2.0", "Valkey 9.0.4")


def test_only_a_failed_engine_beside_an_older_primary_may_go_back() -> None:
    def member(name, engine, serving, deaths=0):
        counters = {"engine_deaths": deaths}
        return node_status(
            node=name, version="0.2.0", engine_version=engine, serving=serving, counters=counters
        )

    primary, failed = member("0001-001", "Valkey 9.0.3", "primary"), member("0001-002", NEW, "booting", 3)
    check_no_step_back([primary, failed], "0.2.0", "Valkey 9.0.3")
    for answers in (
        [failed],
        [primary, member("0001-002", NEW, "replica", 3)],
        [primary, member("0001-002", NEW, "rebuilding")],
        [member("0001-001", NEW, "primary"), failed],
    ):
        with pytest.raises(ConfigError, match="could not apply"):
            check_no_step_back(answers, "0.2.0", "Valkey 9.0.3")


@pytest.mark.parametrize(
    ("version", "engine", "is_other_file", "is_tried"),
    [
        ("0.2.0", NEW, False, False),
        ("0.2.0", NEW, True, True),
        ("0.2.0", "Valkey 9.0.3", False, True),
        ("0.1.0", "Valkey 9.0.3", True, True),
        ("0.1.0", "Valkey 9.0.3", False, False),  # it would replay its log on the replaced executable
    ],
)
def test_which_nodes_send_a_snapshot_for_the_trial(version, engine, is_other_file, is_tried) -> None:
    answers = [
        node_status(version=version, engine_version=engine, serving=it) for it in ("replica", "booting")
    ]
    sources = upgrade.trial_sources(answers, Upgraded("0.2.0", NEW), is_other_file=is_other_file)
    assert sources == answers[:is_tried]


def test_status_names_the_commands_that_finish_an_upgrade_and_a_key_rotation():
    def commands(begun, *versions):
        return [it.finish for it in unfinished_cluster_changes(begun, set(versions), "file:a key")]

    assert commands([], "0.7.0") == []
    assert commands([UPGRADE], "0.7.0") == commands([], "0.6.0", "0.7.0") == ["azimuth upgrade"]
    assert commands([ROTATION], "0.7.0") == ["azimuth keys rotate --to 'file:a key'"]


def test_supervised_node_that_needs_two_seconds_for_each_answer_is_not_taken_for_stopped() -> None:
    topology, clock = make_topology(shards=1), SleepClock()

    def statuses(nodes, timeout_s=1.0):
        clock.sleep(min(timeout_s, 2))
        return {it: node_status(node=it, cluster_id=topology.cluster_id) for it in nodes if timeout_s >= 2}

    platform = SimpleNamespace(topology=topology, clock=clock)
    assert list(_ask_again(platform, SimpleNamespace(statuses=statuses), ["0001-001"])) == ["0001-001"]


def test_supervised_node_that_returns_during_the_restart_of_another_is_not_taken_for_stopped(monkeypatch):
    topology, restarted = make_topology(shards=2), []

    def statuses(nodes, timeout_s):
        answering = {"0002-001"} & {*nodes} if restarted else ()
        return {it: node_status(node=it, cluster_id=topology.cluster_id) for it in answering}

    monkeypatch.setattr(upgrade, "_restart_by", lambda *arguments: restarted.append(arguments[-1]))
    platform, admin = SimpleNamespace(topology=topology, running=list), SimpleNamespace(statuses=statuses)
    started = upgrade._start_stopped(platform, admin, ["0001-001", "0002-001", "0002-002"], print, str)
    assert started == restarted == ["0001-001", "0002-002"]
