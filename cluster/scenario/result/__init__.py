"""The result of a run, computed in one place for the simulator, live runs and chaos runs."""
