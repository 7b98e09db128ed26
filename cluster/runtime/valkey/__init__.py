"""Runs an unmodified Valkey or Redis process as a node's engine."""
