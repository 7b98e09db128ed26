"""Drives the C core's log path inside a simulated node."""
