"""The part of backups that needs I/O in a node: the daily schedule and the check of its store."""
