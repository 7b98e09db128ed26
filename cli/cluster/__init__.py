"""Commands that start, stop and change a cluster."""
