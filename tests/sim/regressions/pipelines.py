"""Pipelines that contain an oversized command, or during which a node recovers: whole nodes."""

from collections.abc import Sequence

from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.workloads.history import Op
from azimuth.cluster.sim.workloads.pipelines import OVERSIZED, Pipeline, is_error
from tests.sim.regressions.stage import MS, SHARD, Stage
from tests.sim.regressions.table import Regression

PIPELINES = (
    "MULTI RPUSH RPUSH RPUSH RPUSH RPUSH RPUSH EXEC",
    "WATCH MULTI RPUSH RPUSH EXEC",
    "WATCH RPUSH RPUSH RPUSH RPUSH MULTI RPUSH EXEC",
    "SELECT:1 RPUSH RPUSH RPUSH RPUSH RPUSH RPUSH SELECT:0",
)


def send(stage: Stage, names: Sequence[str], at: Machine) -> Op:
    """Send a pipeline on a new connection and wait for its end. A name may be followed by `:argument`."""
    workload = stage.workload("pipeline")
    assert isinstance(workload, Pipeline)
    steps = [
        (name, stage.sim.unique() if name in ("RPUSH", OVERSIZED) else argument)
        for name, _, argument in (each.partition(":") for each in names)
    ]
    return stage.done(
        stage.begin("pipeline", workload.request(SHARD, stage.key("pipeline"), steps), at, None)
    )


def oversized_commands(*, native: bool) -> list[str]:
    """Send oversized commands, whose data looks like commands, in random pieces."""
    stage = Stage("pipeline", native=native, users=True, command_bytes_max=400, split_percent=100.0)

    def script() -> None:
        for _ in range(40):
            op = send(stage, ["RPUSH", OVERSIZED, "RPUSH"], stage.primary())
            errors = [is_error(reply) for reply in op.reply]
            stage.expect(errors == [False, True, False], f"the replies were {op.reply}")

    return stage.play(script)


def recovery_during_pipeline(pipeline: str) -> list[str]:
    """Restart a plain cluster and send a pipeline at once, so that only its first commands time out."""
    stage = Stage("pipeline", plain=True, engine_boot_us=150 * MS, unavailable_wait_us=100 * MS)

    def script() -> None:
        nodes = stage.others()
        for node in nodes * 2:
            stage.kill(*nodes)
            stage.start(*nodes)
            stage.until(lambda node=node: node.node is not None, "the node starts")
            send(stage, pipeline.split(), node)
            stage.settle()
            stage.acked(send(stage, ["RPUSH"], node))

    return [f"{pipeline}: {line}" for line in stage.play(script)]


def scenario_pipelines() -> list[str]:
    found = oversized_commands(native=False) + oversized_commands(native=True)
    return found + [line for pipeline in PIPELINES for line in recovery_during_pipeline(pipeline)]


REGRESSIONS = (
    Regression(
        43,
        "pipelines",
        "Nothing is executed that was refused, that is data of another command, or in the wrong state.",
        scenario_pipelines,
    ),
)
