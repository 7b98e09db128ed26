"""Runs `azimuth` commands in the test's own process."""

import io
import os
import subprocess
import sys
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

from azimuth.cli.main import Ending, run_command


def azimuth(*arguments: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command as `main` does, but in this process, because starting a new one would take longer than
    the command."""
    environment = {"COLUMNS": "200", "TERM": "dumb", "AZIMUTH_DIR": ""}
    stdout, stderr = io.StringIO(), io.StringIO()
    with (
        open(os.devnull, encoding="utf-8") as nobody,
        patch.object(sys, "argv", ["azimuth", *arguments]),
        patch.object(sys, "stdin", nobody),
        patch.dict(os.environ, environment),
        chdir(cwd or Path.cwd()),
        redirect_stdout(stdout),
        redirect_stderr(stderr),
    ):
        code = run_command(Ending())
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())
