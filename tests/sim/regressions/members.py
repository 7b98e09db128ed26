"""Membership changes: majorities always overlap, and a removed member has no influence."""

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.operations.scaling import scale_replicas
from azimuth.cluster.raft import Membership
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.operators.planned import OperatedCluster
from azimuth.cluster.sim.operators.runner import ignore
from azimuth.cluster.types import NodeId, ShardId
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage, played_on
from tests.sim.regressions.table import Regression


def _ask(stage: Stage, leader: Machine, *voters: NodeId) -> str:
    """Ask `leader` to change the voters to `voters`. Returns the reason for a refusal, or ""."""
    try:
        stage.raft(leader).change_membership(Membership(frozenset(voters)))
    except (NotLeader, ValueError) as error:
        return str(error)
    stage.node(leader).inner.touch()
    return ""


def _replacement(stage: Stage, goes: Machine):
    """Start replacing `goes`, and return that job once the new member has started."""
    members = len(stage.others())
    job = stage.sim.planned.replace([goes])
    stage.until(lambda: len(stage.others()) > members, "the new member starts")
    return job


@played_on(lambda: Stage("list"))
def scenario_16_single_server_2015(stage: Stage) -> None:
    """Check that a leader refuses membership changes until it has committed an entry of its term.

    Until then it may not know of its predecessor's change (Ongaro, raft-dev, 10 July 2015).
    """
    stage.acked(stage.rpush())
    stage.settle()
    first = stage.primary()
    stage.kill(first)
    second, third = stage.others(first)

    def fresh() -> bool:
        leads = [machine for machine in (second, third) if stage.raft(machine).is_leader]
        return any(stage.raft(machine).commit_index < stage.raft(machine).last_index for machine in leads)

    stage.until(fresh, "a leader whose no-op is not committed")
    leader = second if stage.raft(second).is_leader else third
    refusal = _ask(stage, leader, second.id, third.id)
    stage.expect(
        "committed nothing" in refusal, f"a change began before the no-op was committed: {refusal!r}"
    )
    stage.start(first)


@played_on(lambda: Stage("list"))
def scenario_17_removed_node_returns(stage: Stage) -> None:
    """Restart a node that was replaced while down. It must not form a majority with one current member."""
    stage.acked(stage.rpush())
    stage.settle()
    gone = next(machine for machine in stage.others() if machine.az == "az-c")
    if stage.primary() is gone:
        stage.sim.faults.transfer(gone)
        stage.primary(but=gone)
    stage.kill(gone)
    replacement = _replacement(stage, gone)
    stage.until(lambda: replacement.is_done, "the replacement is over")
    stage.acked(stage.rpush())
    left, *others = stage.others()
    stage.kill(*others)
    gone.is_stopped = False
    stage.start(gone)
    stage.go(3 * SECOND)
    for machine in (left, gone):
        stage.expect(not stage.node(machine).serves, f"{machine.id} serves without a majority")
        op = stage.done(stage.rpush(machine))
        stage.expect(op.result is not Result.OK, f"{machine.id} acknowledges a write without a majority")
    stage.start(*others)
    stage.acked(stage.rpush(stage.primary()))
    stage.until(lambda: stage.node(gone).inner.roster.was_removed, f"{gone.id} knows that it was removed")
    stage.kill(gone)


@played_on(lambda: Stage("list"))
def scenario_18_island(stage: Stage) -> None:
    """Ask an isolated leader to remove all other members. It must commit nothing."""
    client = stage.client()
    stage.acked(stage.rpush(client=client))
    stage.settle()
    island = stage.primary()
    stage.isolate(island)
    before = stage.raft(island).commit_index
    refusal = _ask(stage, island, island.id)
    stage.expect(refusal == "", f"the leader does not know yet, and refuses: {refusal}")
    alone = stage.rpush(island)
    stage.go(100 * MS)
    stage.expect(stage.raft(island).commit_index == before, "a lone leader has committed something")
    stage.acked(stage.rpush(stage.primary(but=island)))
    stage.done(alone)
    stage.expect(alone.result is not Result.OK, "a lone leader has acknowledged a write")
    stage.heal()
    stage.settle()
    stage.expect(len(stage.raft(island).membership.voters) == 3, "what was cut off still holds")


@played_on(lambda: Stage("list"))
def scenario_27_swizzle(stage: Stage) -> None:
    """Clog links one by one during a replacement, and unclog them in another order.

    Then isolate the leader during the next change. That change must be rolled back on every member.
    """
    stage.acked(stage.rpush())
    stage.settle()
    gone = next(machine for machine in stage.others() if machine.az == "az-c")
    replacement = _replacement(stage, gone)
    stuck = []
    for machine in stage.others():
        stuck.append(stage.sim.faults.clog([machine]))
        stage.go(40 * MS)
    for unclog in (stuck[1], stuck[3], stuck[0], stuck[2]):
        unclog()
        stage.go(40 * MS)
    stage.until(lambda: replacement.is_done, "the replacement is over")
    stage.acked(stage.rpush(stage.primary()))
    stage.settle()

    leader = stage.primary()
    second, third = stage.others(leader)
    stage.isolate(leader)
    _ask(stage, leader, leader.id, second.id)
    stage.go(20 * MS)
    stage.acked(stage.rpush(stage.primary(but=leader)))
    stage.heal()
    stage.settle()
    stage.kill(second)
    stage.acked(stage.rpush(stage.primary(but=second)))
    if stage.primary() is third:
        stage.sim.faults.transfer(third)
    stage.until(lambda: stage.node(leader).serves, "a member that was cut off in a change can lead again")
    stage.start(second)


@played_on(lambda: Stage("list", replicas=4, auto_replace_after_us=2 * SECOND))
def scenario_39_node_that_stays_away(stage: Stage) -> None:
    """Check which absent nodes are replaced automatically, with two members each in az-a and az-b, one in
    az-c."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    alone, second, third = (
        next(machine for machine in stage.others(primary) if machine.az == az)
        for az in ("az-c", "az-a", "az-b")
    )

    def lost() -> NodeId | None:
        return stage.node(primary).inner.auto_replace.lost

    def stay_away(*away: Machine) -> None:
        for machine in away:
            stage.kill(machine)
        for _ in range(80):
            stage.go(100 * MS)
            stage.expect(lost() is None, f"{lost()} is to be replaced")

    stay_away(alone)  # a whole zone
    stage.start(alone)
    stage.settle()
    stay_away(second, third)  # two at a time
    stage.start(third)
    stage.until(lambda: lost() == second.id, f"{second.id} is to be replaced", 10 * SECOND)
    replacement = _replacement(stage, second)
    stage.until(lambda: replacement.is_done, "the replacement is over")
    stage.until(lambda: lost() is None, "that is enough")
    stage.acked(stage.rpush(stage.primary()))


def start_scaling(sim: OperatedCluster, shard: ShardId, replicas: int) -> None:
    """Add or remove replicas until `shard` has this many, and give up any earlier such goal."""
    name = f"replica scaling {shard}"
    for job in sim.operators.jobs:
        if job.name == name:
            job.kill()
    sim.operators.run(name, lambda it: scale_replicas(it, shard, replicas, ignore, cancel_opposite=True))


def _any_number_of_replicas() -> list[str]:
    stage = Stage("list")

    def is_over() -> bool:
        for primary in stage.sim.primaries_of(SHARD):
            assert len(stage.raft(primary).membership.voters) % 2, "some zone has half of the voters"
        return stage.sim.operators.jobs[-1].is_done

    def script() -> None:
        for replicas in (3, 1):
            start_scaling(stage.sim, SHARD, replicas)
            stage.until(is_over, f"{replicas} replicas")
            for az in stage.sim.config.azs:
                stage.settle()
                zone = [machine for machine in stage.others() if machine.az == az]
                stage.kill(*zone)
                stage.acked(stage.rpush(stage.primary()))
                stage.start(*zone)

    return stage.play(script)


@played_on(lambda: Stage("list"))
def _older_engine(stage: Stage) -> None:
    stage.acked(stage.rpush())
    stage.settle()
    old = stage.primary()
    stage.sim.faults.change_engine(stage.others(old))
    stage.settle()
    stage.kill(old)
    stage.acked(stage.rpush(stage.primary(but=old)))
    stage.start(old)
    stage.go(SECOND)
    stage.expect(bool(stage.replica(old).outdated), "an older engine was fed what a newer one wrote")


def scenario_41_maintenance() -> list[str]:
    return _any_number_of_replicas() + _older_engine()


REGRESSIONS = (
    Regression(
        16,
        "single-server-2015",
        "A membership change before the no-op is refused; quorums are never disjoint.",
        scenario_16_single_server_2015,
    ),
    Regression(
        17,
        "removed-node-returns",
        "No vote of a removed node counts, and it serves no client.",
        scenario_17_removed_node_returns,
    ),
    Regression(
        18,
        "island",
        "An isolated leader that removes the rest commits nothing.",
        scenario_18_island,
    ),
    Regression(
        27,
        "swizzle",
        "Links clogged and unclogged, and a leader cut off, during a membership change: nothing is lost.",
        scenario_27_swizzle,
    ),
    Regression(
        39,
        "node-that-stays-away",
        "Absent nodes are replaced one at a time per shard, and never when their whole zone is down.",
        scenario_39_node_that_stays_away,
    ),
    Regression(
        41,
        "maintenance",
        "A shard survives a zone with any number of replicas; an older engine applies no newer stream.",
        scenario_41_maintenance,
    ),
)
