"""One node without I/O, which joins the Raft, shard and front layers.

| module | owns |
|---|---|
| `node` | the loop around the Raft core, membership, and applying committed entries |
| `part` | the lifecycle hooks that `node` calls on its parts |
| `clients` | sessions, routing, waiting, forwarding and lanes |
| `auto_replace` | detecting members that should be replaced |
| `balancing` | moving primaries back to a recovered zone |
| `bootstrap` | evidence on whether the shard has formed before |
| `cross_shard` | committed effects that concern other shards |
| `data_directory` | the start with an intact, missing or corrupt log |
| `disk_guard` | the refusal of writes while disks are full |
| `gossip` | periodic exchange of leaders, health and record versions, and side messages |
| `grace` | grace periods for large commands |
| `history` | the history id, and the stored versions of functions and indexes |
| `native_handoff` | handing the log to the native path and reclaiming it |
| `parameters` | engine settings, including CONFIG SET |
| `psync` | PSYNC clients, such as outside replicas |
| `records` | log records in envelopes |
| `script_replication` | replication of the script cache |
| `search` | search across shards |
| `setting_names` | the names of the settings that the node reads |
| `shard_memory` | the automatic `maxmemory` of the shard's members |
| `shard_version` | the record of the lowest version among the shard's members |
| `snapshot_copies` | requests for another member's snapshot |
| `users` | logins |
| `shard_host` | the node's services for functions and slot moves |
| `context` | state shared by all of these |
| `host` | the node's interface to its shell |
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from azimuth.cluster.node.host import Host, NodeSettings, SnapshotSetup, SnapshotShell
    from azimuth.cluster.node.node import Node

__all__ = ["Host", "Node", "NodeSettings", "SnapshotSetup", "SnapshotShell"]
_MODULES: Final = dict.fromkeys(__all__, "host") | {"Node": "node"}


def __getattr__(name: str) -> object:
    """Import an exported class on first use. The command line needs a few small modules of this package, and
    importing the whole node with them would double its start-up time."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
