"""Reads the change feed of a simulated cluster with the real reader, and checks it.

links.py connects a reader to the nodes and to the archive. consumers.py has the processes that read, and
stream.py those that append to a stream. checker.py has the rules, and run.py the phases.
"""
