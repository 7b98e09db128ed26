"""The claim that a command holds while it writes into a snapshot's folder: `NAME/<attempt>/claim`.

1. Deletion and key rotation do not proceed past a live claim.
2. The holder renews its claim. A claim is abandoned if it is not renewed in time, or if its process has ended
   on this machine. Any command may revoke an abandoned claim, by deleting it.
3. Safety does not depend on that time. A holder checks its claim after it has written the manifest, and a
   command that revokes a claim looks for a manifest afterwards. So at least one of them notices the other.
"""

import json
import os
import re
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from azimuth.cluster.backups.commands.store import ObjectMissing, SnapshotRepository, StoreError
from azimuth.cluster.control.local.processes import ProcessRef, identify, is_alive, uninterrupted

RENEW_S: Final = 10.0
ABANDONED_S: Final = 60.0
_KEY: Final = re.compile(r"[^/]+/[0-9a-f]{16}/claim")


class Claim(NamedTuple):
    """The content of a claim."""

    cluster_id: str  # of the snapshot
    host: str
    pid_scope: str
    pid: int
    born: str

    def describe(self) -> str:
        """Return the predicate of a sentence about the claimed snapshot."""
        return (
            f"is being written by process {self.pid} on {self.host}: try again when that has ended, or "
            f"{ABANDONED_S:g} s after it was killed"
        )


def claim_key(name: str, attempt: str) -> str:
    return f"{name}/{attempt}/claim"


@contextmanager
def holding_claim(store: SnapshotRepository, key: str, cluster_id: str) -> Iterator[None]:
    """Hold and renew the claim `key` during the block. Raises StoreError."""
    process, released = identify(os.getpid()), threading.Event()
    assert process is not None
    claim = Claim(cluster_id, socket.gethostname(), _pid_scope(), process.pid, process.born)

    def renew() -> None:
        while not released.wait(RENEW_S):
            with suppress(StoreError):
                store.touch(key)  # unlike a write, this does not bring a revoked claim back

    try:
        store.write(key, json.dumps(claim).encode())
        threading.Thread(target=renew, name="claim", daemon=True).start()
        yield
    finally:
        released.set()
        with uninterrupted(), suppress(StoreError):  # the claim is then abandoned
            store.delete_many([key])


def revoke_abandoned(store: SnapshotRepository, keys: Iterable[str]) -> dict[str, Claim]:
    """Delete the abandoned claims among the objects `keys`, and return the live ones by their attempt."""
    live = {}
    for key in filter(_KEY.fullmatch, keys):
        if (claim := _read_if_live(store, key)) is None:
            store.delete_many([key])
        else:
            live[key.split("/")[1]] = claim
    return live


def _read_if_live(store: SnapshotRepository, key: str) -> Claim | None:
    try:
        claim = Claim(*json.loads(store.read(key))[: len(Claim._fields)])
        is_renewed = abs(store.age_s(key)) < ABANDONED_S
    except ObjectMissing, ValueError, TypeError, KeyError:  # released or damaged
        return None
    has_ended = claim.pid_scope == _pid_scope() and not is_alive(ProcessRef(claim.pid, claim.born))
    return claim if is_renewed and not has_ended else None


def _pid_scope() -> str:
    """Return a name that two processes share only if they can look up each other's process id."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return socket.gethostname()
