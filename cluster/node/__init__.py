"""One node without I/O: where the layers meet.

| module | owns |
|---|---|
| `node` | the loop round the Raft core, members, what a committed entry means |
| `clients` | sessions, where a command of theirs goes, what each waits for |
| `passing` | a plain cluster: clients whose commands another node executes |
| `replicas` | what the shard's replicas hold, for WAIT and INFO |
| `lanes` | the connections to the engine that carry commands |
| `cross_shard` | committed effects that concern other shards |
| `gossip` | what nodes tell each other all the time |
| `parameters` | settings of the engines, as clients have changed them |
| `users` | logins |
| `shard_host` | what functions and moves of slots ask of the node |
| `context` | what all of these share |
| `host` | what the node asks of the shell around it |
"""

from azimuth.cluster.node.host import Host, NodeSettings, SnapshotSetup, SnapshotShell
from azimuth.cluster.node.node import Node

__all__ = ["Host", "Node", "NodeSettings", "SnapshotSetup", "SnapshotShell"]
