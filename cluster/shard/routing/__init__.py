"""Which shard owns a slot, which nodes belong to a shard, and which of them leads."""
