"""Runs the C extension's log handling inside a simulated node."""
