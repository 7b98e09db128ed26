"""The part of the archive that needs I/O in a node."""
