"""The option for modules of the pytest plugin and of the benchmark."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.bench.catalog import run_bench
from azimuth.cluster.live.bench.run import BenchSettings
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.programs import AZIMUTH

INNER_TEST = """
def test_json(azimuth_cluster):
    documents = azimuth_cluster.client().json()
    assert documents.set("a", "$", {"n": 1}) and documents.get("a") == {"n": 1}
"""


def test_benchmark_without_its_module_is_refused_before_anything_is_measured() -> None:
    with pytest.raises(ConfigError, match="cannot measure knn: give a search module with --module"):
        run_bench(BenchSettings(), ["set", "knn"], print)


@pytest.mark.e2e
@pytest.mark.nightly
@needs_modules
def test_benchmark_measures_both_targets_by_default() -> None:
    options = ["--module", JSON, "--module", SEARCH, "--rounds", "1", "--seconds", "0.2", "--json"]
    done = subprocess.run([*AZIMUTH, "bench", *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    rows = {row["name"]: row for row in json.loads(done.stdout)["results"]}
    assert list(rows) == ["json-set", "knn", "knn.recall", "knn.one-shard", "knn.one-shard.recall"]
    assert all(row["ratio"] > 0 for row in rows.values())
    assert rows["knn.recall"]["reached"]


@pytest.mark.e2e
@pytest.mark.nightly
@needs_modules
def test_plugin_loads_a_module_that_is_named_by_a_relative_path(tmp_path: Path) -> None:
    (tmp_path / "rejson.so").symlink_to(JSON)
    (tmp_path / "test_inner.py").write_text(INNER_TEST)
    options = [
        "--disable-plugin-autoload",
        "-p",
        "azimuth",
        "--azimuth-plain",
        "--azimuth-module",
        "rejson.so",
    ]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, capture_output=True, text=True
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr
