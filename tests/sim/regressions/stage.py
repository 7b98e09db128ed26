"""A simulated cluster that a script drives, with no random faults.

The default is one shard of three nodes. Operations go through the simulator's client, so the checkers see the
history, and `Safety` checks every reply and event. After the script everything is healed, the replicas must
agree, and every key is read. Each violation and each failed `expect` becomes one line of the result.
"""

import random
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from azimuth.cluster.raft import RaftConfig, RaftNode
from azimuth.cluster.scenario.workloads.base import Request, Workload
from azimuth.cluster.scenario.workloads.history import Op, Result, Violation
from azimuth.cluster.scenario.workloads.kinds import Transaction
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.sim.client import Pending, SimClient
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.simulation import Broken, Simulation
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId
from tests.sim.regressions.table import lines_of

MS = 1_000
SECOND = 1_000_000
SHARD = ShardId("0001")
SHORT = RaftConfig(election_timeout_max_ms=160)  # elections start almost as soon as stickiness ends


class WorstCase(random.Random):
    """A random generator for a disk that makes a power cut lose everything unsynced."""

    def choice(self, seq: Any) -> Any:
        return seq[0]

    def randint(self, a: int, b: int) -> int:
        return a


class ScriptClient(SimClient):
    """A client that records which operations have finished, including those that ended in doubt."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number, random.Random(f"script {number}"))
        self.over: set[int] = set()
        self.restless = 0.0  # always use the node that the script chooses

    def _finish(self, pending: Pending, result: Result, reply: object = None) -> None:
        super()._finish(pending, result, reply)
        self.over.add(pending.op.number)


class Wire:
    """A raw connection to one node, for commands outside the workloads. Replies accumulate in `raw`."""

    def __init__(self, process: SimProcess) -> None:
        self._process = process
        self.raw = b""
        session = process.connect(self, "script")
        assert session is not None, "connection refused"
        self._session = session

    def send(self, *words: str) -> None:
        """Send a command. A paused process receives it when it resumes."""
        data = pack([word.encode() for word in words])
        self._process.guarded(lambda: self._session.receive(data))

    def write(self, data: bytes) -> None:
        self.raw += data

    def take(self) -> bytes:
        """Return and clear the reply bytes received so far."""
        raw, self.raw = self.raw, b""
        return raw

    def close(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def abort(self) -> None: ...
    def on_process_ended(self, *, reset: bool) -> None: ...


class Stage:
    """A simulated cluster with helpers for scripts. `kinds` are the workloads that the script uses."""

    def __init__(
        self,
        *kinds: str,
        seed: int = 1,
        shards: int = 1,
        azs: Sequence[str] = (),
        **settings: Any,
    ) -> None:
        if azs:
            settings["azs"] = tuple(azs)
        workloads = tuple(WorkloadConfig(kind, clients=1, ops_per_second=1.0, keys=1) for kind in kinds)
        self.sim = Simulation(SimConfig(seed=seed, shards=shards, workloads=workloads, **settings))
        self.lines: list[str] = []
        self._clients: list[ScriptClient] = []
        self._allowed: Callable[[Violation], bool] = lambda violation: False

    # -- running a script --

    def play(self, script: Callable[[], None]) -> list[str]:
        """Boot the cluster, run `script`, heal and read everything, and return one line for each failure."""
        sim = self.sim
        try:
            sim._boot()
            script()
            sim._heal_everything()
            sim._converge()
        except Broken:
            pass  # already recorded as a violation
        except Exception as error:  # report every exception as a failure
            self.lines += lines_of(error)
        outcome = sim._outcome()
        self.lines += [f"{item.kind}: {item.text}" for item in outcome.violations if not self._allowed(item)]
        return self.lines

    def expect(self, holds: bool, text: str) -> None:
        if not holds:
            self.lines.append(f"at {self.sim.world.now // MS} ms: {text}")

    def allow(self, allowed: Callable[[Violation], bool]) -> None:
        """Ignore the violations that match `allowed`, because the script provokes them on purpose."""
        self._allowed = allowed

    def go(self, duration_us: int) -> None:
        self.sim.go(duration_us)

    def until(self, condition: Callable[[], bool], text: str, within_us: int = 10 * SECOND) -> bool:
        """Advance time until `condition` holds and return whether it did. A timeout is recorded as a
        failure."""
        held = condition() or self.sim.go(within_us, condition)
        self.expect(held, f"not within {within_us // MS} ms: {text}")
        return held

    # -- nodes by role --

    def primary(self, *, but: Machine | None = None, within_us: int = 10 * SECOND) -> Machine:
        """Wait for a primary other than `but` and return it."""

        def candidates() -> list[Machine]:
            return [machine for machine in self.sim.primaries_of(SHARD) if machine is not but]

        if not self.until(lambda: bool(candidates()), "a primary", within_us):
            raise AssertionError("no primary")
        return max(candidates(), key=lambda machine: self.raft(machine).term)

    def others(self, *but: Machine) -> list[Machine]:
        """Return the shard's members in order, except those in `but`."""
        return [m for m in self.sim.machines_in_order if m.shard == SHARD and m not in but]

    def node(self, machine: Machine) -> AzimuthNode:
        assert isinstance(machine.node, AzimuthNode), f"{machine.id} is down"
        return machine.node

    def raft(self, machine: Machine) -> RaftNode:
        return self.node(machine).raft

    def replica(self, machine: Machine) -> ShardReplica:
        return self.node(machine).replica

    def settle(self, within_us: int = 10 * SECOND) -> None:
        """Wait until all replicas are up to date."""
        self.until(self.sim._settled, "all replicas are up to date", within_us)

    def highest_term(self) -> int:
        return max(self.raft(m).term for m in self.sim.machines_in_order if m.node is not None)

    def wire(self, machine: Machine) -> Wire:
        assert machine.process is not None
        return Wire(machine.process)

    # -- operations ------------------------------------------------------------------------------------

    def client(self) -> ScriptClient:
        client = ScriptClient(self.sim, 100 + len(self._clients))
        self._clients.append(client)
        return client

    def begin(self, kind: str, request: Request, at: Machine | None, client: ScriptClient | None) -> Op:
        """Start an operation on the node `at`, or on the client's presumed primary."""
        sim = self.sim
        client = client or self.client()
        if at is not None:
            client._presumed_primary[request.shard] = at.id
        op = sim.begin(client.number, kind, request, False)
        client.submit(op, request.shard, request.data, request.replies)
        return op

    def set(self, at: Machine | None = None, client: ScriptClient | None = None) -> Op:
        value = self.sim.unique()
        return self._words("register", "SET", value, ("SET", self.key("register"), value), at, client)

    def get(self, at: Machine | None = None, client: ScriptClient | None = None) -> Op:
        return self._words("register", "GET", None, ("GET", self.key("register")), at, client)

    def incr(self, at: Machine | None = None, client: ScriptClient | None = None) -> Op:
        return self._words("counter", "INCR", None, ("INCR", self.key("counter")), at, client)

    def rpush(self, at: Machine | None = None, client: ScriptClient | None = None) -> Op:
        value = self.sim.unique()
        return self._words("list", "RPUSH", value, ("RPUSH", self.key("list"), value), at, client)

    def transaction(self, at: Machine | None = None, client: ScriptClient | None = None) -> Op:
        """Start a transaction that pushes to two keys."""
        keys = [f"{{{self.sim.tags[SHARD]}}}transaction{number}" for number in (0, 1)]
        workload = self.workload("transaction")
        assert isinstance(workload, Transaction)
        request = workload._request(SHARD, [("RPUSH", key, self.sim.unique()) for key in keys])
        return self.begin("transaction", request, at, client)

    def workload(self, kind: str) -> Workload:
        return self.sim.workloads[kind]

    def key(self, kind: str) -> str:
        return f"{{{self.sim.tags[SHARD]}}}{kind}0"

    def _words(
        self,
        kind: str,
        command: str,
        argument: object,
        words: Sequence[str],
        at: Machine | None,
        client: ScriptClient | None,
    ) -> Op:
        request = Request(SHARD, command, words[1], argument, (tuple(words),))
        return self.begin(kind, request, at, client)

    def is_over(self, op: Op) -> bool:
        """Return whether `op` has got a reply or was given up."""
        return any(op.number in client.over for client in self._clients)

    def done(self, op: Op, within_us: int = 10 * SECOND) -> Op:
        """Wait until `op` has finished, and return it."""
        self.until(lambda: self.is_over(op), f"the end of {op.command}", within_us)
        return op

    def acked(self, op: Op, within_us: int = 10 * SECOND) -> Op:
        """Wait until `op` has finished, record a failure unless it was acknowledged, and return it."""
        self.done(op, within_us)
        self.expect(op.result is Result.OK, f"{op.command} {op.argument or ''} ended as {op.result.value}")
        return op

    # -- faults ----------------------------------------------------------------------------------------

    def cut(self, sender: Machine, receiver: Machine) -> None:
        """Cut the link from `sender` to `receiver` until `heal`."""
        self.sim.network.cut(sender.id, receiver.id)

    def isolate(self, machine: Machine) -> None:
        """Cut `machine` off from all other nodes, but not from clients."""
        self.sim.faults.isolate([machine])

    def heal(self) -> None:
        """Repair all links."""
        self.sim.network.heal()

    def kill(self, *machines: Machine, power: bool = False) -> None:
        self.sim.faults.kill(machines, lose_unsynced=power)

    def start(self, *machines: Machine) -> None:
        self.sim.faults.start(machines)

    def spoil_disks(self) -> None:
        """Make every later power cut lose all unsynced data."""
        for machine in self.sim.machines_in_order:
            machine.disk.rng = WorstCase(machine.id)


def played_on(make_stage: Callable[[], Stage]) -> Callable[[Callable[..., None]], Callable[..., list[str]]]:
    """Decorate `script(stage, ...)` so that it runs on a new stage and returns its failures."""

    def decorate(script: Callable[..., None]) -> Callable[..., list[str]]:
        @wraps(script)
        def play(*args: Any, **options: Any) -> list[str]:
            stage = make_stage()
            return stage.play(lambda: script(stage, *args, **options))

        return play

    return decorate
