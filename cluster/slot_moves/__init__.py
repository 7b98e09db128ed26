"""Moves slots from one shard to another while clients work."""
