"""Helpers for tests that start programs: running the CLI as a process, and finding a free port."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from azimuth.cluster.live.bench.baselines import free_ports

AZIMUTH = (sys.executable, "-P", "-m", "azimuth.cli.main")


Where = Any  # a cluster's directory, a cluster, or None for a command without --dir


def run_azimuth(where: Where, *words: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run an `azimuth` command in a new process, and return the result whatever its exit code."""
    if where is not None:
        words = (*words, "--dir", _directory_of(where))
    return subprocess.run([*AZIMUTH, *map(str, words)], input=stdin, capture_output=True, text=True)


def azimuth(where: Where, *words: object, stdin: str = "") -> str:
    """Run an `azimuth` command that must succeed, and return its standard output."""
    return _output(run_azimuth(where, *words, stdin=stdin))


def azimuth_json(where: Where, *words: object, stdin: str = "") -> Any:
    """Run an `azimuth` command with --json that must succeed, and return its parsed output."""
    return json_output(run_azimuth(where, *words, "--json", stdin=stdin))


def refusal(where: Where, *words: object) -> str:
    """Run an `azimuth` command that must fail with exit code 1, and return all that it printed."""
    done = run_azimuth(where, *words)
    return _output(done, code=1) + done.stderr


def json_output(done: subprocess.CompletedProcess[str]) -> Any:
    """Assert that a process has succeeded, and return its parsed output."""
    return json.loads(_output(done))


def _directory_of(where: Where) -> Path:
    return where if isinstance(where, Path | str) else getattr(where, "launcher", where).directory


def _output(done: subprocess.CompletedProcess[str], code: int = 0) -> str:
    assert done.returncode == code, f"exit code {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def free_port() -> int:
    return free_ports(1)[0]
