"""The workloads outside the simulator, with one client and one model engine.

Operations pass through msgpack as in a real client's log, so tuples come back as lists.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator

import hiredis
import msgpack
import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.checkers.sessions import CLOCKS_APART_US
from azimuth.cluster.scenario.schema import WORKLOADS
from azimuth.cluster.scenario.workloads.base import Request, Setup
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.kinds import KINDS, find_tags
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.faults.swarm import KINDS as SWARM_KINDS
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.parser import CommandReader
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.types import Offset, ShardId
from tests.support.topologies import make_topology

pytestmark = pytest.mark.nightly

USES = ["session", "leaderboard", "stream", "geo", "bank"]
TOPOLOGY = make_topology(shards=3, azs=("a", "b", "c"), host="h")


class PlainStage:
    def __init__(self) -> None:
        self.shards = [shard.id for shard in TOPOLOGY.shards]
        self.tags = find_tags(self.shards, lambda slot: TOPOLOGY.shard_of_slot(slot).id)
        self.setup = Setup()
        self._values = 0

    def unique(self) -> str:
        self._values += 1
        return f"v{self._values}"


class Silent:
    """An `EngineEvents` that ignores all events."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


class Server:
    """A primary engine that answers immediately. Its clock is the attribute `us`."""

    def __init__(self) -> None:
        self.us = 1_700_000_000_000_000
        self._acts: deque[Callable[[], None]] = deque()
        self.engine = ModelEngine(events=Silent(), clock=self, defer=self._acts.append)
        self.engine.boot()
        self.run()
        self.engine.feed_full(Offset(0), None)
        self.engine.promote()
        self.run()
        self._reader = hiredis.Reader()
        self._lane = self.engine.open_lane(self._reader.feed, lambda: None)

    def now_us(self) -> int:
        return self.us

    def run(self) -> None:
        while self._acts:
            self._acts.popleft()()

    def ask(self, request: Request) -> object:
        """Send a request and return its last reply, or all replies of a pipeline."""
        self._lane.write(request.data)
        self.run()
        if request.command == "TAKE":  # it may wait
            self.us += 300_000
            self.engine.tick()
            self.run()
        replies = [self._reader.gets() for _ in range(request.replies)]
        assert self._reader.gets() is False
        assert not any(isinstance(reply, hiredis.ReplyError) for reply in replies), (request, replies)
        return replies if request.command == "PIPELINE" else replies[-1]


def recorded(kind: str, *, count: int, seed: int = 1, step_us: int = 20_000) -> list[Op]:
    """Return the history of one client that runs `count` operations in sequence, then the final reads."""
    stage, server, history = PlainStage(), Server(), list[Op]()
    workload = KINDS[kind](stage, 2, random.Random(seed))

    def play(request: Request, *, final: bool) -> None:
        began_us = server.us
        reply = server.ask(request)
        server.us += step_us
        number = len(history)
        op = Op(
            number, 0, kind, request.command, request.key, request.argument, began_us, server.us, Result.OK
        )
        op.reply, op.final = workload.understand(op, reply), final
        op.argument, op.reply = msgpack.unpackb(msgpack.packb([op.argument, op.reply]))
        history.append(op)

    for _ in range(count):
        play(workload.draw(), final=False)
    for request in workload.final_reads():
        play(request, final=True)
    return history


def test_scenario_files_offer_every_workload_and_the_swarm_a_fixed_subset() -> None:
    assert set(KINDS) == set(WORKLOADS)
    assert set(KINDS) - set(SWARM_KINDS) == {*USES, "queue", "script", "message", "broadcast", "pipeline"}


@pytest.mark.parametrize("kind", KINDS)
def test_requests_belong_to_their_shard_and_count_their_replies(kind: str) -> None:
    stage = PlainStage()
    workload = KINDS[kind](stage, 3, random.Random(1))
    shards: set[ShardId] = set()
    for request in [*(workload.draw() for _ in range(100)), *workload.final_reads()]:
        shards.add(request.shard)
        assert len(list(words_of(request.data))) == request.replies == len(request.commands)
        assert list(words_of(request.data)) == [list(words) for words in request.commands]
        for words in request.commands:
            if words[0] not in ("MULTI", "EXEC"):
                key = words[3 if words[0] == "EVAL" else 1]
                if words[0] != "SUBSCRIBE":  # may go to any shard
                    assert TOPOLOGY.shard_of_slot(key_slot(key.encode())).id == request.shard
    assert shards == set(stage.shards)


def words_of(data: bytes) -> Iterator[list[str]]:
    reader = CommandReader()
    reader.feed(data)
    while (argv := reader.next()) is not None:
        yield [word.decode() for word in argv]


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"message", "broadcast"}))  # these need two clients
def test_history_of_one_client_passes_the_checker(kind: str) -> None:
    history = recorded(kind, count=200)
    assert check_history(history) == []
    assert sum(op.reply not in (None, 0, []) for op in history) > 30


@pytest.mark.parametrize("kind", USES)
def test_a_history_that_begins_in_the_middle_is_refused(kind: str) -> None:
    """The engine returns values whose writes are missing from the history."""
    assert check_history([op for op in recorded(kind, count=200) if op.number > 150])


def test_sessions_expire_in_between() -> None:
    history = recorded("session", count=600)
    written: set[str] = set()
    gone = 0
    for op in history:
        if op.command == "SET":
            written.add(op.key)
        else:
            gone += op.key in written and op.reply is None
    assert gone > 10


def test_wall_clocks_agree_in_runs_with_sessions() -> None:
    for kind, most_us in (("session", CLOCKS_APART_US // 2), ("register", None)):
        sim = Simulation(SimConfig(seed=1, workloads=(WorkloadConfig(kind, 1, 1.0, 1),)))
        walls = [machine.clock.wall_us() for machine in sim.machines_in_order]
        apart_us = max(walls) - min(walls)
        assert apart_us <= most_us if most_us is not None else apart_us > CLOCKS_APART_US
