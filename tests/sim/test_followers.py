"""PSYNC and the reader of the committed log in the simulator: under random faults, and in scripted cases."""

from dataclasses import replace

import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.node.psync import client as client_module
from azimuth.cluster.node.psync import server
from azimuth.cluster.scenario.checkers.psync import check_data, check_snapshot, check_stream
from azimuth.cluster.shard.log_reader import LOG_START, DataReplaced, LogPositionGone
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.restore import Loading
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import SECOND, SHARD, Stage, Wire
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

PING = pack([b"PING"])


def make_stage(**settings: object) -> Stage:
    return Stage("register", **{"snapshot_bytes": 2_000, "segment_bytes": 8_192, **settings})


def committed(stage: Stage) -> bytes:
    return bytes(stage.sim.safety.shards[SHARD].stream)


def psync(stage: Stage, machine: Machine, offset: int | None = None, *before: tuple[str, ...]) -> Wire:
    """Send `before` and then PSYNC on a new connection. Without `offset`, ask for a full sync."""
    node = stage.node(machine).inner
    assert stage.until(lambda: node.history.origin_id() is not None, "the log has its history id")
    wire = stage.wire(machine)
    for words in before:
        wire.send(*words)
    replication_id = node.psync.info_fields()["master_replid"]
    wire.send("PSYNC", *(("?", "-1") if offset is None else (replication_id, str(offset + 1))))
    return wire


def answer(stage: Stage, wire: Wire, within_us: int = 20 * SECOND) -> bytes:
    """Wait for the reply to PSYNC, remove it from `wire.raw`, and return it."""
    assert stage.until(lambda: b"\r\n" in wire.raw.replace(b"+OK\r\n", b""), "a reply", within_us)
    line, _, wire.raw = wire.raw.replace(b"+OK\r\n", b"").lstrip(b"\n").partition(b"\r\n")
    return line


def followers_at(stage: Stage, machine: Machine) -> int:
    return stage.node(machine).inner.psync.counters()["followers"]


def write_until(stage: Stage, condition) -> None:
    for _ in range(300):
        if condition():
            return
        stage.acked(stage.set())
        stage.go(SECOND // 40)  # so that snapshots keep up with the writes
    raise AssertionError("the condition never came true")


def load_file(stage: Stage) -> None:
    before = len(stage.sim.safety.shards[SHARD].loads)
    Loading(stage.sim, stage.primary()).go_on(1_000)
    assert stage.until(lambda: len(stage.sim.safety.shards[SHARD].loads) > before, "the file is loaded")
    stage.go(SECOND)
    stage.settle()


@pytest.mark.parametrize("seed", seeds(1, 10))
def test_followers_get_exactly_the_committed_stream_under_all_faults(seed: int) -> None:
    config = swarm.draw_base_config(seed, draws_routers=False)
    sim = Simulation(replace(config, followers=3, snapshot_bytes=config.snapshot_bytes or 1_000))
    assert sim.run().violations == []
    assert [follower.full_syncs > 0 for follower in sim.followers] == [True] * 3


def test_checker_finds_uncommitted_data_gaps_repeats_and_stale_snapshots() -> None:
    assert check_stream("n", b"abcdef", 2, b"cd") == check_snapshot("n", 4, 4, 6) == []
    for offset, data in ((4, b"efg"), (2, b"de"), (2, b"bc")):
        assert check_stream("n", b"abcdef", offset, data)
    assert check_snapshot("n", 3, 4, 6) and check_snapshot("n", 7, 4, 6) and check_data("s", 1, "a", "b")


@pytest.mark.parametrize("native", [True, False], ids=["native", "python"])
def test_deposed_primary_sends_no_uncommitted_write_and_its_follower_resumes_elsewhere(native: bool) -> None:
    stage = make_stage(native=native)

    def script() -> None:
        stage.acked(stage.set())
        old, start = stage.primary(), len(committed(stage))
        wire = psync(stage, old, start)
        assert answer(stage, wire) == b"+CONTINUE"
        stage.acked(stage.set())
        stage.isolate(old)
        stage.set(at=old)
        stage.acked(stage.set(at=stage.primary(but=old)))
        assert stage.until(lambda: not followers_at(stage, old), "the follower is dropped", 15 * SECOND)
        assert wire.raw and committed(stage)[start:].startswith(wire.raw)
        assert answer(stage, psync(stage, old)).startswith(b"-NOMASTERLINK")

        offset = start + len(wire.raw)
        wire = psync(stage, stage.primary(but=old), offset)
        assert answer(stage, wire) == b"+CONTINUE"
        assert stage.until(lambda: wire.raw == committed(stage)[offset:] != b"", "the rest arrives")

    assert stage.play(script) == []


def test_lagging_replica_answers_only_after_it_has_the_acknowledged_writes() -> None:
    stage = make_stage()

    def script() -> None:
        primary = stage.primary()
        lagging = stage.others(primary)[0]
        assert answer(stage, psync(stage, lagging)).startswith(b"+FULLRESYNC")  # an answer to an old probe
        stage.isolate(lagging)
        stage.acked(stage.set(at=primary))
        offset = len(committed(stage))
        full, partial = psync(stage, lagging), psync(stage, lagging, offset)
        stage.go(SECOND)
        assert full.raw == partial.raw == b""
        stage.heal()
        assert int(answer(stage, full).split()[2]) >= offset
        assert answer(stage, partial) == b"+CONTINUE"

    assert stage.play(script) == []


def test_replica_that_misses_entries_waits_for_the_index_in_the_primarys_answer() -> None:
    stage = make_stage()

    def script() -> None:
        primary = stage.primary()
        slow = stage.others(primary)[0]
        stage.acked(stage.set(at=primary))
        stage.settle()
        node = stage.node(slow)
        receive = node.on_message
        node.on_message = lambda sender, message: (
            None if getattr(message, "entries", ()) else receive(sender, message)
        )
        stage.acked(stage.set(at=primary))
        offset, wire = len(committed(stage)), psync(stage, slow)
        stage.go(SECOND)
        node.on_message = receive
        assert int(answer(stage, wire).split()[2]) >= offset

    assert stage.play(script) == []


def test_every_offset_in_the_log_resumes_after_a_restart_and_no_other_does() -> None:
    """After a restart, the node has no index of the offsets before its newest snapshot."""
    stage = make_stage()

    def script() -> None:
        machine = stage.others(stage.primary())[0]
        write_until(stage, lambda: stage.raft(machine).first_index > 1)
        stage.kill(machine)
        stage.start(machine)
        stage.settle()
        inner, stream = stage.node(machine).inner, committed(stage)
        oldest, newest = inner.snapshots.kept[0].offset, inner.snapshots.kept[-1].offset
        assert oldest < newest
        for offset in [*range(oldest, len(stream), 37), len(stream)]:
            reader, data = inner.committed_log.read_from(offset), b""
            while not reader.has_caught_up:
                data += reader.read_effects(300)
            reader.close()
            assert data == stream[offset:]
        assert answer(stage, psync(stage, machine, -1)).startswith(b"+FULLRESYNC")
        assert answer(stage, psync(stage, machine, len(stream) + 1)).startswith(b"-NOMASTERLINK")
        wire = stage.wire(machine)
        wire.send("PSYNC", "f" * 40, str(len(stream) + 1))
        assert answer(stage, wire).startswith(b"+FULLRESYNC")

    assert stage.play(script) == []


def test_reader_refuses_a_position_from_another_log() -> None:
    stage = make_stage()

    def script() -> None:
        stage.acked(stage.set())
        log = stage.node(stage.primary()).inner.committed_log
        reader = log.read_after(LOG_START)
        assert reader.read_effects() == committed(stage)
        stage.acked(stage.set())
        stage.settle()
        position = reader.position
        for foreign in (replace(position, crc=1), replace(position, term=99), replace(position, offset=1)):
            with pytest.raises(LogPositionGone, match="another log"):
                log.read_after(foreign).read()

    assert stage.play(script) == []


def test_stalled_follower_holds_back_a_limited_amount_of_log() -> None:
    stage = make_stage(snapshot_bytes=1_000)

    def script() -> None:
        primary = stage.primary()
        inner, wire = stage.node(primary).inner, psync(stage, primary, 0)
        assert answer(stage, wire) == b"+CONTINUE"
        wire._session.set_backpressure(True)
        write_until(stage, lambda: inner.snapshots.made >= 4)
        assert wire.raw == b"" and followers_at(stage, primary) == 1
        wire._session.set_backpressure(False)
        assert stage.until(lambda: wire.raw == committed(stage), "nothing is missing")

        wire._session.set_backpressure(True)
        start = len(committed(stage))
        write_until(stage, lambda: not followers_at(stage, primary))
        assert len(committed(stage)) - start < 10 * 1_000
        assert inner.committed_log.positions() == []
        assert answer(stage, psync(stage, primary, start)).startswith(b"+FULLRESYNC")

    assert stage.play(script) == []


def test_stalled_download_releases_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "DOWNLOAD_TIMEOUT_US", SECOND)
    stage = make_stage()

    def script() -> None:
        primary = stage.primary()
        inner, wire = stage.node(primary).inner, psync(stage, primary)
        wire._session.set_backpressure(True)
        assert answer(stage, wire).startswith(b"+FULLRESYNC")
        snapshot = inner.snapshots.newest
        assert stage.until(lambda: not followers_at(stage, primary), "the follower is dropped")
        write_until(stage, lambda: snapshot not in inner.snapshots.kept)

    assert stage.play(script) == []


def test_damaged_snapshot_is_never_sent_completely() -> None:
    stage = make_stage(chunk_bytes=20)

    def script() -> None:
        primary = stage.primary()
        stage.acked(stage.set())
        snapshots, wire = stage.node(primary).inner.snapshots, psync(stage, primary)
        wire._session.set_backpressure(True)
        assert answer(stage, wire).startswith(b"+FULLRESYNC")
        snapshot = snapshots.newest
        primary.disk.rot_file(
            next(name for name in primary.disk.list() if name.endswith(snapshot.name + ".rdb"))
        )
        wire._session.set_backpressure(False)
        assert stage.until(lambda: not followers_at(stage, primary), "the follower is dropped")
        assert len(wire.raw.partition(b"\r\n")[2]) < snapshot.size
        assert stage.until(lambda: snapshot not in snapshots.kept, "the snapshot is quarantined")

    assert stage.play(script) == []


def test_stream_ends_at_a_restore_and_the_old_offset_gets_a_full_sync() -> None:
    stage = make_stage()

    def script() -> None:
        stage.acked(stage.set())
        machine, offset = stage.others(stage.primary())[0], len(committed(stage))
        stage.settle()
        reader = stage.node(machine).inner.committed_log.read_from(offset)
        wire = psync(stage, machine, offset)
        assert answer(stage, wire) == b"+CONTINUE"
        load_file(stage)
        stage.acked(stage.set())
        assert wire.raw == b"" and not followers_at(stage, machine)
        with pytest.raises(DataReplaced):
            while not reader.has_caught_up:
                assert reader.read_effects() == b""
        assert answer(stage, psync(stage, machine, offset)).startswith(b"+FULLRESYNC")

    assert stage.play(script) == []


def test_idle_shard_writes_keepalives_only_while_it_has_a_follower() -> None:
    stage = make_stage(native=True, snapshot_bytes=1 << 20)

    def script() -> None:
        primary = stage.primary()
        replica = stage.others(primary)[0]
        wire = psync(stage, replica, 0)
        assert answer(stage, wire) == b"+CONTINUE"
        assert stage.until(lambda: wire.raw == committed(stage) == 6 * PING, "keep-alives", 15 * SECOND)
        replica.process.disconnect(wire._session)
        stage.go(3 * SECOND)
        assert committed(stage) == 6 * PING

    assert stage.play(script) == []


def test_follower_does_not_take_the_log_from_the_native_path() -> None:
    stage = make_stage(native=True, snapshot_bytes=1 << 20)
    if not stage.sim.config.uses_native_path:
        pytest.skip("the C extension is not built")

    def script() -> None:
        primary = stage.primary()
        stage.go(SECOND)
        manager = stage.node(primary).inner.handoff_manager
        handoff = manager._handoff
        assert handoff is not None
        wire = psync(stage, primary, 0)
        for _ in range(20):
            stage.acked(stage.set())
        stage.go(SECOND // 20)
        assert wire.raw == b"+CONTINUE\r\n" + committed(stage)
        assert manager._handoff is handoff

    assert stage.play(script) == []


def test_follower_that_named_its_slots_is_stopped_before_moved_keys_are_deleted() -> None:
    stage = make_stage(shards=2)

    def script() -> None:
        primary = stage.primary()
        stage.acked(stage.set())
        slots = ("REPLCONF", "slots", ",".join(stage.node(primary).inner.moves.owned()))
        fixed, ordinary = psync(stage, primary, 0, slots), psync(stage, primary, 0)
        assert answer(stage, fixed) == answer(stage, ordinary) == b"+CONTINUE"
        stage.node(primary).move_slots([key_slot(stage.key("register").encode())], stage.sim.shards[1])
        assert stage.until(lambda: b"UNLINK" in ordinary.raw, "the moved key is deleted")
        assert b"UNLINK" not in fixed.raw and followers_at(stage, primary) == 1
        assert answer(stage, psync(stage, primary, len(fixed.raw), slots)).startswith(b"-SLOTSMOVED")

    assert stage.play(script) == []


@pytest.mark.parametrize("revoked", ["&* +@all", "~* &* +@all -psync"])
def test_follower_gets_nothing_after_its_right_is_revoked(revoked: str) -> None:
    stage = make_stage(users=True)

    def script() -> None:
        primary = stage.primary()
        users = stage.node(primary).inner.users

        def set_rules(rules: str) -> None:
            access = Access(users.access.version + 1, {**users.access.users, "copier": User("copier", rules)})
            stage.node(primary).propose_access(access)
            assert stage.until(lambda: users.access == access, "the change commits")

        set_rules("~* +@all")
        login = ("AUTH", "copier", "any")
        wire = psync(stage, primary, 0, login)
        assert answer(stage, wire) == b"+CONTINUE"
        publisher = stage.wire(primary)
        publisher.send("AUTH", "writer", "password-of-a-test-cluster")
        publisher.send("PUBLISH", "channel", "secret")
        assert stage.until(
            lambda: wire.raw.endswith(b"$7\r\n-------\r\n$6\r\n------\r\n"), "a masked message"
        )
        set_rules(revoked)
        wire.take()
        stage.acked(stage.set())
        assert stage.until(lambda: not followers_at(stage, primary), "the follower is dropped")
        assert wire.raw == b""
        assert answer(stage, psync(stage, primary, 0, login)).startswith(b"-NOPERM")

    assert stage.play(script) == []


def test_invalid_requests_are_refused_and_leave_the_connection_usable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "CLIENTS_MAX", 1)
    stage = make_stage()

    def script() -> None:
        primary = stage.primary()
        wire, follower = stage.wire(primary), psync(stage, primary, 0)
        for command, error in {
            "REPLCONF capa": b"syntax error",
            "REPLCONF listening-port 70000": b"out of range",
            "REPLCONF ip-address a,b": b"not a host name",
            "REPLCONF rdb-filter-only keys": b"Unrecognized rdb-filter-only",
            "REPLCONF rdb-channel 1": b"Unrecognized REPLCONF option",
            "REPLCONF slots 5-1": b"not within",
            "PSYNC ? x": b"not an integer",
            "PSYNC ? 1 FAILOVER": b"cannot become the primary",
            "SYNC": b"max number of followers",
        }.items():
            wire.send(*command.split())
            assert error in answer(stage, wire)
        for command in ("REPLCONF ACK 1", "MULTI", "REPLCONF ACK 1"):
            wire.send(*command.split())
        assert b"not allowed inside a transaction" in answer(stage, wire)

        assert answer(stage, follower) == b"+CONTINUE"
        for command in ("PING", "GET key", "NONSENSE", "SYNC", f"REPLCONF ACK {-(2**63)}"):
            follower.send(*command.split())
        assert stage.node(primary).inner.psync.counters()["follower_lag_bytes"] == 0
        stage.acked(stage.set())
        assert stage.until(lambda: follower.raw == committed(stage), "the stream has no replies in it")

    assert stage.play(script) == []


def test_large_entries_for_stalled_followers_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "TURN_BYTES", 300)
    monkeypatch.setattr(server, "BUFFERED_BYTES_MAX", 5_000)
    stage = make_stage()

    def script() -> None:
        primary = stage.primary()
        wires = [psync(stage, primary, 0) for _ in range(3)]
        assert [answer(stage, wire) for wire in wires] == [b"+CONTINUE"] * 3
        stage.wire(primary).send("SET", "large", "x" * 2_000)
        assert stage.until(
            lambda: [wire.raw for wire in wires].count(committed(stage) or None) == 2, "two have it"
        )
        assert followers_at(stage, primary) == 2

    assert stage.play(script) == []
