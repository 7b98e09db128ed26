"""Tests of setup.py that build nothing."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

ROOT = Path(__file__).resolve().parent.parent


def test_checkout_whose_links_are_text_files_is_refused(tmp_path):
    shutil.copy(ROOT / "setup.py", tmp_path)
    package = tmp_path / "src" / "azimuth"
    package.mkdir(parents=True)
    links = sorted(path for path in (ROOT / "src" / "azimuth").iterdir() if path.is_symlink())
    for link in links:
        (package / link.name).write_text(str(link.readlink()))
    done = subprocess.run(
        [sys.executable, "setup.py", "--name"], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 1
    assert f"not links to the top-level folders: {', '.join(link.name for link in links)}." in done.stderr
