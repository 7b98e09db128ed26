"""What only a leader keeps: the progress of each follower, and the lease."""
