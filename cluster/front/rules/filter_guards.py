"""Limits and conditions for the rules about new Bloom filters, cuckoo filters and count-min sketches.

RedisBloom allocates whatever size the options ask for, regardless of `maxmemory`. If that fails, it fails on
one node only, or crashes the engine. So the Lua estimates the size first. It also replaces a Bloom filter's
expansion 1 with 2: the module cannot load a filter with 1,000 sub-filters, and if each is twice as large as
the one before, fewer than 64 fit into memory.

rule_table.py assigns the Lua to commands.
"""

from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Final

FILTER_BYTES_MAX: Final = 512 << 20  # like the largest string, which one SETRANGE can allocate as well


def has_unusual_options(args: Sequence[bytes]) -> bool:
    """Return whether BF.INSERT, CF.INSERT or CF.INSERTNX has options that the Lua must check. Any other
    filter starts with less than 64 MB."""
    options = takewhile(lambda word: word[:1] not in (b"i", b"I"), args[2:])
    return any(_is_unusual(word[:2].lower(), number) for word, number in pairwise(options))


def _is_unusual(option: bytes, number: bytes) -> bool:
    if option == b"er":
        return len(number) > 10 or bool(number.strip(b"0123456789."))
    if option[:1] == b"e":
        return number == b"1" or len(number) > 1
    return option[:1] == b"c" and len(number) > 7
