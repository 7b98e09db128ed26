"""A cluster's directory and its processes on this machine: starting, stopping and status."""
