"""Keeps a document in the search indexes when the source renews its expiry time.

If the stream is applied late, a key or hash field can look expired until its renewal arrives. RediSearch then
leaves it out of a new index, or stops loading it, and only a write of the value corrects that. So a script
precedes each renewal. It writes the document without changing it, on the connection that sees expired data.
"""

from typing import Final

from azimuth.cluster.node.following.rewrites import Words

_OF_KEYS: Final = frozenset({"expire", "pexpire", "expireat", "pexpireat", "persist"})
RENEWING_NAMES: Final = _OF_KEYS | {f"h{name}" for name in _OF_KEYS}
# ARGV: 1 if only the key's own expiry time matters. The margin of five seconds is for replicas, which apply
# the renewal later. A float is multiplied by 1, because parsing its text may change the last digit.
_REINDEX: Final = b" ".join(
    b"""local key = KEYS[1]
local at, now = redis.call('PEXPIRETIME', key), redis.call('TIME')[1] * 1000
if ARGV[1] == '1' and (at < 0 or at > now + 5000) then return end
local kind, field = redis.call('TYPE', key).ok, 'azimuth:reindex'
if kind == 'hash' and redis.call('HSETNX', key, field, '') == 1 then redis.call('HDEL', key, field) end
if kind ~= 'ReJSON-RL' then return end
local root = redis.call('JSON.TYPE', key)
if root == 'object' then redis.pcall('JSON.MERGE', key, '$', '{}') return end
if root == 'array' then redis.pcall('JSON.ARRTRIM', key, '$', 0, -1) return end
if root == 'string' then redis.pcall('JSON.STRAPPEND', key, '$', '""') return end
local text = redis.call('JSON.GET', key)
if root == 'number' and text:find('%D') then redis.pcall('JSON.NUMMULTBY', key, '$', 1) return end
redis.pcall('JSON.SET', key, '$', text)""".split()
)
_HEAD: Final = b"*5\r\n$4\r\nEVAL\r\n$%d\r\n%b" % (len(_REINDEX), _REINDEX)
_WRITE_BYTES: Final = 40  # of one of the script's two writes in the log, besides its arguments


def command_to_reindex(name: str, key: bytes) -> Words:
    """Return the command that must precede a command among `RENEWING_NAMES` for `key`."""
    return [b"EVAL", _REINDEX, b"1", key, b"%d" % (name in _OF_KEYS)]


def logged_bytes(command: bytes) -> int:
    """Return how many bytes an encoded command may add to the log. The text of the script is not logged."""
    return 2 * (len(command) - len(_HEAD) + _WRITE_BYTES) if command.startswith(_HEAD) else len(command)
