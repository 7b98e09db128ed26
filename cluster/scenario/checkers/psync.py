"""Checks what an outside follower receives against the shard's committed stream (sim/psync_client.py).

1. Every byte is committed when the node sends it, and is the byte at the follower's offset. So there is no
   gap, no repeat, and no write that is later undone.
2. A snapshot covers everything that was committed when the follower asked for it.
3. In the end, the follower's snapshot and stream give the primary's data.
"""

from azimuth.cluster.scenario.workloads.history import DIVERGED, STALE_READ, Violation

FOLLOWER_STREAM = "follower_stream"


def check_stream(node: str, committed: bytes | bytearray, offset: int, data: bytes) -> list[Violation]:
    """Check `data`, which `node` sends to a follower that is at `offset`."""
    if offset + len(data) > len(committed):
        text = f"a follower got data up to offset {offset + len(data)}, and {len(committed)} is committed"
    elif committed[offset : offset + len(data)] != data:
        text = f"a follower at offset {offset} got {data[:60]!r}, which is not the stream at that offset"
    else:
        return []
    return [Violation(FOLLOWER_STREAM, node, text)]


def check_snapshot(node: str, offset: int, committed_at_request: int, committed_now: int) -> list[Violation]:
    """Check the offset of the snapshot that `node` announces to a follower."""
    if offset < committed_at_request:
        text = f"a follower got a snapshot of offset {offset}, and asked at offset {committed_at_request}"
        return [Violation(STALE_READ, node, text)]
    if offset > committed_now:
        text = f"a follower got a snapshot of offset {offset}, and {committed_now} is committed"
        return [Violation(FOLLOWER_STREAM, node, text)]
    return []


def check_data(shard: str, offset: int, digest: str, primary_digest: str) -> list[Violation]:
    """Check the digest of a follower's data against the primary's at the same offset."""
    if digest == primary_digest:
        return []
    return [Violation(DIVERGED, shard, f"a follower has other data than the primary at offset {offset}")]
