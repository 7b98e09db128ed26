"""A harness for PySyncObj members without timers or network. The test decides when each message arrives.

Members are called A, B, C … Nothing happens by itself. The operations are `elect`, `tick`, `take` (remove
messages from a link), `give` (deliver them), `carry` (both), `kill` (SIGKILL), `cut` (power) and `boot`. A
link delivers messages in order unless a test states otherwise, so TCP allows the same schedules.
"""

import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.machine.process import ProcessKilled, SimProcess
from azimuth.cluster.sim.subjects.syncobj_node import PySyncObjNode, PySyncObjSubject, Store
from azimuth.cluster.types import Az
from tests.support.topologies import make_topology

Message = dict[str, Any]
TICK_US = 101_000  # longer than the library's appendEntriesPeriod, so a leader's tick sends


class KeepNothing(random.Random):
    """A random generator for a power cut before any kernel writeback."""

    def choice(self, options: Any) -> Any:
        return options[0]

    def randint(self, low: int, high: int) -> int:
        return low


class KeepData(KeepNothing):
    """A random generator for a power cut that keeps all data but no unsynced directory change."""

    def choice(self, options: Any) -> Any:
        return options[-1]


class KeepSectors(KeepNothing):
    """A random generator for a power cut that keeps the chosen unsynced sectors, in order, and nothing
    else."""

    def __init__(self, *kept: bool) -> None:
        super().__init__()
        self._kept = [False, *kept]  # the disk draws for directory changes first

    def choice(self, options: Any) -> Any:
        return 0.5

    def randint(self, low: int, high: int) -> int:
        return high if self._kept and self._kept.pop(0) else low


class Log:
    """A recorder for the log lines of the library and the adapter."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def info(self, event: str, **fields: object) -> None:
        self.events.append(" ".join([event, *(str(value) for value in fields.values())]))

    debug = warning = error = info


class Bench:
    def __init__(self, members: int = 3, **settings: Any) -> None:
        self.world = World("bench")
        self._topology = make_topology(
            name="sim",
            cluster_id="sim",
            replicas=members - 1,
            azs=tuple(Az(f"az-{letter}") for letter in "abcde"[:members]),
            host="sim",
        )
        self._ids = dict(zip("ABCDE", [node.id for node in self._topology.nodes], strict=False))
        self._letters = {node_id: letter for letter, node_id in self._ids.items()}
        self._subject = PySyncObjSubject(raw=True, **settings)
        self.disks = {letter: SimDisk(self.world, KeepNothing()) for letter in self._ids}
        self._incarnations = dict.fromkeys(self._ids, 0)
        self.logs = {letter: Log() for letter in self._ids}
        self.nodes: dict[str, PySyncObjNode] = {}
        self._box: list[tuple[str, str, Message]] = []
        for letter in self._ids:
            self.boot(letter)

    # -- members ---------------------------------------------------------------------------------------

    def boot(self, member: str) -> None:
        self._incarnations[member] += 1
        node_id = self._ids[member]
        process = SimpleNamespace(
            id=node_id,
            spec=self._topology.node(node_id),
            machine=SimpleNamespace(
                disk=self.disks[member], incarnations=self._incarnations[member], kill_at=None
            ),
            sim=SimpleNamespace(
                topology=self._topology,
                serving_nodes={},
                raft_config=lambda spec: RaftConfig(),
                config=SimConfig(seed=0),
            ),
            rng=random.Random(member),
            log=self.logs[member],
            wal=None,
            now_us=lambda: self.world.now,
            send=lambda to, message: self._box.append((member, self._letters[to], message)),
            call_soon=lambda callback: None,
        )
        node = self.nodes[member] = PySyncObjNode(cast(SimProcess, process), self._subject)
        node.start()
        node._turn()

    def kill(self, *members: str) -> None:
        for member in members:
            del self.nodes[member]
            self.disks[member].on_kill()

    def cut(self, *members: str) -> None:
        """Cut the power of `members`."""
        for member in members:
            del self.nodes[member]
            self.disks[member].on_power_cut()

    def dies_at_write(self, member: str, number: int, during: Callable[[], None]) -> None:
        """Run `during`, and kill `member` just before its `number`-th disk change (counted from 1)."""
        left = [number]

        def touch() -> None:
            left[0] -= 1
            if not left[0]:
                raise ProcessKilled

        self.nodes[member].touch_disk = touch  # type: ignore[method-assign]
        try:
            during()
        except ProcessKilled:
            self.kill(member)
        else:
            raise AssertionError("it did not die")

    def store(self, member: str) -> Store:
        store = self.nodes[member].store
        assert store is not None
        return store

    def inside(self, member: str, name: str) -> Any:
        """Return a private field of the member's `SyncObj`."""
        return getattr(self.store(member), f"_SyncObj__{name}")

    def log_of(self, member: str) -> list[tuple[int, int]]:
        """Return the index and term of each entry in the member's log."""
        return [(index, term) for _, index, term in self.inside(member, "raftLog")[:]]

    def leads(self, member: str) -> bool:
        return self.nodes[member].leads

    # -- time and messages -----------------------------------------------------------------------------

    def tick(self, *members: str) -> None:
        self.world.now += TICK_US
        for member in members:
            self.nodes[member]._turn()

    def take(self, sender: str, to: str) -> list[Message]:
        found = [message for a, b, message in self._box if (a, b) == (sender, to)]
        self._box = [each for each in self._box if each[:2] != (sender, to)]
        return found

    def give(self, sender: str, to: str, messages: Sequence[Message]) -> None:
        for message in messages:
            self.nodes[to].on_message(self._ids[sender], message)

    def carry(self, *links: str) -> None:
        """Deliver the pending messages of each link. `"AB"` is the link from A to B."""
        for link in links:
            sender, to = link[0], link[1]
            self.give(sender, to, self.take(sender, to))

    def elect(self, member: str, *voters: str) -> None:
        """Elect `member` with the votes of `voters`, using a second term if they have voted in the first."""
        assert not self.leads(member)
        for _ in range(2):
            self.ask_for_votes(member)
            for voter in voters:
                self.carry(member + voter, voter + member)
            if self.leads(member):
                return
        raise AssertionError("not elected")

    def ask_for_votes(self, member: str) -> None:
        setattr(self.store(member), "_SyncObj__raftElectionDeadline", 0)  # noqa: B010
        self.nodes[member]._turn()

    def replicate(self, leader: str, *followers: str) -> None:
        """Run two replication rounds, so that the leader commits and the followers apply."""
        for _ in range(2):
            self.tick(leader)
            for follower in followers:
                self.carry(leader + follower, follower + leader)
            self.tick(leader, *followers)

    # -- a client --------------------------------------------------------------------------------------

    def ask(self, member: str, *words: str) -> list[tuple[object, int]]:
        """Submit a command. The returned list receives (result, FAIL_REASON) when it is answered."""
        answers: list[tuple[object, int]] = []
        self.nodes[member].execute(
            (words,), lambda result, reason: answers.append((result, reason)), multi=False
        )
        self.nodes[member]._turn()
        return answers
