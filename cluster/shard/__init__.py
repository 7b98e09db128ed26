"""A shard: the slots it owns and one member of its Raft group together with that member's engine. Pure.

`slots` and `shard_map` say which shard a key belongs to and which node leads it; the front may use these two.
The replica, with what it needs (effect stream, cutter, reply gate), is for `cluster/node/` alone.
Left out: migration of slots between shards.
"""
