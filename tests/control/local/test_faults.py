"""The launcher kills, pauses and isolates fake nodes."""

import os

import pytest

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.processes import ProcessRef, family, is_alive, is_stopped
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.local.up import UpOptions, down, up
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import NodeId
from tests.support.launcher_fixtures import MakeLauncher

pytestmark = pytest.mark.process


def test_killing_a_zone_kills_its_engines_and_start_restores_it(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    nodes = launcher.nodes_of_az("az-b")
    members = family(launcher.running()[nodes[0]])
    assert len(members) == 2
    assert launcher.kill(nodes) == nodes
    assert [ref for ref in members if is_alive(ref)] == []
    assert launcher.kill(nodes) == []
    assert set(launcher.running()) == {"0001-001", "0001-003"}
    assert launcher.start(nodes) == nodes
    launcher.wait_serving(nodes)
    assert launcher.start(nodes) == []


def test_reused_pid_is_not_signalled(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    launcher.kill(launcher.node_ids())
    # As after a reboot: the record names a pid that now belongs to another process, here to this test.
    state = launcher.state()
    state.nodes = {NodeId("0001-001"): ProcessRef(os.getpid(), "an earlier boot")}
    state.write(launcher.directory / "state.json")
    assert launcher.running() == {}
    assert launcher.kill(launcher.node_ids()) == []
    assert launcher.stop(launcher.node_ids()) == []
    assert launcher.pause(launcher.node_ids()) == []


def test_unrecorded_node_process_is_adopted(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    running = launcher.running()
    (
        launcher.directory / "state.json"
    ).unlink()  # as if the starting command had been killed before writing it
    try:
        assert up(make_launcher(), UpOptions()).started == []
        assert launcher.running() == running
    finally:
        down(make_launcher())
    assert [ref for ref in running.values() if is_alive(ref)] == []


def test_pause_stops_nodes_and_engines_and_stop_still_ends_them(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    nodes = launcher.nodes_of_az("az-a")
    members = family(launcher.running()[nodes[0]])
    assert launcher.pause(nodes) == nodes
    assert launcher.pause(nodes) == []
    assert all(is_stopped(ref) for ref in members)
    with AdminClient(launcher.topology.nodes) as admin:
        shard = collect(launcher, admin)["shards"][0]
    assert [node["state"] for node in shard["nodes"]] == ["paused", "running", "running"]
    assert shard["primary"] is None
    assert launcher.resume(nodes) == nodes
    assert launcher.resume(nodes) == []
    launcher.pause(nodes)
    assert len(launcher.stop(launcher.node_ids())) == 3
    assert [ref for ref in members if is_alive(ref)] == []


def test_isolating_cuts_the_zone_on_both_sides_and_survives_a_restart(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)

    def cut() -> dict[str, list[str]]:
        with AdminClient(launcher.topology.nodes) as admin:
            answers = admin.statuses(launcher.node_ids())
        return {node: list(answer.isolated_from) for node, answer in answers.items()}

    assert launcher.isolate("az-a", cut=True)
    assert not launcher.isolate("az-a", cut=True)
    expected = {"0001-001": ["az-b", "az-c"], "0001-002": ["az-a"], "0001-003": ["az-a"]}
    assert cut() == expected
    launcher.kill([NodeId("0001-002")])
    launcher.start([NodeId("0001-002")])
    launcher.wait_serving([NodeId("0001-002")])
    launcher.apply_isolation()
    assert cut() == expected
    assert launcher.isolate("az-a", cut=False)
    assert not launcher.isolate("az-a", cut=False)
    assert set(map(tuple, cut().values())) == {()}


def test_unknown_names_list_the_known_ones(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    with pytest.raises(ConfigError, match="has az-a, az-b, az-c"):
        launcher.nodes_of_az("az-x")
    with pytest.raises(ConfigError, match="has 0001-001, 0001-002, 0001-003"):
        launcher.node("0009-001")
