"""Leader-only state: replication, each follower's progress, and the lease."""
