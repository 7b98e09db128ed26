"""Helpers for tests that start programs: running the CLI as a process, and finding a free port."""

import subprocess
import sys
from pathlib import Path

from azimuth.cluster.live.bench.baselines import free_ports

AZIMUTH = (sys.executable, "-P", "-m", "azimuth.cli.main")


def run_azimuth(directory: Path, *words: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [*AZIMUTH, *words, "--dir", str(directory)], input=stdin, capture_output=True, text=True
    )


def free_port() -> int:
    return free_ports(1)[0]
