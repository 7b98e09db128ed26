"""Coverage-guided fuzzers for both command parsers, the whole C front, a multiplexed connection and the peer
port. `python -m tests.fuzz` runs them.

An input of a parser is `SPLIT_BYTES` bytes that give the sizes of the reads, used in a cycle, and then a
client's stream. native_front.c, native_login.c and native_multiplex.c describe their own inputs.
"""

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
# The files of the targets that need only a part of the front.
PARTS = {"native_multiplex": {"buffer_limits", "bytes", "fatal", "multiplex"}}


def compiler_arguments(target: str, *others: str) -> list[str]:
    """Return the options and sources that build the C files `target` and `others` of this folder."""
    sources = [path for path in sorted(NATIVE.glob("c/*.c")) if path.stem not in NOT_IN_FRONT]
    sources = [path for path in sources if target not in PARTS or path.stem in PARTS[target]]
    sources += [Path(__file__).with_name(f"{name}.c") for name in (target, *others)]
    return ["-std=gnu11", "-g", f"-I{NATIVE / 'include'}", *map(str, sources)]
