"""A seed gives the same run in two processes with different PYTHONHASHSEED values."""

import json
import subprocess

import pytest

from tests.support.programs import AZIMUTH

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    "options",
    [
        ("--seeds", "0..1"),
        pytest.param(("--seeds", "1..6"), marks=pytest.mark.nightly),
        pytest.param(("--seeds", "6..20"), marks=pytest.mark.extended),
        pytest.param(("--seeds", "1", "--scenario", "everything_at_once"), marks=pytest.mark.extended),
        pytest.param(("--seeds", "1", "--subject", "async"), marks=pytest.mark.nightly),
        pytest.param(("--seeds", "1", "--subject", "pysyncobj"), marks=pytest.mark.nightly),
    ],
    ids=str,
)
def test_run_depends_only_on_its_seed(options: tuple[str, ...]) -> None:
    command = [*AZIMUTH, "sim", "determinism", *options, "--json"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    found = json.loads(result.stdout)
    assert found["seeds"] >= 1
    assert found["differences"] == []
