"""Compares JSON documents whose floats may differ in the last digits.

RedisJSON does not parse every float exactly, so a member that has loaded a snapshot can hold a slightly
different number than the primary. A document is therefore reduced to a hash of everything but its floats,
and to the floats themselves, which are compared with a tolerance.
"""

import hashlib
import math
import re
from array import array
from collections.abc import Iterator
from typing import Any, Final

RELATIVE_TOLERANCE: Final = 1e-13
ABSOLUTE_TOLERANCE: Final = 1e-9  # a subtraction can cancel all digits but the inexact ones
FLOATS_MAX: Final = 1 << 14  # of a summary; in a document with more, neighbours are summed
_CHUNK_BYTES: Final = 64 << 10  # a regular expression holds the interpreter lock while it runs
_FLOAT: Final = re.compile(rb"(?<![^:,\[])(-?\d++(?:\.\d++(?:[eE][-+]?\d++)?|[eE][-+]?\d++))(?![^,\]}])")
_CHUNK_END: Final = re.compile(rb",|[^-+.\deE](?=[^-+.\deE])")


def summary(document: bytes) -> list[Any]:
    """Reduce the JSON text `document` to the hash of all but its floats, the number of floats in each sum,
    and the sums."""
    rest, scaled = hashlib.sha256(), array("d")
    for chunk in _chunks(document):
        parts = _FLOAT.split(chunk)
        rest.update(b"\0".join(parts[::2]))
        # asinh is linear for small numbers and logarithmic for large ones, so one tolerance serves for both.
        scaled.extend(
            math.asinh(float(text) * (RELATIVE_TOLERANCE / ABSOLUTE_TOLERANCE)) for text in parts[1::2]
        )
    group = 1 + len(scaled) // FLOATS_MAX
    return [rest.digest(), group, [sum(scaled[at : at + group]) for at in range(0, len(scaled), group)]]


def summaries_differ(ours: list[Any], theirs: list[Any]) -> bool:
    """Return whether two results of `summary` stand for different documents."""
    if ours[:2] != theirs[:2]:
        return True
    group = ours[1]
    return any(
        abs(one - other) > group * (RELATIVE_TOLERANCE + 4 * math.ulp(one))
        for one, other in zip(ours[2], theirs[2], strict=True)
    )


def _chunks(document: bytes) -> Iterator[bytes]:
    """Yield `document` in pieces that end after a comma, or between two characters that no number has. So
    a long string is split too, and the pieces have the same floats as the document."""
    start = 0
    while start < len(document):
        found = _CHUNK_END.search(document, start + _CHUNK_BYTES)
        end = found.end() if found else len(document)
        yield document[start:end]
        start = end
