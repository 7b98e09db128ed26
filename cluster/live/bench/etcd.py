"""etcd as a peer: three members of Debian's `etcd-server`, written to by etcd's own client.

`etcdctl put` writes one key and exits, so timing it would measure process startup. `etcdctl make-mirror`,
however, copies keys over one connection and sends each put when the previous one is acknowledged. This module
times that copy from the first key to the last, as observed by two `etcdctl watch` processes.
"""

import os
import select
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from azimuth.cluster.control.local.processes import end_children, uninterrupted
from azimuth.cluster.live.bench.baselines import free_ports, running
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.targets import wait_until

MISSING = "etcd was not measured: etcd and etcdctl are not installed (Debian: etcd-server, etcd-client)"
NAME = "etcd, 3 members, through etcdctl"
KEYS_MAX = 10_000
VALUE = b"x" * 100
PUT_TIMEOUT_S = 30.0

_ENVIRONMENT = {**os.environ, "ETCDCTL_API": "3"}


def is_installed() -> bool:
    return all(map(shutil.which, ("etcd", "etcdctl")))


@contextmanager
def etcd_cluster() -> Iterator[str]:
    """Start a three-member etcd cluster, and yield the client address of one member."""
    ports = free_ports(6)
    clients, peers = ([f"http://127.0.0.1:{port}" for port in half] for half in (ports[:3], ports[3:]))
    members = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
    commands = [
        [
            "etcd", "--name", f"m{number}", "--data-dir", "data", "--initial-cluster", members,
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
            "--max-txn-ops", str(KEYS_MAX), "--log-level", "error",
        ]
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True))
    ]  # fmt: skip
    with running(commands):
        address = clients[0].removeprefix("http://")
        wait_until(lambda: ctl(address, "endpoint", "health").returncode == 0, "etcd to start")
        yield address


def ctl(address: str, *arguments: str, given: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["etcdctl", "--endpoints", address, *arguments],
        env=_ENVIRONMENT, input=given, capture_output=True, text=True, timeout=PUT_TIMEOUT_S,
    )  # fmt: skip


def write_source(address: str, count: int) -> None:
    """Write `count` keys with the prefix `from/` to etcd, in one transaction. The etcd benchmark later times
    how fast these keys are copied."""
    puts = "".join(f"put from/{number:06d} {VALUE.decode()}\n" for number in range(count))
    done = ctl(address, "txn", given=f"\n{puts}\n\n")
    if done.returncode:
        raise BenchError(f"etcd: {done.stderr.strip()}")


def put_ms(address: str, count: int, to: str) -> float:
    """Return the mean latency of a put in etcd, in ms.

    To measure it, `etcdctl make-mirror` copies the `count` keys under `from/` to the prefix `to`, one put at
    a time.
    """
    command = ["etcdctl", "--endpoints", address]
    copy = [*command, "make-mirror", "--prefix", "from/", "--dest-prefix", f"{to}/", address]
    processes: list[subprocess.Popen[bytes]] = []

    def start(argv: Sequence[str]) -> subprocess.Popen[bytes]:
        processes.append(
            subprocess.Popen(
                argv, env=_ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
            )
        )
        return processes[-1]

    try:
        ends = [f"{to}/{number:06d}" for number in (0, count - 1)]
        first, last = (start([*command, "watch", key]) for key in ends)
        for watch, key in zip((first, last), ends, strict=True):
            while not _has_output(watch):  # a watch misses writes made before it is established
                ctl(address, "put", key, "ready")
        start(copy)
        begin = _copied_at(first)
        return (_copied_at(last) - begin) * 1000 / (count - 1)
    finally:
        with uninterrupted():
            end_children(processes)


def _has_output(watch: subprocess.Popen[bytes], timeout_s: float = 0.5) -> bool:
    assert watch.stdout is not None
    return bool(select.select([watch.stdout], [], [], timeout_s)[0])


def _copied_at(watch: subprocess.Popen[bytes]) -> float:
    """Wait until the etcd benchmark has copied a key, and return the current monotonic time in seconds.

    `watch` is an `etcdctl watch` process on the destination key. Raises BenchError on timeout.
    """
    output = b""
    while VALUE not in output:
        if not _has_output(watch, PUT_TIMEOUT_S):
            raise BenchError("etcd: etcdctl make-mirror made no progress")
        assert watch.stdout is not None
        output += watch.stdout.read(1 << 16) or _ended()
    return time.monotonic()


def _ended() -> bytes:
    raise BenchError("etcd: its client ended")
