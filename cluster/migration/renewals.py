"""Keeps a document in the search indexes when the source renews its expiry time.

If the stream is applied late, a key or hash field can look expired until its renewal arrives. RediSearch then
leaves it out of a new index, or stops loading it, and only a write of the value corrects that. So a script
precedes each renewal. It writes the document without changing it, on the connection that sees expired data.
"""

from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.shard.rewrites import Words

_OF_KEYS: Final = frozenset({"expire", "pexpire", "expireat", "pexpireat", "persist"})
RENEWING_NAMES: Final = _OF_KEYS | {f"h{name}" for name in _OF_KEYS}
_REINDEX: Final = load_lua(__file__, "reindex.lua")
_HEAD: Final = b"*5\r\n$4\r\nEVAL\r\n$%d\r\n%b" % (len(_REINDEX), _REINDEX)
_WRITE_BYTES: Final = 40  # of one of the script's two writes in the log, besides its arguments


def command_to_reindex(name: str, key: bytes) -> Words:
    """Return the command that must precede a command among `RENEWING_NAMES` for `key`."""
    return [b"EVAL", _REINDEX, b"1", key, b"%d" % (name in _OF_KEYS)]


def logged_bytes(command: bytes) -> int:
    """Return how many bytes an encoded command may add to the log. The text of the script is not logged."""
    return 2 * (len(command) - len(_HEAD) + _WRITE_BYTES) if command.startswith(_HEAD) else len(command)
