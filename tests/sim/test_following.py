"""Live migrations in the simulator: under every fault profile, and the checker on wrong histories."""

import random
from dataclasses import replace

import msgpack
import pytest

from azimuth.cluster.migration.record import Position, Record, Source
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.migration.checker import check_effects
from azimuth.cluster.sim.migration.driver import MigrationDriver
from azimuth.cluster.sim.migration.source import SimSource
from azimuth.cluster.sim.model import move, snapshot
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.simulation import Simulation
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

RUNS = 12


def migration_config(seed):
    """Return a seed's random run with a migration at its start. A loaded file would make the cluster
    non-empty."""
    config = swarm.draw_base_config(seed, draws_routers=False)
    faults = tuple(fault for fault in config.faults if fault.kind != "load")
    return replace(config, sources=config.sources or 1 + seed % 3, faults=faults)


@pytest.mark.parametrize("seed", seeds(1, RUNS))
def test_cluster_equals_its_sources_at_every_position(seed):
    outcome = Simulation(migration_config(seed)).run()
    assert outcome.violations == []
    assert outcome.marks.keys() & {"the migration was promoted", "the migration was cancelled"}


def test_position_survives_a_power_cut_when_only_a_snapshot_holds_it():
    sim = Simulation(SimConfig(seed=3, shards=1, sources=1, snapshot_bytes=1))
    sim._boot()
    migration = MigrationDriver(sim)
    sim.go(300_000)
    migration._is_writing = False
    sim.go(100_000)

    def nodes():
        return [machine.node.inner for machine in sim.machines_in_order]

    offset, positions = nodes()[0].replica.commit_offset, nodes()[0].migration.record.positions
    assert positions[0].offset == len(migration._sources[0].stream)
    assert sim.go(5_000_000, lambda: all(node.snapshots.newest.offset == offset for node in nodes()))
    restart = sim.faults.kill(sim.machines_in_order, lose_unsynced=True)
    restart()
    assert sim.go(5_000_000, sim.all_serve)
    assert sim.primary_of("0001").node.inner.migration.record.positions == positions


def test_some_random_runs_begin_with_a_migration():
    assert 4 <= sum(swarm.draw_client_config(seed).sources > 0 for seed in range(200)) <= 20


@pytest.fixture
def source():
    source = SimSource(Source("source"), [0], lambda: 0, random.Random(1))
    for _ in range(20):
        source.write()
    return source


def verdict(source, effects, offset, *, has_caught_up=False):
    marker = pack(Record().marker(0, Position(source.replication_id, offset)))
    found = check_effects(bytes(effects) + marker, [source], lambda key: True, has_caught_up=has_caught_up)
    return found and found.text


def test_checker_accepts_the_stream_itself(source):
    assert verdict(source, source.stream, len(source.stream), has_caught_up=True) is None


def test_checker_accepts_the_dumps_of_an_upgraded_engine(source):
    dump = move.NEWER_MAGIC + msgpack.packb(snapshot.canonical(b"moved"))
    moved = pack([b"RESTORE", b"k", b"0", dump]) + pack([b"DEL", b"k"])
    assert verdict(source, moved + source.stream, len(source.stream)) is None


def test_checker_finds_repeated_and_skipped_commands(source):
    anchor = pack([b"INCR", source._anchor()[1]])
    assert "and the source" in verdict(source, source.stream + anchor, len(source.stream))
    assert "no such key" in verdict(source, source.stream.replace(anchor, b""), len(source.stream))


def test_checker_finds_a_position_inside_a_transaction(source):
    offset = source.stream.index(b"MULTI\r\n") + 7
    assert "no command or transaction ends" in verdict(source, source.stream[:offset], offset)


def test_checker_finds_a_promotion_before_the_end_of_the_stream(source):
    effects = bytes(source.stream)
    source.write_unsupported()
    assert "at the promotion" in verdict(source, effects, len(effects), has_caught_up=True)


def test_checker_finds_a_lasting_key_that_is_deleted_for_a_new_copy(source):
    anchor = source._anchor()[1]
    new_copy = pack(Record().marker(0, Position(copies=2))) + pack([b"FLUSHALL"])
    effects = source.stream + new_copy + source.stream
    assert (0, anchor) in source.data
    assert "missing during a new copy" in verdict(source, effects, len(source.stream), has_caught_up=True)
