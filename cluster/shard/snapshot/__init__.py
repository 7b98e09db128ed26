"""A node's own snapshots: taking, storing, sending and loading them."""
