"""A node's data directory: the thread that writes the log, and the snapshot files."""
