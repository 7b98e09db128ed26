"""A program that checks the structure and the CRC-64 of the RDB file on its standard input (rdb_check.py).

Its memory does not depend on the size of a collection. It is a process of its own, because parsing in a
thread would compete with the node's event loop for the GIL.
"""

import sys
from typing import Final

from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.parser import Parser

EXIT_DAMAGED: Final = 3
PIECE_BYTES: Final = 1 << 20


def main() -> int:
    """Return the exit code. For a damaged file, print the position; the parser's message may name a key."""
    parser, size = Parser(removes_padding=False), 0
    try:
        while not parser.is_complete and (piece := sys.stdin.buffer.read(PIECE_BYTES)):
            size += len(piece)
            for _ in parser.feed(piece):
                pass
        parser.finish()
    except RdbError:
        sys.stdout.write(f"within its first {size} bytes")
        return EXIT_DAMAGED
    if parser.rest or sys.stdin.buffer.read(1):
        sys.stdout.write("by bytes after its end")
        return EXIT_DAMAGED
    return 0


if __name__ == "__main__":
    sys.exit(main())
