"""Coverage-guided fuzzers for both command parsers, the whole C front, a multiplexed connection and the peer
port. `python -m tests.fuzz` runs them.

An input of a parser is `SPLIT_BYTES` bytes that give the sizes of the reads, used in a cycle, and then a
client's stream. native_front.c, native_login.c and native_multiplex.c describe their own inputs.
"""

from collections.abc import Collection
from pathlib import Path

SPLIT_BYTES = 4  # as in native_parser.c
NATIVE = Path(__file__).parents[2] / "cluster" / "native"
# The files of the C extension that do I/O or handle the log. The targets are built with all others.
NOT_IN_FRONT = {
    "acceptor",
    "disk",
    "encrypt",
    "log",
    "memory_system",
    "messages",
    "proxy",
    "system",
    "thread",
    "tls",
}


def compiler_arguments(*names: str, only: Collection[str] = ()) -> list[str]:
    """Return the options and sources that build the C files `names` of this folder with the C front, or
    with its files `only`."""
    sources = [path for path in sorted(NATIVE.glob("c/*.c")) if path.stem not in NOT_IN_FRONT]
    sources = [path for path in sources if not only or path.stem in only]
    sources += [Path(__file__).with_name(f"{name}.c") for name in names]
    return ["-std=gnu11", "-g", f"-I{NATIVE / 'include'}", *map(str, sources)]
