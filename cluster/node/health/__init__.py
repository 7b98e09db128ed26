"""Gray failures: members that answer, but are much slower than the others or have a wrong clock.

slowness.py    the rule that decides whether a disk, an engine or a member's links are slow
samplers.py    measures the disk and the engine
probes.py      the messages in which members exchange their measurements
clocks.py      compares the members' clocks, and keeps a leader with a wrong one from serving
monitor.py     runs the rounds, exchanges probes, and knows which members should not lead
handover.py    moves the primary away from a slow member
"""
