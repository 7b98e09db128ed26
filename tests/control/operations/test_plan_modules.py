"""Modules in `azimuth node plan` and in the Helm chart."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.kubernetes.preflight import check_modules
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import load
from azimuth.cluster.system.valkey.modules import find_modules
from tests.deploy.kubernetes.rendering import needs_helm, of_kind, pod_templates, render, template

PLAN = ["node", "plan", "a=127.0.0.2", "b=127.0.0.3", "c=127.0.0.4", "--no-tls", "--out", "out"]


def test_plan_copies_a_relative_file_to_each_host_and_keeps_an_absolute_path(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = ["--module", "lib/a b.so X 1", "--module", "/only/on/hosts.so"]
    refused = CliRunner().invoke(cli, [*PLAN, *options])
    assert "no such file" in str(refused.exception) and not Path("out/cluster.toml").exists()
    Path("lib").mkdir()
    Path("lib/a b.so").touch(0o755)
    assert CliRunner().invoke(cli, [*PLAN, *options]).exit_code == 0
    host = Path("out/hosts/127.0.0.3")
    copied, absolute = load(host / "cluster.toml").modules
    assert (copied, absolute) == ("modules/a b.so X 1", "/only/on/hosts.so")
    assert find_modules([copied], host)[0].arguments == ("X", "1")


@pytest.mark.process
@needs_helm
def test_chart_passes_modules_to_the_nodes_and_restarts_them() -> None:
    modules = ["/opt/none.so X 1"]
    before, after = render(), render(modules=modules)
    assert pod_templates(of_kind(before, "StatefulSet")) != pod_templates(of_kind(after, "StatefulSet"))
    [values] = pod_templates(of_kind(after, "Job"))[0]["spec"]["containers"][0]["env"]
    release = Release("db", "shop", json.loads(values["value"]))
    assert release.config(release.new_topology("c")).modules == tuple(modules)
    with pytest.raises(ConfigError, match=r"modules: .*none\.so.*no such file"):
        check_modules(release, None)
    assert template({"modules": ["relative.so"]}).returncode != 0
