"""The number of network rules is limited, because a long list blocks the nodes' event loops."""

from dataclasses import replace

from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import NETWORK_RULES_MAX
from tests.cli.planned_cluster import plan


def test_network_rules_cannot_grow_past_the_limit_but_can_shrink(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(AdminClient, "call_each", lambda *_: {})
    monkeypatch.setattr("azimuth.cluster.control.settings.is_cluster_stopped", lambda launcher: True)
    launcher = plan(tmp_path / "demo", 1)
    rules = [f"10.{number // 256}.{number % 256}.0/30" for number in range(NETWORK_RULES_MAX + 2)]

    def run(*words: str) -> tuple[bool, int]:
        done = CliRunner().invoke(cli, ["network", *words, "--dir", str(launcher.directory)])
        refused = "the limit is 500" in f"{done.output}{done.exception}"
        assert (done.exit_code != 0) == refused, done.output
        return refused, len(Launcher(launcher.directory).config.network_allow or ())

    assert run("allow", *rules) == (True, 0)
    assert run("allow", *rules[:-2]) == (False, 500)
    assert run("allow", "12.0.0.1") == (True, 500)
    assert run("deny", "10.0.0.1") == (True, 500)  # splits a network
    with launcher.locked():
        launcher.change(replace(launcher.config, network_allow=tuple(rules)))
    assert run("deny", rules[0]) == (False, 501)


def test_address_with_a_short_prefix_is_reported_as_a_whole_network(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(AdminClient, "call_each", lambda *_: {})
    monkeypatch.setattr("azimuth.cluster.control.settings.is_cluster_stopped", lambda launcher: True)
    directory = plan(tmp_path / "demo", 1).directory
    networks = ["10.0.0.5/16", "10.2.0.0/16", "12.0.0.1", "2001:db8::/32"]
    done = CliRunner().invoke(cli, ["network", "allow", *networks, "--dir", str(directory)])
    assert done.exit_code == 0 and done.stderr.count("means the whole network") == 1
    assert "10.0.0.5/16 means the whole network 10.0.0.0/16" in done.stderr
