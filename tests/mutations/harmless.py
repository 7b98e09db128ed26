"""The mutations that no test finds and that can do no harm, each with the reason.

A mutation is harmless if it changes no reply, no stored data and no documented limit. Any other survivor is a
gap in the proof: close it with an input, a fault or an invariant that covers its whole class.
"""

# The key is the file, the line and the changed line, as the command prints them.
HARMLESS: dict[tuple[str, str, str], str] = {}
