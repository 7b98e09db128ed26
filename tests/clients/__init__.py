"""Tests of third-party Redis clients, each in its own process, against a real cluster."""
