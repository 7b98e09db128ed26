"""Coverage-guided fuzzers for both command parsers. `python -m tests.fuzz` runs them.

An input is `SPLIT_BYTES` bytes that give the sizes of the reads, used in a cycle, and then a client's stream.
"""

SPLIT_BYTES = 4  # as in native_parser.c
