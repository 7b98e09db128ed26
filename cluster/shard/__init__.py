"""One member of a shard's Raft group, its engine, and the slots that the shard owns. Pure.

`routing/` maps keys to shards and shards to leaders; the front may import it. The replica and its parts
(effect stream, batcher, reply gate) are driven by `cluster/node/`. `migration/` moves slots between shards,
and `snapshot/` manages the node's own snapshots.
"""
