"""A recognizable password, and the files in which it must not appear."""

from collections.abc import Sequence
from pathlib import Path

SECRET = "canary-7f3a-not-to-be-seen"


def files_below(directory: Path) -> Sequence[Path]:
    return [path for path in directory.rglob("*") if path.is_file() and not path.is_symlink()]
