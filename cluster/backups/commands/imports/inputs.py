"""Finds the files of an import, given paths, directories and S3 URLs, and checks that they are RDB files."""

import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from azimuth.cluster.backups.commands.catalog import MANIFEST, Report
from azimuth.cluster.backups.commands.locations import S3, file_from, open_repository
from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.wal.encrypted_files import MARK

AOF_ADVICE: Final = "start a Redis with it, run SAVE there, and import the dump.rdb that this writes"
_CURRENT_FILE_ADVICE: Final = (
    "To get a current RDB file, run SAVE on the server, after starting it on this directory with `appendonly "
    "yes` if it is down. Then name the RDB file itself instead of the directory"
)
_SIGNATURES: Final = (b"REDIS", b"VALKEY")
_AOF_NAME: Final = re.compile(r"\.aof(\.\w+)?$|\.\d+\.base\.rdb$", re.I)  # also compressed, or the manifest
_COMPRESSED_SUFFIXES: Final = (".rdb.gz", ".rdb.bz2", ".rdb.xz", ".rdb.zst", ".rdb.lz4", ".rdb.zip")
_TAR_MARK_AT: Final = 257
# What a file is that begins with these bytes, and what to do about it.
_OTHER_FORMATS: Final = {
    b"\x1f\x8b": "it is compressed with gzip; unpack it with `gunzip` first",
    b"BZh": "it is compressed with bzip2; unpack it with `bunzip2` first",
    b"\xfd7zXZ": "it is compressed with xz; unpack it with `unxz` first",
    b"\x28\xb5\x2f\xfd": "it is compressed with Zstandard; unpack it with `unzstd` first",
    b"\x04\x22\x4d\x18": "it is compressed with LZ4; unpack it with `unlz4` first",
    b"PK\x03\x04": "it is a ZIP archive; unpack it with `unzip` first",
    b"*": f"it holds commands, like an append-only file; {AOF_ADVICE}",
    b"#TS:": f"it is an append-only file; {AOF_ADVICE}",
    b"file ": f"it is the manifest of append-only files; {AOF_ADVICE}",
    MARK: "it is encrypted by Azimuth; use `azimuth snapshot restore`, or `azimuth snapshot export` first",
}


class InputFile(NamedTuple):
    label: str  # its name in messages
    path: Path
    size: int


@contextmanager
def input_files(places: Sequence[str], report: Report) -> Iterator[list[InputFile]]:
    """Yield the local files for `places`, each a file, a directory, or the S3 URL of either. Downloads are
    deleted afterwards. Raises ConfigError if a file is missing, is named twice or is not an RDB file."""
    found = [file for place in places for file in _files_at(place)]
    same = Counter(place if place.startswith(S3) else os.path.realpath(place) for place in found)
    if twice := [place for place, count in same.items() if count > 1]:
        raise ConfigError(f"{one_line(twice[0])}: the file is named twice")
    names = Counter(map(os.path.basename, found))
    with ExitStack() as downloads:
        files = []
        for place in found:
            path = downloads.enter_context(file_from(place, report))
            label = one_line(path.name if names[path.name] == 1 else place)
            files.append(InputFile(label, path, _checked_size(path, one_line(place))))
        yield files


def _files_at(place: str) -> list[str]:
    """Return the RDB files directly inside `place` if it is a directory, and otherwise `place` itself."""
    if not place:
        raise ConfigError("the path of a file to import is empty")
    if place.startswith(S3):
        bucket, _, key = place.removeprefix(S3).partition("/")
        keys = [each.key for each in open_repository(S3 + bucket).list(key)]
        folder = key.rstrip("/") + "/" if key else ""
        names = [it.removeprefix(folder) for it in keys if it.startswith(folder)]
        if key in keys or not names:
            return [place]
    elif os.path.isdir(place):
        try:
            names = os.listdir(place)
            names += [f"{name}/{inner}" for name in names for inner in _names_in(os.path.join(place, name))]
        except OSError as error:
            raise ConfigError(f"{one_line(place)}: {error.strerror}") from None
    else:
        return [place]
    _check_no_append_only_files(one_line(place), names)
    names = sorted(name for name in names if "/" not in name and not name.startswith("."))
    return [os.path.join(place, name) for name in _rdb_names(one_line(place), names)]


def _names_in(path: str) -> list[str]:
    """Return the names in the subdirectory `path`, or none if it is a file. Raises ConfigError if it cannot
    be read, because it may hold append-only files."""
    if not os.path.isdir(path) or os.path.basename(path) == "lost+found":
        return []
    try:
        return os.listdir(path)
    except OSError as error:
        raise ConfigError(
            f"{one_line(path)}: {error.strerror}, so it may hold append-only files: name the RDB file itself"
        ) from None


def _check_no_append_only_files(directory: str, paths: Sequence[str]) -> None:
    """Raise ConfigError if one of the `paths` below a directory is an append-only file. Since Redis 7 these
    are in a subdirectory, and both its name and theirs can be configured."""
    for path in sorted(paths):
        if path.count("/") <= 1 and _AOF_NAME.search(path):
            raise ConfigError(
                f"{directory}: it holds an append-only file ({one_line(path)}), which may be newer than any "
                f"RDB file there, and would be ignored. {_CURRENT_FILE_ADVICE}"
            )


def _rdb_names(directory: str, names: Sequence[str]) -> list[str]:
    """Choose the files to import among the `names` in a directory. Raises ConfigError if there are none, or
    if other files may hold data that would be missed."""
    chosen = [name for name in names if name.lower().endswith(".rdb")]
    for name in names:
        if name.lower().endswith(_COMPRESSED_SUFFIXES) and name.rpartition(".")[0] not in chosen:
            raise ConfigError(f"{directory}: {one_line(name)} is compressed; unpack it first")
    if not chosen and MANIFEST in names:
        raise ConfigError(f"{directory}: it is a snapshot of Azimuth; use `azimuth snapshot restore`")
    if not chosen:
        raise ConfigError(f"{directory}: the directory has no file whose name ends with .rdb")
    return chosen


def _checked_size(path: Path, place: str) -> int:
    """Return the size of an RDB file. Raises ConfigError with the cause if `path` is anything else."""
    try:
        if not path.is_file():
            raise ConfigError(f"{place}: {'not a regular file' if path.exists() else 'no such file'}")
        with open(path, "rb") as file:
            start, size = file.read(512), os.fstat(file.fileno()).st_size
    except OSError as error:
        raise ConfigError(f"{place}: {error.strerror}") from None
    if start[_TAR_MARK_AT:].startswith(b"ustar") and not start.startswith(_SIGNATURES):
        raise ConfigError(f"{place}: not an RDB file: it is a tar archive; unpack it with `tar xf` first")
    if not start.startswith(_SIGNATURES):
        causes = (cause for mark, cause in _OTHER_FORMATS.items() if start.startswith(mark))
        cause = next(
            causes, "it does not begin with REDIS or VALKEY (Wrong signature)" if start else "it is empty"
        )
        raise ConfigError(f"{place}: not an RDB file: {cause}")
    return size
