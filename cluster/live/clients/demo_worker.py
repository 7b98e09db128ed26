"""A writer process of the durability demo: `python -m azimuth.cluster.live.clients.demo_worker`.

The job is one line of JSON on stdin: `{"run": "5d41", "worker": 0, "addresses": [[host, port], …], "shards":
{"0001": [[0, 5460]], …}, "log": FILE, "pause_ms": 4, "client_options": {"ssl": true, …}}`. The process works
until stdin closes, so it ends with its parent. Four times a second it prints a line `{"acked": n, "in_doubt":
n, "refused": n}`. With `"proof_keys": true`, the job writes keys that expire (cluster/proof_keys.py), for a
cluster that outlives the run.

Each shard has its own thread and client, so a shard without a primary blocks no other shard and the write gap
of each shard can be measured. Every thread cycles through the data types, and every value is unique in the
whole run. Lists and counters are shared between the workers; each register belongs to one thread.

The history is a file with one msgpack array per operation, written when its outcome is known: `[shard, kind,
key, member, value, outcome, reply, read, start_us, end_us]`. Times are from the machine's monotonic clock.
"""

import binascii
import json
import select
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any, Protocol

import msgpack
import redis

from azimuth.cluster.live.clients.demo_check import Kind, Op, Outcome, geo_score
from azimuth.cluster.live.clients.redis_py import classify, connect
from azimuth.cluster.lua_files import LuaTemplate
from azimuth.cluster.proof_keys import PREFIX, TTL_S, with_checksum
from azimuth.cluster.types import SLOT_COUNT

REPORT_INTERVAL_S = 0.25
SHARED_KEYS = 2  # number of lists and of counters per shard, each written by all workers
FAILED_PAUSE_S = 0.01  # after an error, so that a dead shard is not hammered
WITH_EXPIRY = LuaTemplate(__file__, "with_expiry.lua")


def slot_of(key: str) -> int:
    """Return the slot of a key that has no hash tag."""
    return binascii.crc_hqx(key.encode(), 0) % SLOT_COUNT


def keys_of_shard(stem: str, ranges: Sequence[Sequence[int]]) -> Iterator[str]:
    """Yield an endless sequence of keys that belong to one shard. The keys have the form `stem:N`, and
    `ranges` holds the shard's (first, last) slot ranges. Proof keys also get their checksum."""
    number = 0
    while True:
        key = f"{stem}:{number}"
        if key.startswith(PREFIX):
            key = with_checksum(key)
        slot = slot_of(key)
        if any(first <= slot <= last for first, last in ranges):
            yield key
        number += 1


class Records(Protocol):
    def record(self, shard: str, op: Op, start_us: int, end_us: int) -> None: ...


class Recorder:
    """A thread-safe writer that appends each finished operation to a history file. It also counts the writes
    by outcome."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._pack = msgpack.Packer()
        self.totals = {Outcome.OK: 0, Outcome.REFUSED: 0, Outcome.IN_DOUBT: 0}

    def record(self, shard: str, op: Op, start_us: int, end_us: int) -> None:
        fields = (op.kind, op.key, op.member, op.value, int(op.outcome), op.reply, op.read)
        with self._lock:
            self._file.write(self._pack.pack((shard, *fields, start_us, end_us)))
            if not op.read:
                self.totals[op.outcome] += 1


def read_history(path: Path) -> Iterator[tuple[str, Op, int, int]]:
    """Read the operations that a demo client has logged in the file `path`.

    Yields (shard, operation, start_us, end_us) in file order.
    """
    with open(path, "rb") as file:
        for shard, kind, key, member, value, outcome, reply, read, start_us, end_us in msgpack.Unpacker(file):
            yield shard, Op(kind, key, member, value, Outcome(outcome), reply, read), start_us, end_us


class ShardWriter(threading.Thread):
    """A client thread of the demo that writes every data type to one shard, one operation at a time, until it
    is stopped."""

    def __init__(self, job: dict[str, Any], shard: str, recorder: Records, stop: threading.Event) -> None:
        super().__init__(name=f"shard {shard}", daemon=True)
        self._job = job
        self._shard = shard
        self._recorder = recorder
        self._stop_event = stop
        self._addresses = [(str(host), int(port)) for host, port in job["addresses"]]
        self._unique = 0
        self._expires = bool(job.get("proof_keys"))
        self.last_error: Exception | None = None  # of the latest operation
        ranges = job["shards"][shard]
        me = f"{job['worker']}"
        # Keys are unique to this run, because the cluster may hold data from earlier runs.
        stem = f"{PREFIX if self._expires else 'demo-'}{job['run']}"
        self._strings = keys_of_shard(f"{stem}:string:{me}", ranges)
        self._register = next(keys_of_shard(f"{stem}:register:{me}", ranges))
        self._lists = list(islice(keys_of_shard(f"{stem}:list", ranges), SHARED_KEYS))
        self._hash = next(keys_of_shard(f"{stem}:hash:{me}", ranges))
        self._zset = next(keys_of_shard(f"{stem}:zset", ranges))
        self._geo = next(keys_of_shard(f"{stem}:geo", ranges))
        self._counters = list(islice(keys_of_shard(f"{stem}:counter", ranges), SHARED_KEYS))

    def run(self) -> None:
        client = self._connect()
        turn = 0
        while not self._stop_event.is_set():
            good = self.step(client, turn)
            turn += 1
            self._stop_event.wait(self._job["pause_ms"] / 1000 if good else FAILED_PAUSE_S)
        if client is not None:
            client.close()

    def step(self, client: Any, turn: int) -> bool:
        """Send one operation, and return whether it was acknowledged. Consecutive values of `turn` cycle
        through the commands (SET, RPUSH, HSET and so on)."""
        steps = (self._string, self._set_register, self._push, self._hset, self._zadd, self._geoadd,
                 self._incr, self._get_register)  # fmt: skip
        return steps[turn % len(steps)](client, turn // len(steps))

    def _connect(self) -> Any:
        """Connect to the cluster, retrying until it succeeds. Return None if the writer is stopped first."""
        while not self._stop_event.is_set():
            try:
                return connect(self._addresses, **self._job.get("client_options", {}))
            except redis.RedisError, redis.exceptions.RedisClusterException:
                self._stop_event.wait(0.1)
        return None

    def _unique_value(self) -> str:
        self._unique += 1
        return f"{self._job['worker']}-{self._shard}-{self._unique}"

    def _do(
        self, kind: Kind, key: str, member: str, value: str, call: Callable[[], object], read: bool = False
    ) -> bool:
        """Send one command by calling `call`, append its outcome to the history, and return whether it was
        acknowledged. The other arguments describe the command for the history."""
        start = time.monotonic_ns() // 1000
        reply = 0
        answer: object = None
        try:
            answer = call()
            outcome, self.last_error = Outcome.OK, None
        except Exception as error:  # unknown errors count as in doubt, and the writer continues
            outcome, self.last_error = classify(error), error
        end = time.monotonic_ns() // 1000
        if outcome is Outcome.OK and read:
            member = str(answer or "")
        elif outcome is Outcome.OK and kind in ("list", "counter"):
            assert isinstance(answer, int)
            reply = answer
        self._recorder.record(self._shard, Op(kind, key, member, value, outcome, reply, read), start, end)
        return outcome is Outcome.OK

    def _write(self, client: Any, command: str, key: str, *arguments: object) -> Callable[[], object]:
        """Return a function that sends a write command for `key`, with an expiry if the job asks for one."""
        if self._expires:
            return partial(client.eval, WITH_EXPIRY.fill(COMMAND=command, TTL_S=TTL_S), 1, key, *arguments)
        return partial(client.execute_command, command, key, *arguments)

    def _string(self, client: Any, turn: int) -> bool:
        key, value = next(self._strings), self._unique_value()
        return self._do("string", key, value, "", self._write(client, "SET", key, value))

    def _set_register(self, client: Any, turn: int) -> bool:
        value = self._unique_value()
        key = self._register
        return self._do("register", key, value, "", self._write(client, "SET", key, value))

    def _get_register(self, client: Any, turn: int) -> bool:
        return self._do("register", self._register, "", "", lambda: client.get(self._register), read=True)

    def _push(self, client: Any, turn: int) -> bool:
        key, value = self._lists[turn % SHARED_KEYS], self._unique_value()
        return self._do("list", key, value, "", self._write(client, "RPUSH", key, value))

    def _hset(self, client: Any, turn: int) -> bool:
        name, value = f"f{turn}", self._unique_value()
        return self._do("hash", self._hash, name, value, self._write(client, "HSET", self._hash, name, value))

    def _zadd(self, client: Any, turn: int) -> bool:
        member = self._unique_value()
        return self._do(
            "zset", self._zset, member, str(turn), self._write(client, "ZADD", self._zset, turn, member)
        )

    def _geoadd(self, client: Any, turn: int) -> bool:
        place = self._unique_value()
        longitude, latitude = turn % 360 - 180 + 0.5, turn % 160 - 80 + 0.5
        score = str(geo_score(longitude, latitude))
        spot = (longitude, latitude, place)
        return self._do("geo", self._geo, place, score, self._write(client, "GEOADD", self._geo, *spot))

    def _incr(self, client: Any, turn: int) -> bool:
        key = self._counters[turn % SHARED_KEYS]
        return self._do("counter", key, "", "", self._write(client, "INCRBY", key, 1))


def work(job: dict[str, Any]) -> None:
    stop = threading.Event()
    with open(job["log"], "wb") as file:
        recorder = Recorder(file)
        writers = [ShardWriter(job, shard, recorder, stop) for shard in sorted(job["shards"])]
        for writer in writers:
            writer.start()
        try:
            while all(writer.is_alive() for writer in writers):
                report(recorder)
                if select.select([sys.stdin], [], [], REPORT_INTERVAL_S)[0]:
                    break  # stdin was closed
            broken = not all(writer.is_alive() for writer in writers)
        finally:
            stop.set()
            for writer in writers:
                writer.join()
    report(recorder)
    if broken:
        sys.exit("a writer of the demo ended early")


def report(recorder: Recorder) -> None:
    totals = {outcome.name.lower(): count for outcome, count in recorder.totals.items()}
    print(
        json.dumps({"acked": totals["ok"], "in_doubt": totals["in_doubt"], "refused": totals["refused"]}),
        flush=True,
    )


if __name__ == "__main__":
    try:
        work(json.loads(sys.stdin.readline()))
    except KeyboardInterrupt, BrokenPipeError:
        sys.exit(130)
