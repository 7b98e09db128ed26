"""Restores snapshots and imports RDB files, into a new or a running cluster."""
