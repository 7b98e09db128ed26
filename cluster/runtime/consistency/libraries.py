"""Compares the function libraries of a shard's members. No I/O happens here."""

import hashlib
from typing import Final

from azimuth.cluster.runtime.consistency.compare import LIBRARY, Mismatch, Readings
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.types import NodeId

LIST: Final = (b"FUNCTION", b"LIST", b"WITHCODE")


def code_hashes(reply: object) -> list[list[bytes]]:
    """Return the name and the SHA-256 of each library in the `reply` to `LIST`, or none for an error."""
    found = map(as_map, reply) if isinstance(reply, list) else ()
    return [[each[b"library_name"], hashlib.sha256(each[b"library_code"]).digest()] for each in found]


def mismatches(primary: NodeId, found: Readings) -> list[Mismatch]:
    """Return the libraries that differ, also those that only a replica has. `found` holds each member's
    `code_hashes`."""
    ours = dict(found.primary[0])
    theirs = {replica: dict(replies[0]) for replica, replies in sorted(found.replicas.items())}
    return [
        Mismatch(0, name, primary, replicas, LIBRARY)
        for name in sorted(set(ours).union(*theirs.values()))
        if (replicas := tuple(it for it, hashes in theirs.items() if hashes.get(name) != ours.get(name)))
    ]
