"""The Lua scripts that the model engine supports, each with an equivalent Python implementation.

Valkey runs the Lua text and the model runs the Python function. tests/engine/test_contract.py checks that
both give the same replies and effects. Any other script is rejected.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.engine.protocol import EXPIRY_PROBE
from azimuth.cluster.sim.model.replies import Reply

Call = Callable[[list[bytes]], Reply]  # redis.call

# Atomically increments a counter and appends an entry with that number to a list.
NUMBERED: Final = (
    "local n = redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], ARGV[1] .. ':' .. n) return n"
)
NUMBERED_DIGEST: Final = hashlib.sha1(NUMBERED.encode(), usedforsecurity=False).hexdigest()


def _numbered(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    number = call([b"INCR", keys[0]])
    assert isinstance(number, int)
    call([b"RPUSH", keys[1], b"%b:%d" % (args[0], number)])
    return number


def _expiry_probe(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    for key in keys:
        at_ms = call([b"PEXPIRETIME", key])
        assert isinstance(at_ms, int)
        if (at_ms == -2 and call([b"MEMORY", b"USAGE", key]) is not None) or 0 <= at_ms <= int(args[0]):
            return None
    return list(keys)


SCRIPTS: Final[dict[bytes, Callable[[Call, Sequence[bytes], Sequence[bytes]], Reply]]] = {
    NUMBERED.encode(): _numbered,
    EXPIRY_PROBE: _expiry_probe,
}
