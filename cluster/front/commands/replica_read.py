"""AZIMUTH.READ, with which a router sends a client's read to a replica in its own zone.

`AZIMUTH.READ position horizon protocol command…` runs the command once the replica has applied all changes of
its keys up to the log index `position`, and returns its reply in the RESP version `protocol`. It fails if a
key expires before the Unix time `horizon`, in milliseconds. After any error the router asks the primary.

Only the native path runs it (cluster/native/c/replica_reads.c). The Python path always refuses it.
"""

from typing import Final

from azimuth.cluster.errors import TryAgain
from azimuth.cluster.front.protocol.command_sets import is_module_command
from azimuth.cluster.front.protocol.command_table import CommandSpec

HOLDS_SHARED_STATE = False

UNAVAILABLE: Final = TryAgain("unavailable: this node serves no reads for routers now")
# Their replies depend on the node's clock or memory, although the engine's tips do not always show that.
# TOUCH must take effect before its reply. SORT_RO with ALPHA compares only up to a zero byte, and leaves
# the members of a set that are equal so far in the order of its hash table.
_ONLY_AT_PRIMARIES: Final = frozenset({"hpttl", "httl", "memory", "sort_ro", "touch", "xinfo"})
# The reads that do not count as a use of their keys. The engine's table does not show that.
NOT_TOUCHING: Final = frozenset({"exists", "expiretime", "pexpiretime", "type"})


def may_read_at_replicas(spec: CommandSpec) -> bool:
    """Return whether a replica that has the primary's data also gives the primary's reply to the command,
    provided that none of its keys is about to expire. Scripts never count, because they can read any key.
    Nor do modules' commands, because one that crashed the replica's engine would be sent to the primary."""
    if is_module_command(spec.name):
        return False
    is_script = spec.name in ("eval_ro", "evalsha_ro", "fcall_ro")
    is_known_read = spec.is_read and not (spec.is_write or spec.is_keyless or spec.is_unknown or is_script)
    return is_known_read and spec.is_deterministic and spec.name not in _ONLY_AT_PRIMARIES
