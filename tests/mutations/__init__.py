"""Mechanical mutations that are drawn by seed, to measure the proof with bugs that nobody has aimed it at.

    python -m tests.mutations --seed 7 --count 40

`operators.py` finds the possible changes of a file, `areas.py` draws among them, and `harmless.py` lists the
survivors that cannot do harm. In contrast, tests/mutants has chosen bugs, each with the test that finds it.
"""
