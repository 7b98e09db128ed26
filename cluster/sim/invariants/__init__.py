"""Safety and liveness conditions that are checked while a simulation runs."""
