"""Backups of a whole cluster, which the manual calls snapshots."""
