"""A small Git clone in which tests run the release check and the soak."""

import subprocess
from pathlib import Path

COMMIT = "git -c user.name=test -c user.email=test@example.com commit -q --allow-empty -m change"


def create_clone(directory: Path) -> Path:
    (directory / ".gitignore").write_text(".release/\n")
    subprocess.run(f"git init -q && git add . && {COMMIT}", shell=True, cwd=directory, check=True)
    return directory
