"""The faults and operator actions that the simulator injects, and how a seed chooses them."""
