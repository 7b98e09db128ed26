"""One member of a shard's Raft group, its engine, and the slots that the shard owns. Pure.

`routing/` maps keys to shards and shards to leaders. The replica and its parts (effect stream, batcher, reply
gate) are driven only by `cluster/node/`. `snapshot/` manages the node's own snapshots.
"""
