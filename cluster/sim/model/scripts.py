"""The Lua scripts that the model engine supports, each with an equivalent Python implementation.

Valkey runs the Lua text and the model runs the Python function. tests/engine/test_contract.py checks that
both give the same replies and effects. Any other script is rejected.
"""

import binascii
import hashlib
import re
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.engine.protocol import EXPIRY_PROBE
from azimuth.cluster.sim.model.replies import Refused, Reply
from azimuth.cluster.types import SLOT_COUNT

Call = Callable[[list[bytes]], Reply]  # redis.call

# Atomically increments a counter and appends an entry with that number to a list.
NUMBERED: Final = (
    "local n = redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], ARGV[1] .. ':' .. n) return n"
)
NUMBERED_DIGEST: Final = hashlib.sha1(NUMBERED.encode(), usedforsecurity=False).hexdigest()
# Appends to a list that is not among the declared keys, if that list exists.
_UNDECLARED_MARK: Final = b" -- push undeclared"
PUSH_UNDECLARED: Final = (
    b"return redis.call('EXISTS', ARGV[1]) == 1 and redis.call('RPUSH', ARGV[1], ARGV[2]) or 0"
    + _UNDECLARED_MARK
)
# Calls the command that its first argument names. A node adds its checks to this script.
CALL_BY_NAME_MARK: Final = b" -- call by name"
CALL_BY_NAME: Final = b"return redis.call(ARGV[1])" + CALL_BY_NAME_MARK


def call_by_name(text: bytes, call: Call, name: bytes) -> Reply:
    """Run CALL_BY_NAME, whose text with the node's checks is `text`. Raises Refused if the text registers a
    refusal for the command `name` (lua/script/refusal.lua). The refusal's condition is not evaluated."""
    refusal = rb"commands = \{[^}]*\['%b'\] = true[^}]*\}, applies = applies, error = \[==\[(.*?)\]==\]"
    if found := re.search(refusal % re.escape(name.lower()), text):
        raise Refused(found[1].decode())
    return call([name])


def _numbered(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    number = call([b"INCR", keys[0]])
    assert isinstance(number, int)
    call([b"RPUSH", keys[1], b"%b:%d" % (args[0], number)])
    return number


def _push_undeclared(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    return call([b"EXISTS", args[0]]) and call([b"RPUSH", *args[:2]])


def has_key_guard(text: bytes) -> bool:
    """Return whether `text` is PUSH_UNDECLARED with the checks that a node adds
    (front/rules/key_guard.py)."""
    return _UNDECLARED_MARK in text and text != PUSH_UNDECLARED


def check_undeclared_key(
    keys: Sequence[bytes], args: Sequence[bytes], foreign_subtrees: Sequence[bytes]
) -> None:
    """Raise Refused if the node's check (lua/script/one_key.lua) rejects the key of PUSH_UNDECLARED. All keys
    must have a hash tag. The last of `args` ends with the shard's slots."""
    tag, *declared = (key[key.index(b"{") + 1 : key.index(b"}")] for key in (args[0], *keys[:1]))
    slot = binascii.crc_hqx(tag, 0) % SLOT_COUNT
    is_foreign = any(b"%d" % (SLOT_COUNT + slot >> level) in foreign_subtrees for level in range(15))
    ranges = re.findall(rb"(\d+)-(\d+)", args[-1].rpartition(b" ")[2])
    if tag not in declared and (
        is_foreign or not any(int(first) <= slot <= int(last) for first, last in ranges)
    ):
        raise Refused("ERR Attempted to access a non local key in a cluster node")


def _expiry_probe(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    for key in keys:
        at_ms = call([b"PEXPIRETIME", key])
        assert isinstance(at_ms, int)
        if (at_ms == -2 and call([b"MEMORY", b"USAGE", key]) is not None) or 0 <= at_ms <= int(args[0]):
            return None
    return list(keys)


SCRIPTS: Final[dict[bytes, Callable[[Call, Sequence[bytes], Sequence[bytes]], Reply]]] = {
    NUMBERED.encode(): _numbered,
    PUSH_UNDECLARED: _push_undeclared,
    EXPIRY_PROBE: _expiry_probe,
}
