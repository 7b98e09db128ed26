"""Recognizes the serialized RedisBloom filters that a cluster must not hold: those with expansion 1."""

import base64
import re
from typing import Final

BLOOM_ID: Final = b"\x81" + base64.urlsafe_b64decode("MBbloom--AQ=")  # the module type and its version
HEADER_BYTES_MAX: Final = 64
EXPANSION_1_REFUSAL: Final = (
    "a Bloom filter with expansion 1 is refused: RedisBloom cannot load it again once it has 1,000 "
    "sub-filters, which would stop snapshots; copy it with BF.SCANDUMP and BF.LOADCHUNK, which raises the "
    "expansion to 2"
)
# The id is followed by the filter's items, sub-filters, options and expansion. Each is an opcode and a number
# in RDB's length encoding.
_EXPANSION_1: Final = re.compile(
    rb"%b(?:\x02(?:[\x00-\x3f]|[\x40-\x7f].|\x80.{4}|\x81.{8})){3}\x02\x01" % re.escape(BLOOM_ID), re.DOTALL
)


def has_expansion_1(value: bytes) -> bool:
    """Return whether a module's serialized value, or its first HEADER_BYTES_MAX bytes, is a Bloom filter with
    expansion 1."""
    return _EXPANSION_1.match(value) is not None
