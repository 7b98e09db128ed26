"""A program that copies the RDB file on its standard input to its standard output as a trial file
(cluster/rdb/trial_file.py). Its argument names the keys to copy.

It is a process of its own, because parsing in a thread would compete with the node's event loop for the GIL.
"""

import sys
from typing import Final

from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.trial_file import Keys, TrialFile

EXIT_DAMAGED: Final = 3
PIECE_BYTES: Final = 1 << 20


def main() -> int:
    """Return the exit code. For a damaged file, print the position; the parser's message may name a key."""
    keys, size = Keys(sys.argv[1]), 0
    with open(sys.stdout.fileno(), "wb", buffering=PIECE_BYTES, closefd=False) as output:
        file = TrialFile(keys, output.write)
        try:
            while not file.is_written and (piece := sys.stdin.buffer.read(PIECE_BYTES)):
                size += len(piece)
                file.add(piece)
            if not file.is_written:
                file.finish()
        except RdbError:
            sys.stderr.write(f"within its first {size} bytes")
            return EXIT_DAMAGED
    if file.is_complete and (file.rest or sys.stdin.buffer.read(1)):
        sys.stderr.write("by bytes after its end")
        return EXIT_DAMAGED
    return 0


if __name__ == "__main__":
    sys.exit(main())
