"""A folder that cannot be listed."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest


def make_unreadable(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make listing `folder` fail. File modes would have no effect on a test that runs as root."""
    scandir = os.scandir

    def failing(path: Any) -> Any:
        if path in (folder, str(folder)):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(folder))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", failing)
