"""Gray failures: a slow primary hands over, and nothing moves where that would not help."""

from collections.abc import Callable

from azimuth.cluster.node.health.slowness import Component
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression

FAULTS: dict[Component, Callable[[Stage, Machine], Callable[[], None]]] = {
    Component.DISK: lambda stage, machine: stage.sim.faults.disk_slow([machine], 120 * MS),
    Component.ENGINE: lambda stage, machine: stage.sim.faults.slow_engine(machine, 5 * SECOND),
    Component.LINKS: lambda stage, machine: stage.sim.faults.slow([machine], 50 * MS),
}


def write_for(stage: Stage, duration_us: int, until: Callable[[], bool] = lambda: False) -> None:
    """Start a write twice a second, for `duration_us` or until the condition holds."""
    for _ in range(duration_us // (500 * MS)):
        if not until():
            stage.rpush()
            stage.go(500 * MS)


def slow_components(stage: Stage) -> dict[str, list[Component]]:
    return {one.id: slow for one in stage.others() if (slow := stage.node(one).inner.health.slow)}


@played_on(lambda: Stage("list"))
def slow_primary_hands_over(stage: Stage, component: Component) -> None:
    old = stage.primary()
    write_for(stage, 2 * SECOND)
    repair = FAULTS[component](stage, old)
    write_for(stage, 10 * SECOND, lambda: not stage.raft(old).is_leader)
    stage.expect(not stage.raft(old).is_leader, f"a primary with slow {component} stays")
    stage.expect(slow_components(stage) == {old.id: [component]}, f"slow are {slow_components(stage)}")
    stage.acked(stage.rpush(stage.primary(but=old)))
    repair()
    stage.until(lambda: not slow_components(stage), "the end of the report", 15 * SECOND)


@played_on(lambda: Stage("list"))
def equally_slow_members_stay(stage: Stage, component: Component) -> None:
    stage.primary()
    term = stage.highest_term()
    for machine in stage.others():
        FAULTS[component](stage, machine)
    write_for(stage, 10 * SECOND)
    stage.expect(stage.highest_term() == term, f"the primary moved although all have slow {component}")
    stage.expect(not slow_components(stage), f"slow are {slow_components(stage)}")


@played_on(lambda: Stage("list", shards=3))
def slow_zone_gets_its_primary_back_when_it_has_recovered(stage: Stage) -> None:
    old = stage.primary()
    repair = stage.sim.faults.slow([one for one in stage.sim.machines_in_order if one.az == old.az], 50 * MS)
    stage.primary(but=old)
    term = stage.highest_term()
    stage.go(5 * SECOND)
    stage.expect(stage.highest_term() == term, "a primary was handed to the slow zone")
    repair()
    stage.until(lambda: stage.node(old).serves, "the primary's return", 20 * SECOND)


def scenario_46_gray_failures() -> list[str]:
    return (
        slow_primary_hands_over(Component.ENGINE)
        + equally_slow_members_stay(Component.DISK)
        + slow_zone_gets_its_primary_back_when_it_has_recovered()
    )


REGRESSIONS = (
    Regression(
        46,
        "gray failures",
        "A slow primary hands over, unless all are slow, and its zone gets no primary while it is slow.",
        scenario_46_gray_failures,
    ),
)
