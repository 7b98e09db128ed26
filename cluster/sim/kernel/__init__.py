"""The simulated world: scheduler, clocks, network, disks and the trace."""
