"""The twin: the core of cluster/native without its threads, in Python. Pure.

The simulator drives it where the C is not built, so that a seed is the same run on every machine. That makes
each seed a comparison as well: both must say the same bytes at the same moments, or their traces differ
(tests/native/test_traces.py). It is written to be read, with the codecs and records that Python has anyway.

Left out is what no simulated run comes to: TLS, flow control, broken input, the slow log, limits of memory.
"""

from azimuth.cluster.sim.twin.log import TwinCore

__all__ = ["TwinCore"]
