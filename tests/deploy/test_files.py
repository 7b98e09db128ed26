"""The files in deploy/, each checked by its ecosystem's own tool."""

import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local import host_probe
from tests.deploy.kubernetes.tools import needs, program
from tests.deploy.tools import DEPLOY, TOOLS, check

pytestmark = pytest.mark.process


def test_containerfile_passes_hadolint() -> None:
    assert check(TOOLS / "hadolint", DEPLOY / "container" / "Containerfile") == ""


def test_compose_file_matches_its_schema() -> None:
    path = DEPLOY / "compose" / "compose.yaml"
    check(TOOLS / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", path)


@needs("kubernetes", "kubectl")
def test_kubernetes_manifests_pass_strict_validation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_probe, "resolve", lambda name: [])
    directory = Path(shutil.copytree(DEPLOY / "kubernetes", tmp_path / "kubernetes"))
    places = [f"az-{zone}=azimuth-{n}.azimuth.azimuth.svc.cluster.local" for n, zone in enumerate("abc")]
    planned = CliRunner().invoke(cli, ["node", "plan", *places])
    (directory / "cluster.toml").write_text(planned.stdout)
    made = directory / "made.yaml"
    made.write_text(check(program("kubectl"), "kustomize", directory))
    output = check(TOOLS / "kubernetes-validate", "--strict", made)
    for kind in ("configmap", "service", "statefulset", "poddisruptionbudget"):
        assert f"{kind}/azimuth" in output
    assert "type: OnDelete" in made.read_text(), "a rolling update takes a second pod while one is not ready"


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
@pytest.mark.parametrize("name", ["azimuth.service", "azimuth-changes@.service"])
def test_systemd_unit_passes_verification(name: str, tmp_path: Path) -> None:
    text = (DEPLOY / "systemd" / name).read_text()
    unit = tmp_path / name.replace("@", "@orders")
    unit.write_text(text.replace("/opt/azimuth/bin", str(TOOLS)))
    output = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (output.returncode, output.stderr) == (0, "")
