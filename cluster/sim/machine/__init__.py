"""A simulated node process with its engine and files."""
