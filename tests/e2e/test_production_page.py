"""Runs the checks and the transfer of the page "Before production" on real nodes."""

import re
import shutil
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.console_examples import Example, Shell, examples, saved_files
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not shutil.which("redis-cli"), reason="needs redis-cli")]
PAGE = (Path(__file__).parents[2] / "docs/operate/production.md").read_text(encoding="utf-8")


@pytest.fixture
def directory(monkeypatch):
    with TemporaryClusters() as temporary:
        monkeypatch.setenv("XDG_CONFIG_HOME", str(temporary.directory / "keys"))
        yield temporary.directory


@pytest.mark.feature("operate/production")
def test_transfer_takes_effect_once_although_each_step_is_repeated(directory):
    cluster = RunningCluster(Launcher(directory / ".azimuth"))
    cluster.up(shards=2)
    for name, text in saved_files(PAGE).items():
        (directory / name).write_text(text)
    with Shell(directory, {7001: cluster.addresses[0][1]}) as shell, cluster.client() as client:
        for example in examples(PAGE):
            shell.check(example)
            shell.check(example)
        assert [int(client.get(f"{{{name}}}:balance")) for name in ("ann", "bob")] == [70, 30]
        assert not client.exists("{ann}:pending")


@pytest.mark.nightly
def test_checks_pass_on_a_cluster_with_the_recommended_settings(directory):
    RunningCluster(Launcher(directory / ".azimuth")).up(tls=True)
    [schedule] = re.findall(r"`(azimuth snapshot schedule .*?) --store", PAGE)
    checks = re.findall(r"^\| `(azimuth [^`]+)` \|", PAGE, re.M)
    assert len(checks) > 5
    user = "openssl rand -hex 16 > password && azimuth user create app --password-file password"
    with Shell(directory, {}) as shell:
        for command in ("azimuth keys enable", f"{schedule} --store $PWD/backups", user, *checks):
            shell.check(Example(command, "…"))
