"""Parses the arguments of WAIT and WAITAOF, and encodes their replies.

An acknowledged write is already on disk on a majority of the shard's nodes. WAIT counts the replicas that
have also applied it, so that reads on them see it. WAITAOF counts the nodes that have it in their log.
"""

from typing import NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import encode_array, encode_integer, strict_integer


class Wanted(NamedTuple):
    replicas: int
    timeout_ms: int  # 0: no timeout
    here: int | None = None  # WAITAOF's `numlocal`; None for WAIT

    @property
    def is_about_disks(self) -> bool:
        return self.here is not None

    def is_met(self, replicas: int, *, here: bool) -> bool:
        return replicas >= self.replicas and here >= (self.here or 0)

    def reply(self, replicas: int, *, here: bool) -> bytes:
        if self.here is None:
            return encode_integer(replicas)
        return encode_array([encode_integer(int(here)), encode_integer(replicas)])


def replica_error(args: list[bytes]) -> Err:
    """Return the error for WAIT or WAITAOF on a replica."""
    return Err(f"{args[0].upper().decode()} cannot be used with replica instances.")


def wanted(args: list[bytes]) -> Wanted:
    """Parse the arguments of WAIT or WAITAOF. Raises Err, with Valkey's message, if they are invalid."""
    here: int | None = None
    if args[0].lower() == b"waitaof":
        here = strict_integer(args[1])
        if here is None:
            raise Err("value is not an integer or out of range")
        if here not in (0, 1):
            raise Err("value is out of range, value must between 0 and 1")
    replicas, timeout_ms = map(strict_integer, args[-2:])
    if replicas is None or (here is not None and replicas < 0):
        raise Err(
            "value is not an integer or out of range"
            if here is None
            else "value is out of range, must be positive"
        )
    if timeout_ms is None:
        raise Err("timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise Err("timeout is negative")
    if timeout_ms > 2**62:
        raise Err("timeout is out of range")
    return Wanted(replicas, timeout_ms, here)
