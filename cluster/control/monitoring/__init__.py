"""Metrics, events, logs and cost estimates of a running cluster."""
