"""Scores of -0, the only content whose digest depends on how the engine encodes a value.

A sorted set is a skiplist, which keeps the sign of zero, or a listpack, which drops it. A set that has shrunk
stays a skiplist until an engine loads it, so saving and loading can turn -0 into 0 and change the digest.
The command here makes that change first, so that digests can be compared exactly. It is for engines
without clients: the change is not replicated.
"""

from typing import Final

from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.front.commands.parameters import PARAMETERS
from azimuth.cluster.lua_files import load_lua

_SCRIPT: Final = load_lua(__file__, "negative_zero.lua").decode()


def normalize_as_on_load() -> tuple[str | int, ...]:
    """Return an EVAL command that changes scores of -0 to 0 in small sorted sets, as reloading an RDB file
    does. A set is small if it fits the listpack encoding under default parameters."""
    limits = (PARAMETERS[f"zset-max-listpack-{name}"].default for name in ("entries", "value"))
    return ("EVAL", _SCRIPT, 0, 0, DATABASES - 1, *limits)
