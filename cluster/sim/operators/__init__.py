"""Simulated operators, which run the real commands of cluster/operations/ against simulated nodes."""
