"""A stock primary and a stock replica that differ as much as two members of a shard may.

The replica has its own hash seed and other encodings, starts from an RDB file, and applies the stream late.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.runtime.valkey.rejections import Rejections
from tests.support.stock_engine import Connection, stock_engine
from tests.support.waiting import wait_until

COMPACT_LIMITS = [b"hash-max-listpack-entries", b"set-max-listpack-entries", b"zset-max-listpack-entries"]


class ReplicaPair:
    def __init__(self, primary: Connection, replica: Connection, port: int) -> None:
        self.primary, self.replica, self._port = primary, replica, port
        self._log_position = 0

    @contextmanager
    def replica_lagging(self) -> Iterator[None]:
        """Copy the primary's data to the replica, and stop the replica until the block ends."""
        for name in COMPACT_LIMITS:
            self.replica.call(b"CONFIG", b"SET", name, b"0")
        self.replica.call(b"REPLICAOF", b"127.0.0.1", b"%d" % self._port)
        wait_until(self._is_in_step, "the replica has loaded the data")
        pid = int(self.replica.call(b"INFO", b"server").partition(b"process_id:")[2].split()[0])
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def rejected_command(self) -> str:
        """Return the first command whose error would have stopped the replica in a node, or ""."""
        directory = Path(self.replica.call(b"CONFIG", b"GET", b"dir")[1].decode())
        position, self._log_position = self._log_position, (directory / "log").stat().st_size
        return Rejections(directory / "log", position).first_command()

    def _is_in_step(self) -> bool:
        role = self.replica.call(b"ROLE")
        return isinstance(role, list) and role[3:] == [b"connected", self.primary.call(b"ROLE")[1]]

    def wait_for_replica(self) -> None:
        wait_until(self._is_in_step, "the replica has applied the stream")

    def differences(self) -> dict[bytes, tuple[object, object]]:
        """End the replication and return the keys whose values differ, expired ones included."""
        self.primary.call(b"CONFIG", b"SET", b"import-mode", b"yes")
        self.wait_for_replica()
        self.replica.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"0")
        self.replica.call(b"REPLICAOF", b"NO", b"ONE")
        assert not self.rejected_command()
        ours, theirs = contents(self.primary), contents(self.replica)
        pairs = {key: (ours.get(key), theirs.get(key)) for key in sorted({*ours, *theirs})}
        return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}


@contextmanager
def replica_pair(binary: str, *options: str) -> Iterator[ReplicaPair]:
    port = free_base_port(1, 1, DEFAULT_AZS)
    both = ["--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0", "--hz", "500", *options]
    own = ["--bind", "127.0.0.1", "--port", str(port), "--stream-node-max-entries", "3"]
    with (
        stock_engine(binary, *both, *own) as primary,
        stock_engine(binary, *both) as replica,
        primary.connect() as to_primary,
        replica.connect() as to_replica,
    ):
        yield ReplicaPair(to_primary, to_replica, port)


def contents(engine: Connection) -> dict[bytes, object]:
    """Return the expiry time and value of every key in databases 0 and 1, also of expired keys and fields."""
    engine.call(b"CONFIG", b"SET", b"import-mode", b"yes")
    engine.call(b"CLIENT", b"IMPORT-SOURCE", b"ON")
    found = {}
    for database in (b"1", b"0"):
        engine.call(b"SELECT", database)
        for key in engine.call(b"KEYS", b"*"):
            found[key + b" in " + database] = engine.call(b"PEXPIRETIME", key), value_of(engine, key)
    return found


def value_of(engine: Connection, key: bytes) -> object:
    match engine.call(b"TYPE", key):
        case b"string":
            return engine.call(b"GET", key)
        case b"list":
            return engine.call(b"LRANGE", key, b"0", b"-1")
        case b"set":
            return sorted(engine.call(b"SMEMBERS", key))
        case b"zset":
            flat = engine.call(b"ZRANGE", key, b"0", b"-1", b"WITHSCORES")
            return flat[::2], [float(score) for score in flat[1::2]]  # -0 is 0 in a compact sorted set
        case b"hash":
            fields = sorted(engine.call(b"HKEYS", key))
            times = engine.call(b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *fields)
            times = times if isinstance(times, list) else None  # the engine has no field expiry
            return [(field, engine.call(b"HGET", key, field)) for field in fields], times
        case b"stream":
            reply = engine.call(b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0")
            return _stream(reply, counts_reads=b"redis_version:7.0." not in engine.call(b"INFO", b"server"))
    return None


def _stream(reply: list, *, counts_reads: bool) -> object:
    """Leave out what the engine does not replicate: idle consumers, delivery times, and lag on Redis 7.0."""
    stream = _fields(reply)
    del stream[b"radix-tree-keys"], stream[b"radix-tree-nodes"]
    groups = [_fields(group) for group in stream.pop(b"groups")]
    for group in groups:
        if not counts_reads:
            del group[b"entries-read"], group[b"lag"]
        del group[b"consumers"]
        group[b"pending"] = [(*entry[:2], entry[3]) for entry in group[b"pending"]]
    return stream, groups


def _fields(flat: list) -> dict:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def let_a_millisecond_expire(engine: Connection) -> None:
    engine.call(b"SET", b"clock", b"", b"PX", b"3")
    wait_until(lambda: not engine.call(b"EXISTS", b"clock"), "the engine's clock has advanced")
