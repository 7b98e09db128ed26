"""Resting keys, function libraries, the cost of jobs, and faults at phases."""

from azimuth.cluster.sim import replay
from azimuth.cluster.sim.faults.background_work import draw_background_work
from azimuth.cluster.sim.faults.phase_faults import PHASE_FAULTS
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.phases import NODE_PHASES
from azimuth.cluster.sim.limits import JOB_LIMITS, lowered
from azimuth.cluster.sim.model.replay import replayed
from tests.sim.regressions.stage import Stage, Wire

LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"


def test_library_reaches_the_engines_and_snapshots_of_all_shards():
    stage = Stage(shards=2, functions=True)

    def script():
        engines = [machine.node.engine for machine in stage.sim.machines_in_order]
        empty_digest = engines[0].digest()
        wire = Wire(stage.sim.primary_of("0002").process)
        wire.send("FUNCTION", "LOAD", LIBRARY)
        stage.until(lambda: wire.raw and all(engine.libraries() for engine in engines), "all have it")
        assert wire.raw == b"$3\r\nlib\r\n"
        assert all(engine.libraries() == {b"lib": LIBRARY.encode()} for engine in engines)
        assert replayed(engines[0].snapshot(), b"") == [[b"lib", LIBRARY.encode()]]
        assert engines[0].digest() != empty_digest

    assert stage.play(script) == []


def test_seeds_draw_every_limit_and_every_fault_at_every_phase():
    runs = [draw_background_work(SimConfig(seed)) for seed in range(400)]
    limits = {limit for run in runs for limit in run.limits}
    with lowered(list(limits)):  # it fails for a constant that does not exist
        assert {limit.name for limit in limits} == set(JOB_LIMITS)
    pairs = {(fault.phase, fault.kind) for run in runs for fault in run.faults}
    assert len(pairs) == len(NODE_PHASES) * len(PHASE_FAULTS)
    assert all(replay.load(replay.dump(run, "azimuth"), "file")[0] == run for run in runs[:5])
