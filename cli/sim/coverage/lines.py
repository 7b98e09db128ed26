"""The line coverage of a source file, in C or Python."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

import azimuth

# The resolved path, because coverage tools resolve the links of a development installation.
CLUSTER_DIRECTORY: Final = (Path(azimuth.__file__).parent / "cluster").resolve()


@dataclass(frozen=True, slots=True)
class FileCoverage:
    name: str  # relative to the repository, such as `cluster/native/c/log.c`
    lines: int  # the executable ones
    missed: tuple[int, ...]  # the numbers of the executable lines that never ran


def source_name(path: Path) -> str:
    """Return the name under which a report shows `path`, which is a file below `cluster/`."""
    return path.relative_to(CLUSTER_DIRECTORY.parent).as_posix()
