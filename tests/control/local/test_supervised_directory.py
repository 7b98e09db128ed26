"""Commands never start a supervised node, also while it is down and nothing answers at its address."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.control.operations.plan_hosts import pack, plan_hosts, write_out
from azimuth.cluster.errors import AzimuthError

PLANS = {
    "current": {},
    "0.2.0": {"supervised": False, "new_until": "2020-01-01T00:00:00Z"},
    "0.2.0, restored": {"supervised": False},
}
COMMANDS = (
    "up",
    "az start az-a",
    "node start 0001-002",
    "az undrain az-a",
    "upgrade",
    "node replace 0001-003",
    "shard add",
    "down --wipe",
)


@pytest.fixture(params=PLANS)
def planned(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Launcher]:
    """Yield the launcher of a `node plan` cluster with no running node."""
    hosts = {az: ["127.0.0.1"] for az in DEFAULT_AZS}
    config = plan_hosts(hosts, port=free_base_port(1, 2, DEFAULT_AZS), tls=False)
    write_out(replace(config, **PLANS[request.param]), tmp_path / "demo")
    launcher = Launcher(tmp_path / "demo")
    yield launcher
    if launcher.exists():
        launcher.kill(launcher.node_ids())


@pytest.mark.parametrize("command", COMMANDS)
def test_no_command_starts_a_supervised_node_that_is_down(planned: Launcher, command: str) -> None:
    described = planned.config_path.read_text()
    with pytest.raises(AzimuthError, match="a supervisor runs 0001-00"):
        CliRunner().invoke(cli, [*command.split(), "--dir", str(planned.directory)], catch_exceptions=False)
    assert not (planned.directory / "nodes").exists()
    assert planned.config_path.read_text() == described


def test_directory_on_a_host_is_supervised_too(planned: Launcher) -> None:
    on_host = Launcher(planned.directory / "hosts" / "127.0.0.1")
    assert all(map(on_host.is_supervised, on_host.node_ids()))


def test_in_a_mixed_cluster_only_the_marked_node_is_supervised(tmp_path: Path) -> None:
    config = plan_hosts({az: ["127.0.0.1"] for az in DEFAULT_AZS}, tls=False)
    launcher = Launcher(tmp_path / "mixed")
    launcher.create(replace(config, supervised=False))
    for node in launcher.node_ids():  # as after `azimuth up`
        launcher.log_path(node).touch()
    launcher.mark_supervised("0001-003")
    pack(launcher.config_path, "127.0.0.1")
    assert launcher.startable() == ["0001-001", "0001-002"]
