"""Changes to a running cluster: failover, members, shards, slots, upgrades, users and keys."""
