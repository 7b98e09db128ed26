"""Digests of the values of modules that DEBUG DIGEST does not see: JSON documents, filters and sketches.

The script here hashes each such key with its content. The hashes are combined with XOR, as the engine
combines its own, so the digests of several shards still add up to that of their union. Without such keys the
result is zero, and the digest is the engine's.

RedisJSON does not parse every float exactly. Loading a file can change the last digit of a number, and
loading it again can change it further. So an engine that is about to save can hash each document as the next
engine will load it, and the two digests are then exactly equal.

The commands are for engines without clients. Left out: the values of other modules, and values with an expiry
time. Redis shows no command a key that has expired since, so a file's digest would change with time.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.lua_files import load_lua

JSON: Final = b"ReJSON-RL"
BLOOM: Final = b"MBbloom--"
CUCKOO: Final = b"MBbloomCF"
SKETCH: Final = b"CMSk-TYPE"
TYPES: Final = (JSON, BLOOM, CUCKOO, SKETCH)  # as TYPE names them
DUMP_TRAILER_BYTES: Final = 10  # the RDB version and a checksum

# Equal values have equal DUMP payloads only without compression, because LZF starts from uninitialized
# memory.
COMPRESSION_OFF: Final = (b"CONFIG", b"SET", b"rdbcompression", b"no")
COMPRESSION_ON: Final = (b"CONFIG", b"SET", b"rdbcompression", b"yes")

_CONSTANTS: Final[dict[str, bytes | int]] = {
    "TRAILER_BYTES": DUMP_TRAILER_BYTES,
    "JSON": JSON,
    "BLOOM": BLOOM,
    "CUCKOO": CUCKOO,
    "SKETCH": SKETCH,
}
_OF_ALL_KEYS: Final = load_lua(__file__, "module_digest_all_keys.lua", **_CONSTANTS)
_OF_EACH_KEY: Final = load_lua(__file__, "module_digest_each_key.lua", **_CONSTANTS)


def digest_commands(*, as_saved: bool) -> list[tuple[str, ...]]:
    """Return three commands, of which the second returns the digest of the modules' values in hex. With
    `as_saved`, it is the digest of an engine that has loaded these values from a file."""
    return _commands(_OF_ALL_KEYS, (), b"as saved" if as_saved else b"as stored")


def value_digest_commands(keys: Sequence[bytes]) -> list[tuple[str, ...]]:
    """Return three commands, of which the second returns a digest for each of `keys`, whose names are ASCII.
    The digest is empty unless the value is a module's, and ignores the floats of a document."""
    return _commands(_OF_EACH_KEY, keys, b"without floats")


def _commands(script: bytes, keys: Sequence[bytes], documents: bytes) -> list[tuple[str, ...]]:
    call = (b"EVAL", script, b"%d" % len(keys), *keys, documents)
    return [tuple(map(bytes.decode, words)) for words in (COMPRESSION_OFF, call, COMPRESSION_ON)]


def combined(engine_digest: str, module_digest: bytes) -> str:
    """Return the digest of all data, given the replies to DEBUG DIGEST and to the script."""
    return f"{int(engine_digest, 16) ^ int(module_digest, 16):040x}"
