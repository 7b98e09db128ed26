"""One node without I/O, which joins the Raft, shard and front layers, and assembles the features.

Read `node` first: it is the loop around the Raft core, and applies committed entries. It calls the lifecycle
hooks of `part` on its parts, which share the state in `context`. `host` is its interface to its shell.

| subject | modules |
|---|---|
| the start | `data_directory`, `bootstrap`, `first_slots`, `layout_store`, `shard_version` |
| the log | `records`, `stored_formats`, `history`, `contradictions`, `snapshot_copies`, `native_handoff` |
| a replica with wrong data | `repairs` |
| clients | `clients`, `command_table`, `messages`, `psync`, `applied_indexes`, `script_replication` |
| routers and followers | `settlement`, `router_leases`, `key_uses` |
| other shards | `gossip`, `cross_shard`, `publication_queue`, `shard_host`, `memory_exemption` |
| settings | `settings`, `setting_names`, `parameters`, `modules`, `shard_memory` |
| the choice of a primary | `transfers`, `health`, `primary_placement`, `preferred_region`, `shutdown` |
| protection | `disk_guard`, `grace`, `backoff`, `flush_log` |
| the operator's requests | `admin`, `member_changes`, `shard_changes`, `auto_replace`, `write_stop` |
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
