"""Faults for real processes: network links, disks, clocks and power cuts."""
