"""Bulk loads, in which a data file replaces a running shard's data (cluster/shard/snapshot/bulk_load.py)."""

from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX
from azimuth.cluster.sim.faults.restore import Loading
from azimuth.cluster.sim.kernel.disk import PLENTY_BYTES
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression


def _stage(snapshot_bytes: int = 1 << 20, **settings: object) -> Stage:
    return Stage("list", snapshot_bytes=snapshot_bytes, chunk_bytes=20, **settings)


def _begin(stage: Stage, *, but_steps: int = 0) -> tuple[Machine, Loading]:
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    loading = Loading(stage.sim, primary)
    _go_on(loading, but_steps=but_steps)
    return primary, loading


def _go_on(loading: Loading, *, but_steps: int = 0) -> None:
    while len(loading.steps) > but_steps:
        loading.step()


def _expect(stage: Stage, loading: Loading, *, is_loaded: bool) -> None:
    stage.go(SECOND)
    stage.settle()
    for machine in stage.others():
        engine = stage.node(machine).engine
        has = is_loaded if engine is None else loading.key in engine.keys()  # noqa: SIM118
        stage.expect(has == is_loaded, f"{machine.id} {'has' if has else 'lacks'} the file's key")
    stage.acked(stage.rpush())


def _all_or_nothing() -> list[str]:
    """Cut all power at increasing delays. From some delay on the load must be complete, and before it
    absent."""
    lines, outcomes = list[str](), list[bool]()

    @played_on(lambda: _stage(replicas=1))
    def play(stage: Stage, after_us: int) -> None:
        stage.spoil_disks()
        _, loading = _begin(stage)
        stage.go(after_us)
        stage.kill(*stage.others(), power=True)
        stage.start(*stage.others())
        engine = stage.node(stage.primary()).engine
        outcomes.append(engine is not None and loading.key in engine.keys())  # noqa: SIM118
        _expect(stage, loading, is_loaded=outcomes[-1])

    for after_us in (0, *(300 << doubled for doubled in range(11))):
        lines += play(after_us)
    if outcomes != sorted(outcomes) or outcomes[0] or not outcomes[-1]:
        lines.append(f"the file is there: {outcomes}")
    return lines


@played_on(_stage)
def _written_before(stage: Stage) -> None:
    _, loading = _begin(stage, but_steps=1 << 20)
    stage.acked(stage.rpush())
    _go_on(loading)
    _expect(stage, loading, is_loaded=False)


@played_on(_stage)
def _written_between(stage: Stage) -> None:
    _, loading = _begin(stage, but_steps=1)
    stage.acked(stage.rpush())
    _go_on(loading)
    _expect(stage, loading, is_loaded=False)


@played_on(lambda: _stage(sync_min_us=20 * MS, sync_max_us=20 * MS))
def _written_behind(stage: Stage) -> None:
    primary, loading = _begin(stage)
    stage.done(stage.rpush(primary))
    _expect(stage, loading, is_loaded=True)


@played_on(_stage)
def _snapshot_among_pieces(stage: Stage) -> None:
    """Check that no snapshot ends inside a load. A member installing it would lack the earlier chunks."""
    primary, loading = _begin(stage, but_steps=1)
    stage.go(50 * MS)
    snapshots, made = stage.node(primary).inner.snapshots, list[int]()
    assert snapshots is not None and primary.process is not None
    primary.process.guarded(lambda: snapshots.take(lambda one, _: made.append(one.index if one else 0)))
    stage.until(lambda: bool(made), "a snapshot")
    kind = stage.raft(primary).entries(made[0], made[0], 1)[0].kind
    stage.expect(kind.name == "EFFECTS", f"a snapshot ends at an entry of kind {kind.name}")
    _go_on(loading)
    _expect(stage, loading, is_loaded=True)


@played_on(_stage)
def _snapshot_rots(stage: Stage) -> None:
    """Corrupt the loaded snapshot. The engine must not be rebuilt from the complete log without the file."""
    _, loading = _begin(stage)
    stage.go(SECOND)
    stage.settle()
    victim = stage.others(stage.primary())[0]
    victim.disk.rot_file(next(name for name in victim.disk.names if name.endswith(DATA_SUFFIX)))
    stage.sim.faults.kill_engine(victim)
    stage.go(2 * SECOND)
    _expect(stage, loading, is_loaded=True)


@played_on(_stage)
def _one_is_away(stage: Stage) -> None:
    late = stage.others(stage.primary())[0]
    _, loading = _begin(stage, but_steps=1 << 20)
    stage.kill(late)
    _go_on(loading)
    stage.go(SECOND)
    stage.acked(stage.rpush())
    stage.start(late)
    _expect(stage, loading, is_loaded=True)


@played_on(_stage)
def _short_of_space(stage: Stage) -> None:
    """Leave only the space reserved for the log. A load is refused if that happens before its upload, not
    after."""
    for but_steps in (1 << 20, 1):
        _, loading = _begin(stage, but_steps=but_steps)
        for machine in stage.others():
            machine.disk.capacity_bytes = machine.disk.bytes_used + 2 * stage.sim.config.segment_bytes
        _go_on(loading)
        _expect(stage, loading, is_loaded=but_steps == 1)
        for machine in stage.others():
            machine.disk.capacity_bytes = PLENTY_BYTES


def _slow_engines() -> Stage:
    return _stage(engine_boot_us=600 * MS, unavailable_wait_us=100 * MS)


@played_on(_slow_engines)
def _clients_wait(stage: Stage) -> None:
    """Check that a blocked client, and a reader on each node, wait for a load instead of failing."""
    primary, loading = _begin(stage, but_steps=2)
    key, blocked = loading.key.decode(), stage.wire(primary)
    blocked.send("BLPOP", f"{key}:jobs", "0")
    readers = [stage.wire(machine) for machine in stage.others()]
    for reader in readers:
        reader.send("READONLY")
    stage.go(50 * MS)
    _go_on(loading)
    stage.go(50 * MS)
    for reader in readers:
        reader.take()
        reader.send("GET", key)
    stage.until(lambda: all(reader.raw for reader in readers), "all readers have a reply")
    for reply in (reader.take() for reader in readers):
        stage.expect(reply.startswith((b"$6\r\nloaded", b"-MOVED")), f"a reader received {reply!r}")
    _expect(stage, loading, is_loaded=True)
    stage.expect(blocked.raw[:6] in (b"", b"-MOVED"), f"the blocked client received {blocked.raw!r}")


@played_on(_slow_engines)
def _clients_wait_in_vain(stage: Stage) -> None:
    """Check that a client waiting for a load that never finishes gets CLUSTERDOWN, not an idle timeout."""
    primary, loading = _begin(stage)
    stage.go(50 * MS)
    stage.kill(*stage.others(primary))
    stage.node(primary).inner.clients.parameters.values["timeout"] = "2"
    reader = stage.wire(primary)
    reader.send("GET", loading.key.decode())
    stage.until(lambda: reader.raw.startswith(b"-CLUSTERDOWN"), "the reader is refused", 40 * SECOND)


def scenario_42_bulk_load() -> list[str]:
    plays = (
        _written_before, _written_between, _written_behind, _snapshot_among_pieces, _snapshot_rots,
        _one_is_away, _short_of_space, _all_or_nothing, _clients_wait, _clients_wait_in_vain,
    )  # fmt: skip
    return [line for play in plays for line in play()]


REGRESSIONS = (
    Regression(
        42,
        "bulk-load",
        "A data file replaces a running shard's data on all members or on none, and discards no write.",
        scenario_42_bulk_load,
    ),
)
