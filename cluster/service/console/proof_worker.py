"""The process behind the console's proof panel: `python -m azimuth.cluster.service.console.proof_worker`.

It writes to a cluster continuously through a stock client and reads everything back. It shares the demo's
writes (cluster/live/clients/demo_worker.py) and checker (cluster/live/clients/demo_check.py): a missing
acknowledged write counts as lost, and an effect that appears twice as duplicated.

The job is a JSON line on standard input, as in demo_worker.py. A later line replaces it when shards are added
or slots move. The worker runs until its input closes, and then removes its keys. It prints `Tally.report` as
a JSON line twice a second, but no more often than it writes.

Each shard has two threads. The writer works in rounds, each with its own keys. The checker reads back each
finished round, verifies it and removes its keys. If the shard is unavailable, the checker waits while the
writer keeps trying. A write in doubt may take effect late, so the keys of such a round are removed again
later.

All keys expire (cluster/proof_keys.py). A write whose key may have expired or been evicted before it was read
back counts as `unverified`, neither as lost nor as checked. A refused login or a missing permission is
reported as `denied`, and is no write gap.

A shard is listed in `unread_shards` until a round has been read back from it, and again after every failed
command, because a failure may have lost the writes that are not verified yet.
"""

import contextlib
import json
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.live.clients.demo_check import Kind, Op, Outcome, Verdict, check
from azimuth.cluster.live.clients.demo_worker import ShardWriter
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.clients.redis_py import connect
from azimuth.cluster.live.demo import READ_BATCH, read_batch
from azimuth.cluster.live.harness.result import percentile
from azimuth.cluster.proof_keys import VERIFIABLE_S

REPORT_S: Final = 0.5
ROUND_PAUSES: Final = 120  # length of a round, in pauses between writes
ROUND_MAX_S: Final = 300.0
CLIENT_TIMEOUT_S: Final = 1.0
FAILED_PAUSE_S: Final = 0.01
LONG_S: Final = 5.0  # after this long without an acknowledged write, retries slow down
LONG_PAUSE_S: Final = 0.2
GAP_MS_LEAST: Final = 100  # shorter gaps are scheduling noise
GAP_FACTOR: Final = 6  # a gap must also be this many times the median interval, for slow machines
USUAL_OF: Final = 200  # number of writes in that median
AGAIN_S: Final = 20.0  # after this long, a write in doubt can no longer take effect
SHUTDOWN_S: Final = 5.0
DENIED_PAUSE_S: Final = 2.0  # nodes log every refused login
OPERATIONS: Final = 8  # the number of different commands that a writer cycles through
CLIENT_ERRORS: Final = (redis.RedisError, redis.exceptions.RedisClusterException, OSError)


@dataclass(slots=True)
class Gap:
    """A period in which a shard acknowledged no write."""

    shard: str
    ms: int
    ended_at: float  # seconds since 1970


@dataclass
class Tally:
    """The counters of the web console's durability test, such as acknowledged, in-doubt and lost writes.
    Thread-safe."""

    acked: int = 0
    in_doubt: int = 0
    refused: int = 0
    checked: int = 0  # acknowledged writes that were verified
    unverified: int = 0  # acknowledged writes whose keys may have expired or been evicted
    lost: int = 0
    duplicated: int = 0
    ghosts: int = 0
    findings: list[str] = field(default_factory=list)
    trouble: str = ""  # the last connection error; cleared by a successful write
    last_gap: Gap | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)
    _denied: dict[str, str] = field(default_factory=dict)  # by shard: "login" or "permission"
    _read_shards: set[str] = field(default_factory=set)  # read back since their last failed command
    _acked_at_us: dict[str, int] = field(default_factory=dict)
    _usual_us: deque[int] = field(default_factory=lambda: deque(maxlen=USUAL_OF))
    _longest_us: dict[str, int] = field(default_factory=dict)  # since the last report
    _times_us: list[int] = field(default_factory=list)  # latencies since the last report

    def add(self, shard: str, op: Op, start_us: int, end_us: int) -> None:
        with self.lock:
            if op.read:
                return
            if op.outcome is not Outcome.OK:
                self.in_doubt += op.outcome is Outcome.IN_DOUBT
                self.refused += op.outcome is Outcome.REFUSED
                return
            self.acked += 1
            self.trouble = ""
            self._times_us.append(end_us - start_us)
            gap_us = end_us - self._acked_at_us.get(shard, end_us)
            self._acked_at_us[shard] = end_us
            self._longest_us[shard] = max(gap_us, self._longest_us.get(shard, 0))
            if gap_us >= self._least_us():
                self._note_gap(Gap(shard, gap_us // 1000, time.time()))
            self._usual_us.append(gap_us)

    def expect(self, shard: str, at_us: int) -> None:
        """Make the durability test measure the shard's next write outage from the time `at_us`.

        Normally an outage is measured from the last acknowledged write. The test's writer calls this when it
        pauses on purpose, so that the pause is not reported as an outage.
        """
        with self.lock:
            self._acked_at_us[shard] = at_us

    def deny(self, shard: str, reason: str) -> None:
        """Record that the shard refuses the client for `reason`, and stop measuring its current write gap."""
        with self.lock:
            self._denied[shard] = reason
            self._acked_at_us.pop(shard, None)
            self.trouble = ""

    def allow(self, shard: str) -> None:
        """Record that the shard no longer refuses the client."""
        with self.lock:
            self._denied.pop(shard, None)

    def set_read(self, shard: str, *, is_read: bool) -> None:
        """Record that a round was read back from the shard, or that a command to the shard failed."""
        with self.lock:
            (self._read_shards.add if is_read else self._read_shards.discard)(shard)

    def _least_us(self) -> int:
        """Return the outage threshold in microseconds. A longer wait between two acknowledged writes counts
        as an outage."""
        usual = sorted(self._usual_us)[len(self._usual_us) // 2] if self._usual_us else 0
        return max(GAP_MS_LEAST * 1000, GAP_FACTOR * usual)

    def _note_gap(self, gap: Gap) -> None:
        """Record `gap` as the latest write outage, for display in the web console.

        If it overlaps the previous outage, the longer of the two is kept. Outages overlap when several shards
        fail over together.
        """
        last = self.last_gap
        if last is None or gap.ms >= last.ms or gap.ended_at - gap.ms / 1000 > last.ended_at:
            self.last_gap = gap

    def judge(self, verdict: Verdict, *, may_be_gone: bool) -> None:
        """Count the verdict on one key. With `may_be_gone`, expiry or eviction explains missing writes."""
        with self.lock:
            if verdict.lost and may_be_gone:
                self.unverified += verdict.acked
                findings = [text for text in verdict.findings if not text.startswith("lost")]
                verdict = replace(verdict, acked=0, lost=0, findings=findings)
            self.checked += verdict.acked
            self.lost += verdict.lost
            self.duplicated += verdict.duplicated
            self.ghosts += verdict.ghosts
            self.findings = [*self.findings, *verdict.findings][:20]

    def report(self, shards: Sequence[str]) -> dict[str, Any]:
        """Return the durability test's statistics, and start a new reporting period.

        Write counts are cumulative, while latencies cover only the period that just ended. The result's
        `gaps_ms` field maps each shard to its longest time without an acknowledged write in that period. An
        ongoing outage counts too.
        """
        with self.lock:
            now = now_us()
            times = sorted(self._times_us)
            gaps = {
                shard: max(now - self._acked_at_us[shard], self._longest_us.get(shard, 0)) // 1000
                for shard in shards
                if shard in self._acked_at_us
            }
            self._times_us, self._longest_us = [], {}
            last = self.last_gap
            return {
                "acked": self.acked,
                "in_doubt": self.in_doubt,
                "refused": self.refused,
                "checked": self.checked,
                "unverified": self.unverified,
                "lost": self.lost,
                "duplicated": self.duplicated,
                "ghosts": self.ghosts,
                "findings": self.findings,
                "trouble": self.trouble,
                "unread_shards": [shard for shard in shards if shard not in self._read_shards],
                "denied": next((self._denied[shard] for shard in shards if shard in self._denied), ""),
                "last_gap": last and {"shard": last.shard, "ms": last.ms, "ended_at": last.ended_at},
                "gaps_ms": gaps,
                "gap_ms_least": self._least_us() // 1000,
                "latency_ms": [
                    None if (it := percentile(times, each)) is None else it / 1000 for each in (50, 95, 99)
                ],
            }


class Round:
    """A batch of test writes to one shard, made over some seconds and then verified together. No other batch
    uses the same keys."""

    def __init__(self, job: dict[str, Any], shard: str, number: int, tally: Tally) -> None:
        self.ops: list[Op] = []
        self._tally = tally
        self._begun_s = time.time()  # expiry follows the wall clock, also while the machine sleeps
        self._written_s = self._begun_s
        own = {**job, "run": f"{job['run']}-{shard}-{number}", "proof_keys": True}
        self.writer = ShardWriter(own, shard, self, threading.Event())

    def record(self, shard: str, op: Op, start_us: int, end_us: int) -> None:
        self.ops.append(op)
        self._written_s = time.time()
        self._tally.add(shard, op, start_us, end_us)

    def judge(self, found: dict[tuple[Kind, str], Any], may_evict: Callable[[], bool]) -> None:
        """Verify the round's writes against the values that were just `found`, and count the results.

        Expiry removes whole keys, so it excuses a key that still exists only if the key may have expired
        between two writes. `may_evict` returns whether the shard evicts keys; it is called only after a loss.
        """
        is_old = time.time() - self._begun_s > VERIFIABLE_S
        was_interrupted = self._written_s - self._begun_s > VERIFIABLE_S
        ops_of: dict[tuple[Kind, str], list[Op]] = {}
        for op in self.ops:
            ops_of.setdefault((op.kind, op.key), []).append(op)
        verdicts = {place: check(ops, found) for place, ops in ops_of.items()}
        evicts = any(verdict.lost for verdict in verdicts.values()) and may_evict()
        for place, verdict in verdicts.items():
            may_have_expired = was_interrupted or (is_old and not found[place])
            self._tally.judge(verdict, may_be_gone=may_have_expired or evicts)

    @property
    def places(self) -> list[tuple[Kind, str]]:
        return sorted({(op.kind, op.key) for op in self.ops})

    @property
    def has_doubts(self) -> bool:
        return any(op.outcome is Outcome.IN_DOUBT for op in self.ops)


class Client:
    """A wrapper around a redis-py client that connects on first use. Each thread has its own."""

    def __init__(self, job: dict[str, Any]) -> None:
        self.job = job
        self._client: Any = None
        self._turn = 0

    def use(self, job: dict[str, Any]) -> None:
        """Replace this client's settings with `job`. If the connection options have changed, disconnect, so
        that the next command reconnects."""
        if job["options"] != self.job["options"]:
            self.close()
        self.job = job

    def get(self) -> Any:
        """Return the client, connecting first if necessary. Raises one of CLIENT_ERRORS."""
        if self._client is None:
            addresses = [(str(host), int(port)) for host, port in self.job["addresses"]]
            options = self.job["options"]
            if self.job["plain"]:
                self._client = connect_plain(addresses[self._turn % len(addresses)], options)
            else:
                direct = {tuple(announced): tuple(own) for announced, own in self.job.get("announced", ())}
                self._client = connect(
                    addresses, CLIENT_TIMEOUT_S, address_remap=lambda it: direct.get(it, it), **options
                )
        return self._client

    def evicts(self, key: str) -> bool:
        """Return whether the primary that owns `key` has evicted keys and may do so again. Returns False if
        it cannot be asked."""
        try:
            client = self.get()
            node = {} if self.job["plain"] else {"target_nodes": client.get_node_from_key(key)}
            info = client.info(**node)
        except CLIENT_ERRORS:
            return False
        return bool(info["evicted_keys"]) and info["maxmemory_policy"] != "noeviction"

    def failed(self) -> None:
        """Switch to the next node after a failed command, if this is a standalone Redis client (plain mode).

        Does nothing for a cluster client, which finds another node by itself.
        """
        if self.job["plain"]:
            self._turn += 1
            self.close()

    def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(*CLIENT_ERRORS):
                client.close()


def connect_plain(address: tuple[str, int], options: dict[str, Any]) -> Any:
    """Connect to one node of a cluster that acts as a single Redis (plain mode). Retries are disabled, so no
    command is sent twice."""
    make: Any = redis.Redis
    client = make(
        host=address[0],
        port=address[1],
        decode_responses=True,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=CLIENT_TIMEOUT_S,
        socket_connect_timeout=CLIENT_TIMEOUT_S,
        **options,
    )
    client.ping()  # connect now, so that the caller sees the reason for a failure
    return client


class ShardProof:
    """A pair of threads for one shard: one writes test keys, and the other reads them back and verifies
    them."""

    def __init__(self, job: dict[str, Any], shard: str, tally: Tally) -> None:
        self.job = job  # a replacement takes effect in the next round
        self._shard = shard
        self._tally = tally
        self._stop = threading.Event()
        self._job_changed = threading.Event()
        self._give_up = threading.Event()
        self._rounds: queue.SimpleQueue[Round | None] = queue.SimpleQueue()
        self._threads = [
            threading.Thread(target=run, name=f"{name} {shard}", daemon=True)
            for name, run in (("write", self._write), ("check", self._check))
        ]
        for thread in self._threads:
            thread.start()

    def use(self, job: dict[str, Any]) -> None:
        if job != self.job:
            self.job = job
            self._job_changed.set()

    def stop(self) -> None:
        self._stop.set()
        self._job_changed.set()

    def join(self, until: float) -> None:
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()))
        self._give_up.set()

    def _write(self) -> None:
        client, number = Client(self.job), 0
        acked_at = time.monotonic()
        successes = 0  # since the last denial
        while not self._stop.is_set():
            number += 1
            this = Round(self.job, self._shard, number, self._tally)
            client.use(self.job)
            begun, turn = time.monotonic(), 0
            while time.monotonic() - begun < self._round_s() and not self._stop.is_set():
                error = self._step(client, this, turn)
                turn += 1
                if error is not None:
                    self._tally.set_read(self._shard, is_read=False)
                if error is None:
                    successes += 1
                    if successes == OPERATIONS:
                        self._tally.allow(self._shard)
                    self._pause()
                    acked_at = time.monotonic()
                elif reason := denial_of(error):
                    successes = 0
                    self._tally.deny(self._shard, reason)
                    client.close()
                    self._job_changed.wait(DENIED_PAUSE_S)
                    self._job_changed.clear()
                    client.use(self.job)  # the user may have supplied a login
                elif time.monotonic() - acked_at > LONG_S:
                    client.close()  # reconnect to learn the reason
                    self._stop.wait(LONG_PAUSE_S)
                else:
                    self._stop.wait(FAILED_PAUSE_S)
            if this.ops:
                self._rounds.put(this)
        self._rounds.put(None)
        client.close()

    def _round_s(self) -> float:
        return min(ROUND_MAX_S, ROUND_PAUSES * float(self.job["pause_ms"]) / 1000)

    def _pause(self) -> None:
        pause_ms = self.job["pause_ms"]
        if pause_ms < GAP_MS_LEAST:
            self._stop.wait(pause_ms / 1000)
            return
        self._tally.expect(self._shard, now_us() + 1000 * pause_ms)
        self._job_changed.wait(pause_ms / 1000)
        self._job_changed.clear()
        self._tally.expect(self._shard, now_us())

    def _step(self, client: Client, this: Round, turn: int) -> Exception | None:
        """Send the round's next operation. Returns its error, or None if it was acknowledged."""
        try:
            connected = client.get()
        except CLIENT_ERRORS as error:  # a failed connect does not count as an operation
            if not denial_of(error):
                self._tally.trouble = connection_error_text(error)
            return error
        if not this.writer.step(connected, turn):
            client.failed()
        return this.writer.last_error

    def _check(self) -> None:
        client = Client(self.job)
        late: list[tuple[float, Round]] = []
        while (this := self._rounds.get()) is not None:
            found = self._read(client, this)
            if found is None:
                break
            this.judge(found, partial(client.evicts, this.ops[0].key))
            self._tally.set_read(self._shard, is_read=True)
            remove(client, this)
            if this.has_doubts:
                late.append((time.monotonic() + AGAIN_S, this))
            while late and late[0][0] < time.monotonic():
                remove(client, late.pop(0)[1])
        for _, each in late:
            remove(client, each)
        client.close()

    def _read(self, client: Client, this: Round) -> dict[tuple[Kind, str], Any] | None:
        """Read back all test keys of the write batch `this`, retrying on errors.

        Returns None if the worker's shutdown deadline passes first.
        """
        todo = this.places
        found: dict[tuple[Kind, str], Any] = {}
        while len(found) < len(todo):
            client.use(self.job)  # the user may have supplied a login
            try:
                found.update(read_batch(client.get(), todo[len(found) : len(found) + READ_BATCH]))
            except CLIENT_ERRORS as error:
                self._tally.set_read(self._shard, is_read=False)
                client.failed()
                client.close()
                if self._give_up.wait(DENIED_PAUSE_S if denial_of(error) else 0.1):
                    return None
        return found


def remove(client: Client, this: Round) -> None:
    """Delete the test keys of the write batch `this`, ignoring errors.

    Keys that remain after an error expire.
    """
    try:
        with client.get().pipeline() as pipe:
            for _, key in this.places:
                pipe.unlink(key)
            pipe.execute()
    except CLIENT_ERRORS:
        client.close()


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and the client errors that it wraps, the innermost last."""
    yield error
    cause = error.__cause__ or error.__context__
    if isinstance(cause, CLIENT_ERRORS):
        yield from causes_of(cause)


def denial_of(error: Exception) -> str:
    """Return "login" if `error` means that a node wants valid credentials, "permission" if the user lacks a
    permission, and otherwise ""."""
    for cause in causes_of(error):
        if isinstance(cause, redis.AuthenticationError):
            return "login"
        if isinstance(cause, redis.exceptions.NoPermissionError):
            return "permission"
    return ""


def connection_error_text(error: Exception) -> str:
    """Return the message of the innermost cause of a connection error, in one line. This shows the node's own
    reply, which the client library wraps in other exceptions."""
    *_, cause = causes_of(error)
    return " ".join(str(cause).split())[:200]


def listen() -> queue.SimpleQueue[str]:
    """Return a queue that receives the lines of standard input, and an empty string at its end."""
    lines: queue.SimpleQueue[str] = queue.SimpleQueue()

    def read() -> None:
        for line in sys.stdin:
            lines.put(line)
        lines.put("")

    threading.Thread(target=read, name="listen", daemon=True).start()
    return lines


def work(lines: queue.SimpleQueue[str]) -> None:
    job = json.loads(lines.get() or "null")
    if job is None:
        return
    tally = Tally()
    proofs: dict[str, ShardProof] = {}
    try:
        while True:
            for shard in sorted(job["shards"]):
                if shard in proofs:
                    proofs[shard].use(job)
                else:
                    proofs[shard] = ShardProof(job, shard, tally)
            for shard in sorted(set(proofs) - set(job["shards"])):
                proofs.pop(shard).stop()
            print(json.dumps(tally.report(sorted(proofs))), flush=True)
            with contextlib.suppress(queue.Empty):
                line = lines.get(timeout=max(REPORT_S, job["pause_ms"] / 1000))
                if not line:
                    break
                job = json.loads(line)
    finally:
        until = time.monotonic() + SHUTDOWN_S
        for proof in proofs.values():
            proof.stop()
        for proof in proofs.values():
            proof.join(until)
        print(json.dumps(tally.report(sorted(proofs))), flush=True)


if __name__ == "__main__":
    try:
        work(listen())
    except KeyboardInterrupt, BrokenPipeError:
        sys.exit(130)
