"""The durability demo: write through a stock client, kill availability zones, and check for lost writes.

`Demo.run` does the following:

1. Start a cluster of 3 shards × 3 AZs, in a temporary directory on free ports unless a directory is given.
2. Start three writer processes (cluster/live/clients/demo_worker.py) with nine clients and every data type.
3. SIGKILL every process of one AZ while the clients keep writing, restart the AZ, and wait until it has
   caught up.
4. Repeat with another AZ. Both times, pick the AZ with the most primaries among those not yet killed.
5. Stop writing, read everything back through the client, check it (cluster/live/clients/demo_check.py), and
   compare the digests of each shard's replicas at the same offset.

The demo fails if an acknowledged write is missing, a write was applied twice, a refused write is present, a
replica differs, or a zone does not catch up in time. Its processes and files are always removed, also after
Ctrl-C. In a given cluster it writes keys that expire (cluster/proof_keys.py), and deletes them after a
successful check.

Left out: ordering between clients, and faults other than SIGKILL. The simulator covers both.
"""

import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import redis

from azimuth.cluster.az.topology import check_placement
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.up import (
    DEFAULT_SHARDS,
    UpOptions,
    down,
    up,
)
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.client_processes import ClientProcesses
from azimuth.cluster.live.clients.demo_check import Final, Kind, Outcome, Verdict, check, longest_gaps_ms
from azimuth.cluster.live.clients.demo_worker import read_history
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.clients.redis_py import connect
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.operations.cluster_status import (
    commit_offsets,
    describe_states,
    has_reached_offset,
    primaries_by_shard,
)
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.proof_keys import VERIFIABLE_S
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.system.security.pem import redis_py_options
from azimuth.cluster.system.security.tls import AUTHORITY
from azimuth.cluster.types import Az, NodeId, ShardId

WORKERS = 3
KILLS = 2
WARM_UP_S = 2.0
DOWN_S = 4.0  # how long an AZ stays down
AFTER_S = 1.0  # how long writing continues after an AZ has caught up
PAUSE_MS = 4  # between the operations of one client
ARGV = (sys.executable, "-P", "-m", "azimuth.cluster.live.clients.demo_worker")
CATCH_UP_TIMEOUT_S = 40.0
READ_TIMEOUT_S = 40.0
DIGEST_TIMEOUT_S = 30.0
READ_BATCH = 200
POLL_S = 0.05


class DemoFailed(AzimuthError):
    """The demo could not run to completion. This does not mean that a write was lost."""


@dataclass(slots=True)
class DemoView:
    """The demo's progress, as shown in the terminal while it runs. Another thread may read it at any time, so
    fields must be replaced and never mutated in place."""

    phase: str = "starting the cluster"
    azs: dict[str, str] = field(default_factory=dict)  # az → up, killed, catching up
    primaries: dict[str, str] = field(default_factory=dict)  # shard → node (az)
    acked: int = 0
    in_doubt: int = 0
    refused: int = 0
    per_second: float = 0.0
    events: list[tuple[float, str]] = field(default_factory=list)  # (seconds since the start, message)


@dataclass(slots=True)
class DemoResult:
    verdict: Verdict
    gaps_ms: dict[str, int]
    catch_up_ms: list[int]
    digests: dict[str, dict[str, str]]  # shard → node → digest
    digests_equal: bool
    write_seconds: float
    seconds: float
    killed: list[str]

    @property
    def ok(self) -> bool:
        return self.verdict.ok and self.digests_equal

    def as_json(self) -> dict[str, Any]:
        verdict = self.verdict
        return {
            "acked": verdict.acked,
            "in_doubt": verdict.in_doubt,
            "lost": verdict.lost,
            "reads_checked": verdict.reads_checked,
            "write_gap_ms_max": max(self.gaps_ms.values(), default=0),
            "catch_up_ms": max(self.catch_up_ms, default=0),
            "digests_equal": self.digests_equal,
            "ok": self.ok,
            "refused": verdict.refused,
            "duplicated": verdict.duplicated,
            "ghosts": verdict.ghosts,
            "findings": verdict.findings,
            "write_gap_ms": self.gaps_ms,
            "catch_up_ms_each": self.catch_up_ms,
            "digests": self.digests,
            "azs_killed": self.killed,
            "acked_per_s": round(verdict.acked / self.write_seconds) if self.write_seconds else 0,
            "write_seconds": round(self.write_seconds, 3),
            "seconds": round(self.seconds, 3),
        }


class Demo:
    """One run of the durability demo, which kills AZs while clients write.

    The demo then checks that no acknowledged write was lost. While it runs, `view` holds its progress for
    display. `run` cleans up before it returns or raises.
    """

    def __init__(
        self,
        directory: Path | None = None,
        on_event: Callable[[float, str], None] | None = None,
        login: Login | None = None,
    ) -> None:
        """Prepare the demo for the cluster in `directory`, or for a temporary cluster if `directory` is None.

        `on_event(seconds, text)` is called for each progress message, with the seconds since the demo began.
        `login` is needed if the cluster has users.
        """
        self.view = DemoView()
        self._begin = time.monotonic()
        self._given_directory = directory
        self._on_event = on_event
        self._login = login
        self._work = Path()
        self._launcher = Launcher(Path())
        self._admin: AdminClient | None = None
        self._workers = ClientProcesses()
        self._ran_before = False  # the given cluster was already running and must be left running
        self._written_from_us = 0
        self._written_from_s = 0.0  # wall clock, which keeps running while the machine sleeps
        self._keys: list[str] = []
        self._rate_from = (0.0, 0)

    def run(self) -> DemoResult:
        """Run all steps of the demo and return the result. Raises AzimuthError if the demo cannot finish."""
        self._begin = time.monotonic()
        with TemporaryClusters() as temporary:
            self._work = temporary.directory
            if self._given_directory is None:
                self._launcher = temporary.launcher()
            else:
                self._launcher = Launcher(self._given_directory)
                if self._launcher.exists() and self._launcher.config.durability == "async":
                    raise DemoFailed(
                        f"the cluster in {self._given_directory} is asynchronous, so killing its zones would "
                        "lose its clients' writes: leave out --dir"
                    )
                if self._launcher.exists() and self._launcher.config.plain:
                    raise DemoFailed(
                        f"the cluster in {self._given_directory} is a plain one, and the demo uses a cluster "
                        "client: leave out --dir"
                    )
            try:
                self._bring_up()
                return self._with_cluster()
            finally:
                with uninterrupted():
                    self._clean_up()

    def _with_cluster(self) -> DemoResult:
        self._start_writing()
        self._write_for(WARM_UP_S, "writing")
        killed: list[str] = []
        catch_up_ms: list[int] = []
        for _ in range(KILLS):
            az = self._next_az(killed)
            killed.append(az)
            catch_up_ms.append(self._kill_and_restart(az))
        stop_us = now_us()
        self._workers.stop()
        self._add_event("writing stopped")
        verdict, gaps_ms = self._judge(self._workers.logs, stop_us)
        digests, equal = self._compare_digests()
        if self._given_directory is not None and verdict.ok and equal:  # otherwise the keys are evidence
            self._delete_keys()
        return DemoResult(
            verdict=verdict,
            gaps_ms=gaps_ms,
            catch_up_ms=catch_up_ms,
            digests=digests,
            digests_equal=equal,
            write_seconds=(stop_us - self._written_from_us) / 1e6,
            seconds=time.monotonic() - self._begin,
            killed=killed,
        )

    # -- the cluster ---------------------------------------------------------------------------------------

    def _bring_up(self) -> None:
        if self._launcher.exists():
            self._ran_before = bool(self._launcher.running())
            result = up(self._launcher, UpOptions(), self._set_phase)
        else:
            result = make_anywhere(self._launcher, UpOptions(shards=DEFAULT_SHARDS), self._set_phase)
        if result.failed:
            raise DemoFailed(
                "; ".join(f"node {node} does not start: {why}" for node, why in result.failed.items())
            )
        topology = self._launcher.topology
        unsafe = check_placement(topology)
        if unsafe:
            raise DemoFailed(f"this cluster cannot lose a zone: {unsafe[0]}")
        self._admin = self._launcher.admin()
        self._check_login()
        self.view.azs = dict.fromkeys(topology.azs, "up")
        counts = f"{len(topology.nodes)} nodes in {len(topology.azs)} AZs"
        self._add_event(f"{counts} serve after {result.seconds:.1f} s")

    def _addresses(self) -> list[tuple[str, int]]:
        return [(node.host, node.port) for node in self._launcher.topology.nodes if not node.journal_only]

    def _client_options(self) -> dict[str, Any]:
        """Return the redis-py options for the cluster's TLS and for the user's login."""
        launcher, options = self._launcher, dict[str, Any]()
        if launcher.config.tls:
            authority = launcher.config.tls_in(launcher.directory) / f"{AUTHORITY}.crt"
            options |= redis_py_options(authority)
        if self._login is not None:
            options |= {"username": self._login.user, "password": self._login.password}
        return options

    def _check_login(self) -> None:
        """Raise DemoFailed if a node refuses the demo's clients, before they start and retry in vain."""
        host, port = next(
            node for node in self._launcher.topology.nodes if not node.journal_only
        ).client_address
        timeout_s = READ_TIMEOUT_S * slowness()
        try:
            with redis.Redis(host, port, socket_timeout=timeout_s, **self._client_options()) as client:
                client.ping()
        except redis.RedisError as error:
            is_login = isinstance(error, redis.AuthenticationError) or "NOAUTH" in str(error)
            if is_login and self._login is None:
                raise DemoFailed("this cluster has users: give --user and --password-file") from None
            raise DemoFailed(f"{host}:{port} refuses the demo's clients: {error}") from None

    def _statuses(self) -> dict[NodeId, NodeStatus]:
        assert self._admin is not None
        answers = self._admin.statuses(self._launcher.node_ids(), timeout_s=0.5)
        primaries = dict(self.view.primaries)
        for shard_id, answer in primaries_by_shard(answers.values()).items():
            primaries[shard_id] = f"{answer.node} ({answer.az})"
        for shard, primary in sorted(primaries.items()):
            if self.view.primaries.get(shard) not in (None, primary):
                self._add_event(f"shard {shard}: {primary} is primary now")
        self.view.primaries = primaries
        return answers

    def _next_az(self, killed: Sequence[str]) -> Az:
        """Choose the next AZ for the demo to kill: the AZ with the most primaries.

        AZs in `killed` are skipped. Ties are broken alphabetically.
        """
        counts = Counter(answer.az for answer in primaries_by_shard(self._statuses().values()).values())
        candidates = [az for az in sorted(self._launcher.topology.azs) if az not in killed]
        return max(candidates, key=lambda az: counts[az])

    def _kill_and_restart(self, az: Az) -> int:
        """Kill an AZ while clients keep writing, restart it, and return the time it took to catch up, in
        ms."""
        nodes = self._launcher.nodes_of_az(az)
        self._launcher.kill(nodes)
        self._set_az(az, "killed")
        self._add_event(f"{az}: SIGKILL to all its processes")
        self._write_for(DOWN_S, f"{az} is dead, writing on")
        begin = time.monotonic()
        self._launcher.start(nodes)
        self._set_az(az, "catching up")
        self._add_event(f"{az}: started again")
        self._wait_caught_up(nodes)
        took_ms = round((time.monotonic() - begin) * 1000)
        self._set_az(az, "up")
        self._add_event(f"{az}: caught up after {took_ms / 1000:.1f} s")
        self._write_for(AFTER_S, "writing")
        return took_ms

    def _wait_caught_up(self, nodes: Sequence[NodeId]) -> None:
        """Wait until the restarted `nodes` have caught up with their primaries. Raises DemoFailed on timeout.

        Clients keep writing, so a node only has to reach the first commit offset that its primary reports
        during this wait.
        """
        waiter = Waiter(CATCH_UP_TIMEOUT_S * slowness(), error=DemoFailed, clock=time)
        goals: dict[ShardId, int] = {}
        self._set_phase("waiting until the zone has caught up")
        while True:
            answers = self._statuses()
            goals = commit_offsets(answers.values()) | goals
            behind = [node for node in nodes if not has_reached_offset(answers.get(node), goals)]
            if not behind:
                return
            self._update_totals()
            waiter.sleep_or_raise(f"{', '.join(behind)} to catch up", describe_states(behind, answers))

    # -- writing -------------------------------------------------------------------------------------------

    def _start_writing(self) -> None:
        topology = self._launcher.topology
        addresses = self._addresses()
        run = secrets.token_hex(4)
        self._written_from_s = time.time()
        jobs = [
            {
                "run": run,
                "worker": worker,
                # Each worker starts with a different node, so no single node has to be alive.
                "addresses": addresses[worker:] + addresses[:worker],
                "shards": {shard.id: [[r.first, r.last] for r in shard.slots] for shard in topology.shards},
                "log": str(self._work / f"history-{worker}"),
                "pause_ms": PAUSE_MS,
                "proof_keys": self._given_directory is not None,
                "client_options": self._client_options(),
            }
            for worker in range(WORKERS)
        ]
        for job in jobs:
            self._workers.begin(ARGV, job)
        self._workers.wait_first_acks(30 * slowness())
        self._written_from_us = now_us()
        self._add_event(f"{WORKERS} processes with {WORKERS * len(topology.shards)} clients write")

    def _write_for(self, seconds: float, phase: str) -> None:
        self._set_phase(phase)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._statuses()
            self._update_totals()
            time.sleep(POLL_S)

    def _update_totals(self) -> None:
        totals = self._workers.totals()
        now, (then, acked_then) = time.monotonic(), self._rate_from
        if now - then > 1:
            self.view.per_second = (totals["acked"] - acked_then) / (now - then) if then else 0.0
            self._rate_from = (now, totals["acked"])
        self.view.acked, self.view.in_doubt, self.view.refused = (
            totals["acked"], totals["in_doubt"], totals["refused"],
        )  # fmt: skip

    # -- checking the result -------------------------------------------------------------------------------

    def _judge(self, histories: Sequence[Path], stop_us: int) -> tuple[Verdict, dict[str, int]]:
        self._set_phase("reading everything back")
        ops = []
        acks: dict[str, list[int]] = {shard.id: [] for shard in self._launcher.topology.shards}
        for path in histories:
            for shard, op, _, end_us in read_history(path):
                ops.append(op)
                if op.outcome is Outcome.OK and not op.read:
                    acks[shard].append(end_us)
        final = read_back(self._addresses(), {(op.kind, op.key) for op in ops}, self._client_options())
        self._keys = [key for _, key in final]
        verdict = check(ops, final)
        may_have_expired = time.time() - self._written_from_s > VERIFIABLE_S
        if verdict.lost and self._given_directory is not None and may_have_expired:
            raise DemoFailed("keys are missing, but the demo took so long that they may have expired")
        self.view.acked, self.view.in_doubt = verdict.acked, verdict.in_doubt
        self._add_event(f"read back {len(final)} keys: {'all there' if verdict.ok else 'NOT as promised'}")
        return verdict, longest_gaps_ms(acks, self._written_from_us, stop_us)

    def _compare_digests(self) -> tuple[dict[str, dict[str, str]], bool]:
        self._set_phase("comparing the digests of all replicas")
        assert self._admin is not None
        digests: dict[str, dict[str, str]] = {}
        equal = True
        for shard in self._launcher.topology.shards:
            nodes = [node.id for node in shard.nodes if not node.journal_only]
            found = wait_equal_offsets(self._admin, shard.id, nodes)
            digests[shard.id] = {node: reply.digest for node, reply in sorted(found.items())}
            equal = equal and len({reply.digest for reply in found.values()}) == 1
        self._add_event(f"digests of all replicas {'agree' if equal else 'DIFFER'}")
        return digests, equal

    def _delete_keys(self) -> None:
        """Delete the keys that the demo wrote. After an error, the remaining keys are left to expire."""
        try:
            with connect(self._addresses(), **self._client_options()) as client:
                for begin in range(0, len(self._keys), READ_BATCH):
                    with client.pipeline() as pipe:
                        for key in self._keys[begin : begin + READ_BATCH]:
                            pipe.unlink(key)
                        pipe.execute()
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            self._add_event(f"the demo's keys could not be deleted, and will expire: {error}")
        else:
            self._add_event(f"deleted the demo's {len(self._keys)} keys")

    # -- progress and cleanup ------------------------------------------------------------------------------

    def _add_event(self, text: str) -> None:
        at_s = time.monotonic() - self._begin
        self.view.events = [*self.view.events, (at_s, text)]
        if self._on_event is not None:
            self._on_event(at_s, text)

    def _set_phase(self, text: str) -> None:
        self.view.phase = text

    def _set_az(self, az: str, state: str) -> None:
        self.view.azs = {**self.view.azs, az: state}

    def _clean_up(self) -> None:
        self._workers.kill()
        if self._admin is not None:
            self._admin.close()
        if self._given_directory is None or not self._launcher.exists():
            return
        if self._ran_before:
            self._launcher.start(self._launcher.node_ids())  # restart nodes that an interrupted demo killed
        else:
            down(self._launcher)


def wait_equal_offsets(
    admin: AdminClient, shard: ShardId, nodes: Sequence[NodeId]
) -> dict[NodeId, admin_pb2.DigestReply]:
    """Fetch data digests from the replicas `nodes`, retrying until all digests are for the same replication
    offset.

    Returns the replies by node. Raises DemoFailed on timeout.
    """
    waiter = Waiter(DIGEST_TIMEOUT_S * slowness(), error=DemoFailed, clock=time)
    while True:
        found = admin.digests(nodes)
        if len(found) == len(nodes) and len({reply.offset for reply in found.values()}) == 1:
            return found
        offsets = ", ".join(f"{node} at {found[node].offset if node in found else '?'}" for node in nodes)
        waiter.sleep_or_raise(f"the replicas of shard {shard} to reach the same offset", offsets)


READERS: dict[Kind, Callable[[Any, str], Any]] = {
    "string": lambda pipe, key: pipe.get(key),
    "register": lambda pipe, key: pipe.get(key),
    "list": lambda pipe, key: pipe.lrange(key, 0, -1),
    "hash": lambda pipe, key: pipe.hgetall(key),
    "zset": lambda pipe, key: pipe.zrange(key, 0, -1, withscores=True),
    "geo": lambda pipe, key: pipe.zrange(key, 0, -1, withscores=True),  # a geo set is a sorted set
    "counter": lambda pipe, key: pipe.get(key),
}


def read_back(
    addresses: Sequence[tuple[str, int]],
    places: Iterable[tuple[Kind, str]],
    client_options: Mapping[str, Any],
) -> Final:
    """Read the final values of the demo's keys from the cluster, and return them.

    `places` lists the keys as (data type, key). Reads are retried after errors. Raises DemoFailed on timeout.
    """
    todo = sorted(places)
    final: dict[tuple[Kind, str], Any] = {}
    waiter = Waiter(READ_TIMEOUT_S * slowness(), error=DemoFailed, clock=time)
    while len(final) < len(todo):
        try:
            client = connect(addresses, **client_options)
            try:
                for begin in range(len(final), len(todo), READ_BATCH):
                    final.update(read_batch(client, todo[begin : begin + READ_BATCH]))
            finally:
                client.close()
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            waiter.sleep_or_raise("the keys to be read back", str(error))
    return final


def read_batch(client: Any, batch: Sequence[tuple[Kind, str]]) -> dict[tuple[Kind, str], Any]:
    """Read a batch of keys in one pipeline and return their values. Client errors propagate."""
    with client.pipeline() as pipe:
        for kind, key in batch:
            READERS[kind](pipe, key)
        answers = pipe.execute()
    return {place: as_found(place[0], answer) for place, answer in zip(batch, answers, strict=True)}


def as_found(kind: Kind, answer: Any) -> Any:
    """Convert redis-py's reply for a key of type `kind` to the form that the demo's check expects. Sorted
    sets and geo sets become {member: score as a string}, and counters become integers."""
    match kind:
        case "zset" | "geo":
            return {member: str(int(score)) for member, score in answer}
        case "counter":
            return int(answer or 0)
        case _:
            return answer
