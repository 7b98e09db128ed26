"""Split a client's request into the pieces in which a node reads it."""

import random
from itertools import pairwise

CUTS_MAX = 6


def split_at_random(data: bytes, percent: float, rng: random.Random) -> list[bytes]:
    """Return `data` cut into a few random pieces with a probability of `percent` percent, and otherwise as
    one piece.

    Half of the cuts are at or inside a CRLF, where a parser changes state. If `percent` is 0, `rng` is not
    used.
    """
    if not percent or rng.random() * 100 >= percent:
        return [data]
    cuts = {0, len(data)}
    for _ in range(rng.randint(1, CUTS_MAX)):
        cut = rng.randrange(len(data) + 1)
        if rng.random() < 0.5:
            cut = data.rfind(b"\r\n", 0, max(len(data) - rng.randrange(200), cut)) + rng.randrange(3)
        cuts.add(max(cut, 0))
    return [data[start:end] for start, end in pairwise(sorted(cuts))]
