"""Digests of the values of modules that DEBUG DIGEST does not see: JSON documents, filters and sketches.

The script here hashes each such key with its content. The hashes are combined with XOR, as the engine
combines its own, so the digests of several shards still add up to that of their union. Without such keys the
result is zero, and the digest is the engine's.

RedisJSON does not parse every float exactly. Loading a file can change the last digit of a number, and
loading it again can change it further. So an engine that is about to save can hash each document as the next
engine will load it, and the two digests are then exactly equal.

valkey-json's documents are part of the engine's own digest, which depends on the type of each number. The
result of 0.5 + 0.5 is a float, but is saved as 1 and loaded as an integer. So an engine that is about to save
reloads each of these documents in place, and DEBUG DIGEST must follow the script.

The commands are for engines without clients. Left out: the values of other modules, and values with an expiry
time. Redis shows no command a key that has expired since, so a file's digest would change with time.
"""

from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.value_types.comparison import COMPRESSION_OFF, COMPRESSION_ON, DUMP_TRAILER_BYTES
from azimuth.cluster.value_types.table import VALUE_TYPES

_SCRIPT: Final = load_lua(
    __file__,
    "module_digest.lua",
    TRAILER_BYTES=DUMP_TRAILER_BYTES,
    TYPES=" ".join(
        f"{name.decode()}={kind.content_hash}" for name, kind in VALUE_TYPES.items() if kind.content_hash
    ),
)


def digest_commands(*, as_saved: bool) -> list[tuple[str, ...]]:
    """Return three commands, of which the second returns the digest of the modules' values in hex. With
    `as_saved`, it is the digest of an engine that has loaded these values from a file."""
    call = (b"EVAL", _SCRIPT, b"0", b"as saved" if as_saved else b"as stored")
    return [tuple(map(bytes.decode, words)) for words in (COMPRESSION_OFF, call, COMPRESSION_ON)]


def combined(engine_digest: str, module_digest: bytes) -> str:
    """Return the digest of all data, given the replies to DEBUG DIGEST and to the script."""
    return f"{int(engine_digest, 16) ^ int(module_digest, 16):040x}"
