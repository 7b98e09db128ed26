"""`azimuth node plan` gives each host the files that it needs and no others."""

import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local import host_probe
from azimuth.cluster.control.local.ports import node_here
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import check_exposure, check_survives_a_zone, load

PLACES = ["az-a=10.0.1.5", "az-b=10.0.2.5", "az-c=10.0.3.5"]


@pytest.fixture(autouse=True)
def no_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_probe, "resolve", lambda name: [])


def plan(*words: str) -> str:
    done = CliRunner().invoke(cli, ["node", "plan", *words], catch_exceptions=False)
    assert done.exit_code == 0
    return done.stdout


def test_each_host_gets_the_config_and_its_own_certificates(tmp_path: Path) -> None:
    directory = tmp_path / "demo"
    assert plan(*PLACES, "az-b=10.0.2.6", "--out", str(directory)).count("copy ") == 4
    config = load(directory / "cluster.toml")
    check_survives_a_zone(config, directory)
    check_exposure(config, directory)
    assert config.supervised and not config.new_until
    for host in {node.host for node in config.topology.nodes}:
        own = {node.id for node in config.topology.nodes if node.host == host}
        packed = directory / "hosts" / host
        assert load(packed / "cluster.toml") == config
        wanted = {"ca.crt", *(f"{node}.{kind}" for node in own for kind in ("crt", "key"))}
        assert {path.name for path in (packed / "tls").iterdir()} == wanted
        units = [path.read_text() for path in sorted(packed.glob("azimuth*.service"))]
        named = [node for node in sorted(own) for unit in units if f"--node {node} --data" in unit]
        assert named == sorted(own) and len(units) == len(own)
    with pytest.raises(ConfigError, match="describes another cluster: choose a new directory"):
        plan(*PLACES, "--out", str(directory))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (PLACES[:2], "at least 3 zones"),
        ([*PLACES, "10.0.4.5"], "'10.0.4.5' is not AZ=HOST"),
        ([*PLACES[:2], "az-c=a b"], "'a b' is not a host name or address"),
    ],
)
def test_invalid_plan_is_refused_with_the_reason(words: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        plan(*words)


def test_a_node_finds_itself_by_its_hosts_name_or_address(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(plan("az-a=127.0.0.1", "az-b=198.51.100.1", "az-c=198.51.100.2"))
    assert node_here(load(path).topology) == "0001-001"
    path.write_text(plan(f"az-a={socket.gethostname()}.example", *PLACES[1:]))
    assert node_here(load(path).topology) == "0001-001"
    path.write_text(plan("az-a=198.51.100.3", "az-b=198.51.100.1", "az-c=198.51.100.2"))
    with pytest.raises(ConfigError, match="no node of the cluster is on this machine"):
        node_here(load(path).topology)
