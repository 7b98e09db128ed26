"""A program that prints the digest of the RDB file on its standard input, as `Scratch.digest` would.

Engines load the file in small parts (rdb/file_parts.py), so it needs no memory for a second copy of the data.
The digests of the parts can be combined, because an engine adds each key of a database with XOR.

Its argument is JSON: the engine's path, its modules, and the version of the engine that wrote the file. A
node runs it for a backup (runtime/storage/snapshot_digest.py).
"""

import gc
import hashlib
import json
import os
import signal
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded_as_is
from azimuth.cluster.errors import AzimuthError, SnapshotInvalid
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.file_parts import split_file
from azimuth.cluster.system.valkey.binary import check_engine
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.system.valkey.trial import probe_format

ENGINES_MAX: Final = 3  # one loads a part while the others compute digests
PIECE_BYTES: Final = 1 << 20


def digest_in_parts(binary: Path, modules: Sequence[ModuleFile], chunks: Iterable[bytes]) -> str:
    """Return the digest of the file in `chunks`. Raises AzimuthError if an engine does not load a part."""
    results = list[Future[tuple[list[int], int, int]]]()
    # The engines stop first, which unblocks the threads.
    with ThreadPoolExecutor(ENGINES_MAX) as threads, ExitStack() as cleanup:
        engines = deque[ExitStack]()
        for part in split_file(chunks):
            if len(engines) == ENGINES_MAX:
                results[-ENGINES_MAX].result()
                engines.popleft().close()
            engines.append(cleanup.enter_context(ExitStack()))
            scratch = engines[-1].enter_context(loaded_as_is(binary, part, "its file", no_report, modules))
            results.append(threads.submit(_measure, scratch))
        return _combine([result.result() for result in results])


def _measure(scratch: Scratch) -> tuple[list[int], int, int]:
    """Return the databases of a loaded part, the engine's digest, and that of the modules' values."""
    of_engine, of_modules = scratch.digests()
    return list(scratch.key_counts()), int(of_engine, 16), int(of_modules, 16)


def _combine(parts: Iterable[tuple[list[int], int, int]]) -> str:
    total, total_of_modules, selected = 0, 0, None
    for databases, of_engine, of_modules in parts:
        if len(databases) > 1:
            raise SnapshotInvalid("it has several databases behind a value of an unknown type")
        for database in databases:
            if database != selected:
                total, selected = _with_database(total, database), database
            total ^= of_engine ^ _with_database(0, database)
        total_of_modules ^= of_modules
    return f"{total ^ total_of_modules:040x}"


def _with_database(digest: int, database: int) -> int:
    """Mix the number of a database into `digest`, as an engine does before it adds that database's keys."""
    digest ^= int.from_bytes(hashlib.sha1(database.to_bytes(4)).digest())
    return int.from_bytes(hashlib.sha1(digest.to_bytes(20)).digest())


def main() -> None:
    gc.freeze()  # shortens the exit, for which the node waits
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("it was stopped"))  # removes the engines' directories
    path, modules, writer_version = json.loads(sys.argv[1])
    binary = Path(path)
    chunks: Iterator[bytes] = iter(partial(os.read, sys.stdin.fileno(), PIECE_BYTES), b"")
    try:
        if writer_version != check_engine(binary):
            chunks = FileConverter(probe_format(binary).form).convert(chunks)
        print(digest_in_parts(binary, [ModuleFile(Path(file), tuple(it)) for file, it in modules], chunks))
    except AzimuthError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
