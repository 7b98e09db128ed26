"""Pipelines that contain an oversized command, or during which a node recovers: whole nodes."""

from collections.abc import Sequence

from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.scenario.workloads.pipelines import OVERSIZED, Pipeline, is_error
from azimuth.cluster.scenario.workloads.users import READER, WRITER
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage
from tests.sim.regressions.table import Regression

SLOW_START = {"engine_boot_us": 150 * MS, "unavailable_wait_us": 100 * MS}
TRANSACTIONS = (
    "MULTI RPUSH RPUSH RPUSH RPUSH RPUSH RPUSH EXEC",
    "WATCH MULTI RPUSH RPUSH EXEC",
    "WATCH RPUSH RPUSH RPUSH RPUSH MULTI RPUSH EXEC",
)
OTHER_DATABASE = "SELECT:1 RPUSH RPUSH RPUSH RPUSH RPUSH RPUSH SELECT:0"
OTHER_USER = f"AUTH:{READER} RPUSH RPUSH RPUSH RPUSH RPUSH RPUSH AUTH:{WRITER}"


def send(stage: Stage, names: Sequence[str], at: Machine) -> Op:
    """Send a pipeline on a new connection. A name may be followed by `:argument`."""
    workload = stage.workload("pipeline")
    assert isinstance(workload, Pipeline)
    steps = [
        (name, stage.sim.unique() if name in ("RPUSH", OVERSIZED) else argument)
        for name, _, argument in (each.partition(":") for each in names)
    ]
    return stage.begin("pipeline", workload.request(SHARD, stage.key("pipeline"), steps), at, None)


def oversized_commands(*, native: bool) -> list[str]:
    """Send oversized commands, whose data looks like commands, in random pieces."""
    stage = Stage("pipeline", native=native, users=True, command_bytes_max=400, split_percent=100.0)

    def script() -> None:
        for _ in range(40):
            op = stage.done(send(stage, ["RPUSH", OVERSIZED, "RPUSH"], stage.primary()))
            errors = [is_error(reply) for reply in op.reply]
            stage.expect(errors == [False, True, False], f"the replies were {op.reply}")

    return stage.play(script)


def restart_all_nodes(stage: Stage) -> None:
    """Restart the nodes, and return while their engines are still starting."""
    nodes = stage.others()
    stage.kill(*nodes)
    stage.start(*nodes)
    stage.until(lambda: all(node.node is not None for node in nodes), "the nodes start")


def recovery_during_pipeline(pipeline: str, **settings: bool) -> list[str]:
    """Restart all nodes and send each a pipeline at once, so that its first command times out.

    A plain cluster then refuses the rest of the pipeline. In cluster mode each command waits again, so the
    last ones find a primary.
    """
    stage = Stage("pipeline", **SLOW_START, **settings)

    def script() -> None:
        for _ in range(3):
            restart_all_nodes(stage)
            for op in [send(stage, pipeline.split(), node) for node in stage.others()]:
                stage.done(op)
            stage.settle()
            stage.acked(send(stage, ["RPUSH"], stage.primary()))

    return [f"{pipeline} {settings}: {line}" for line in stage.play(script)]


def write_in_transit_behind_refused_select() -> list[str]:
    """Deliver the write of a pipeline only after its SELECT has timed out and the cluster has recovered."""
    stage = Stage("pipeline", plain=True, **SLOW_START)

    def script() -> None:
        restart_all_nodes(stage)
        wire = stage.wire(stage.others()[0])
        wire.send("SELECT", "1")
        stage.until(lambda: bool(wire.raw), "the reply to SELECT")
        stage.expect(wire.take().startswith(b"-LOADING"), "SELECT did not time out")
        stage.primary()
        stage.settle()
        wire.send("RPUSH", "in-transit", "value")
        stage.go(SECOND)
        reader = stage.wire(stage.primary())
        reader.send("LRANGE", "in-transit", "0", "-1")
        stage.until(lambda: bool(reader.raw), "the reply to LRANGE")
        stage.expect(reader.raw == b"*0\r\n", f"the write ran in database 0: {reader.raw!r}")

    return stage.play(script)


def scenario_pipelines() -> list[str]:
    found = oversized_commands(native=False) + oversized_commands(native=True)
    for pipeline in TRANSACTIONS:
        found += recovery_during_pipeline(pipeline, plain=True)
        found += recovery_during_pipeline(pipeline, plain=False)
    found += recovery_during_pipeline(OTHER_DATABASE, plain=True)
    found += recovery_during_pipeline(OTHER_USER, users=True)
    return found + write_in_transit_behind_refused_select()


REGRESSIONS = (
    Regression(
        43,
        "pipelines",
        "Nothing is executed that was refused, that is data of another command, or in the wrong state.",
        scenario_pipelines,
    ),
)
