"""A simulated operator who migrates from modelled sources while the run's faults happen.

The operator starts the migration on every shard, stops the sources' writers after two thirds of the run, and
promotes. Every request is repeated until it succeeds. The run's clients wait until then, and afterwards work
on the promoted cluster. In some runs a source sends a command that the engine rejects; the migration must
then stop, and the operator cancels it.
"""

import random
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from functools import partial

from azimuth.cluster.az.topology import even_slot_ranges
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.manager import Migration, OnDone
from azimuth.cluster.migration.record import Definition, Source, State
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.kernel.clock import WALL_START_US
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.migration.checker import check_effects, check_final_data
from azimuth.cluster.sim.migration.links import SimLinks
from azimuth.cluster.sim.migration.source import Data, SimSource, data_of
from azimuth.cluster.sim.model import snapshot
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId

SHARE = 0.2  # of the runs without a fault profile
POLL_US = 10_000
REQUEST_TIMEOUT_US = 3_000_000
WRITE_INTERVAL_US = 15_000
UNSUPPORTED_SHARE = 0.2
NEEDLESS_STOP = "needless_stop"
Request = Callable[[Migration, OnDone], None]


def draw_migration(config: SimConfig) -> SimConfig:
    """Decide from the seed whether this run begins with a migration, and return `config` with its
    `sources`."""
    rng = random.Random(f"migration {config.seed}")
    if config.plot or rng.random() >= SHARE:
        return config
    is_plain = config.shards == 1 and rng.random() < 0.5  # only a plain cluster has several databases
    return replace(config, sources=rng.choice((1, 2, 3)), plain=is_plain)


class MigrationDriver:
    def __init__(self, sim: SimCluster) -> None:
        """Create the sources and begin the migration. The run's clients wait until it is over."""
        self.is_over = False
        self._sim = sim
        rng = self._rng = random.Random(f"sources {sim.config.seed}")
        specs = [
            Source(f"source {number}", (tuple(slots),))  # type: ignore[arg-type]  # a range is a pair
            for number, slots in enumerate(even_slot_ranges(sim.config.sources))
        ]
        databases = (0, 3) if sim.setup.plain else (0,)
        self._sources = [SimSource(spec, databases, self._wall_ms, rng) for spec in specs]
        self._definition = Definition("migration", "redis://source", tuple(specs))
        self._incident_chance = rng.choice((0.0, 0.005, 0.02))  # for each write
        self._promote_at_us = sim.world.now + sim.config.duration_us * 2 // 3
        self._sends_unsupported = rng.random() < UNSUPPORTED_SHARE
        self._has_sent_unsupported = self._has_stopped = False
        self._is_writing = True
        self._slots: dict[ShardId, frozenset[int]] = {}  # while each shard followed
        self._steps = self._operate()
        sim.lulls += 1
        self._poll()
        self._write()

    def _wall_ms(self) -> int:
        return (WALL_START_US + self._sim.world.now) // 1000

    # -- the sources ---------------------------------------------------------------------------------------

    def _write(self) -> None:
        if not self._is_writing:
            return
        rng, source = self._rng, self._rng.choice(self._sources)
        if rng.random() < self._incident_chance:
            incidents: list[Callable[[], None]] = [source.disconnect, source.disconnect, source.restart]
            incidents.append(partial(source.fail_over, lost_writes=rng.choice((0, 0, 3))))
            self._sim.trace.fault(f"{source.spec.name} drops its replicas")
            rng.choice(incidents)()
        if self._sends_unsupported and not self._has_sent_unsupported and rng.random() < 0.02:
            self._has_sent_unsupported = True
            source.write_unsupported()
        elif rng.random() < 0.05:
            source.ping()
        else:
            source.write()
        self._sim.world.after(rng.randrange(2 * WRITE_INTERVAL_US), self._write)

    # -- the operator --------------------------------------------------------------------------------------

    def _poll(self) -> None:
        for machine in self._sim.machines_in_order:
            node, process = machine.node, machine.process
            if isinstance(node, AzimuthNode) and process is not None and node.inner.migration.links is None:
                node.inner.migration.links = SimLinks(self._sources, process.after, self._rng)
        if next(self._steps, True) is None:
            self._sim.world.after(POLL_US, self._poll)

    def _operate(self) -> Iterator[None]:
        sim, name = self._sim, self._definition.id
        for shard in sim.shards:
            yield from self._request(shard, lambda migration, done: migration.start(self._definition, done))
        while sim.world.now < self._promote_at_us:
            yield
        self._is_writing = False
        for source in self._sources:  # so that there is always something to catch up with
            source.write()
        for shard in sim.shards:
            if not self._has_stopped:
                yield from self._request(
                    shard, lambda migration, done: migration.catch_up(name, 1_000_000, done)
                )
        for shard in sim.shards:
            self._slots[shard] = yield from self._slots_of(shard)
        for shard in sim.shards:
            if self._has_stopped:
                yield from self._request(
                    shard, lambda migration, done: migration.cancel(name, done, discard=True)
                )
            else:
                yield from self._request(
                    shard, lambda migration, done: migration.promote(name, 1_000_000, done)
                )
        sim.trace.phase("the migration was cancelled" if self._has_stopped else "the migration was promoted")
        sim.lulls -= 1
        self.is_over = True

    def _slots_of(self, shard: ShardId) -> Generator[None, None, frozenset[int]]:
        while (machine := self._sim.primary_of(shard)) is None:
            yield
        assert isinstance(machine.node, AzimuthNode)
        shard_map: ShardMap = machine.node.inner.shard_map
        return frozenset(slot for first, last in shard_map.slots_of(shard) for slot in range(first, last + 1))

    def _request(self, shard: ShardId, request: Request) -> Iterator[None]:
        """Repeat `request` at the shard's primary until it succeeds, or until the migration is found
        stopped."""
        sim, had_stopped = self._sim, self._has_stopped
        while self._has_stopped == had_stopped:
            machine, results = sim.primary_of(shard), list[AzimuthError | None]()
            if machine is not None and machine.process is not None and isinstance(machine.node, AzimuthNode):
                migration, process = machine.node.inner.migration, machine.process
                process.guarded(partial(request, migration, results.append))
                deadline_us = sim.world.now + REQUEST_TIMEOUT_US
                while not results and process.alive and sim.world.now < deadline_us:
                    yield
                if results == [None]:
                    return
                if migration.record.state is State.STOPPED:
                    self._on_stopped(migration.record.reason)
            yield

    def _on_stopped(self, reason: str) -> None:
        self._has_stopped = True
        if not self._has_sent_unsupported:
            self._sim.violate(Violation(NEEDLESS_STOP, "", reason))

    # -- the end -------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Record a violation if the cluster's data ever differed from the sources'. Call this when the
        cluster is healed and has converged."""
        sim = self._sim
        assert sim.safety is not None
        found, held = [], Data()
        for shard, slots in self._slots.items():
            effects = bytes(sim.safety.shards[shard].stream)
            owns = partial(_is_in, slots)
            found.append(check_effects(effects, self._sources, owns, has_caught_up=not self._has_stopped))
            machine = sim.primary_of(shard)
            assert machine is not None and machine.node is not None and machine.node.engine is not None
            db = Keyspace(lambda members, wanted: members[:wanted])
            snapshot.load(db, machine.node.engine.snapshot(), newer=True)
            held |= data_of(db)
        found.append(check_final_data(held, [] if self._has_stopped else self._sources))
        for violation in filter(None, found):
            sim.violate(violation)


def _is_in(slots: frozenset[int], key: bytes) -> bool:
    return key_slot(key) in slots
