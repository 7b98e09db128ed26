"""Throw-away clusters of real processes: scenarios, the demo, the bench and the pytest plugin."""
