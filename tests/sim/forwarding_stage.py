"""A plain cluster for scripted tests of forwarded commands."""

from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.stage import MS, SECOND, ScriptClient, Stage


def plain_stage(kind: str = "counter", **settings) -> Stage:
    return Stage(kind, plain=True, op_timeout_us=8 * SECOND, **settings)


def connect_through_follower(stage: Stage) -> tuple[ScriptClient, Machine, Machine, Machine]:
    """Return a client whose connection is bound, its node, the primary, and the third node."""
    primary, client = stage.primary(), stage.client()
    client.router = stage.sim.drivers[0].client.router
    follower, other = stage.others(primary)
    stage.go(100 * MS)
    (kind,) = stage.sim.workloads
    stage.acked(stage.begin(kind, stage.workload(kind).final_reads()[0], follower, client))
    return client, follower, primary, other
