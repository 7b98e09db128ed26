"""The location of the deployment files, and a runner for the tools that check them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.selection import needs_tool

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
TOOLS = Path(sys.executable).parent


def check(*argv: str | Path) -> str:
    if shutil.which(argv[0]) is None:
        pytest.skip(needs_tool(Path(argv[0]).name))
    done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
