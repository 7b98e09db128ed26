"""One member of a shard's Raft group, its engine, and the slots that the shard owns. Pure.

`routing/` maps keys to shards and shards to leaders. The front may import only its modules `slots`,
`shard_map` and `health`, and `acl`. The replica and its parts (effect stream, batcher, reply gate) are driven
only by `cluster/node/`. `slot_moves/` moves slots between shards,
and `snapshot/` manages the node's own snapshots.
"""
