"""Recovery after outages: engines that load slowly, a disk that was full, and a zone that returns."""

from dataclasses import replace

from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.snapshots import make_stage, snapshots_of, write_until
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage, played_on
from tests.sim.regressions.table import Regression

LOADING_US = (9 * SECOND, 8 * SECOND, 10 * SECOND)


def _load_until(stage: Stage, machine: Machine, ready_us: int) -> None:
    """Keep the machine's engine from reporting its offset until `ready_us`, as if it loaded a large file."""
    engine = stage.replica(machine).engine
    assert engine is not None
    ask = engine.ask_offset
    engine.ask_offset = lambda: stage.sim.world.after(max(0, ready_us - stage.sim.world.now), ask)  # type: ignore


@played_on(lambda: Stage("list"))
def cold_start(stage: Stage) -> None:
    """Restart all nodes with slowly loading engines.

    The leader must wait for the first ready engine, instead of passing leadership from node to node.
    """
    stage.acked(stage.rpush())
    stage.settle()
    machines = [stage.primary(), *stage.others(stage.primary())]
    stage.kill(*machines)
    began, term = stage.sim.world.now, 0
    stage.start(*machines)
    stage.until(lambda: all(one.node is not None for one in machines), "their start")
    for machine, loads_us in zip(machines, LOADING_US, strict=True):
        _load_until(stage, machine, began + loads_us)
    stage.until(lambda: any(stage.raft(one).is_leader for one in machines), "a leader")
    term = stage.highest_term()
    stage.until(lambda: bool(stage.sim.primaries_of(SHARD)), "a primary", 2 * LOADING_US[0])
    late_us = stage.sim.world.now - began - min(LOADING_US)
    stage.expect(late_us < SECOND, f"the node that was ready first had to wait for {late_us // MS} ms")
    stage.expect(stage.highest_term() <= term + 1, "leadership went in circles while engines loaded")


@played_on(lambda: make_stage(segment_bytes=4 << 10))
def space_freed(stage: Stage) -> None:
    """Free space on a disk that was too full for a snapshot, and so could not compact its log.

    The node must take a snapshot before the log uses that space, even though no retry is due. While space is
    short it keeps only one snapshot.
    """
    for _ in range(40):
        stage.acked(stage.rpush())
    primary = stage.primary()
    snapshots = snapshots_of(stage, primary)
    snapshots._policy = replace(snapshots._policy, retry_us=60 * SECOND)
    stage.until(lambda: snapshots.job is None and len(snapshots.kept) > 1, "two snapshots")
    primary.disk.capacity_bytes = primary.disk.bytes_used + (4 << 10) + 200
    write_until(stage, lambda: snapshots.failures > 0, "no snapshot was put off", primary)
    stage.expect(len(snapshots.kept) == 1, "two snapshots are kept while space is short")
    made = snapshots.made
    primary.disk.capacity_bytes = 1 << 40
    for _ in range(30):
        stage.acked(stage.rpush(primary))
        stage.go(100 * MS)
    stage.expect(snapshots.made > made, "space is free, but the log was not compacted")


@played_on(lambda: Stage("list", shards=3))
def share_back(stage: Stage) -> None:
    """Check that a returning zone gets its share of the primaries, and that they then stay put."""
    zone = [one for one in stage.sim.machines_in_order if one.az == stage.sim.machines_in_order[0].az]
    shards = [shard.id for shard in stage.sim.topology.shards]

    def is_even() -> bool:
        leading = [one for shard in shards for one in stage.sim.primaries_of(shard)]
        return len(leading) == len({one.az for one in leading}) == len(shards)

    stage.until(is_even, "one primary a zone")
    stage.kill(*zone)
    stage.until(lambda: all(stage.sim.primaries_of(shard) for shard in shards), "others that lead")
    stage.start(*zone)
    stage.until(is_even, "its share", 20 * SECOND)
    term = stage.highest_term()
    stage.go(8 * SECOND)
    stage.expect(is_even() and stage.highest_term() == term, "primaries move to and fro")


def scenario_40_returning() -> list[str]:
    return cold_start() + space_freed() + share_back()


REGRESSIONS = (
    Regression(
        40,
        "returning",
        "The first node ready serves, a full disk does not fill up again, and a zone gets its share once.",
        scenario_40_returning,
    ),
)
