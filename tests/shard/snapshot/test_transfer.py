"""Tests of snapshot transfer over a network that drops, duplicates, corrupts and reorders messages."""

import random
from collections.abc import Callable
from dataclasses import replace

import google_crc32c
import pytest

from azimuth.cluster.shard.messages import SnapshotChunk, SnapshotFetch, SnapshotMessage, SnapshotOffer
from azimuth.cluster.shard.snapshot import store, transfer
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.shard.snapshot.transfer import (
    GIVE_UP_US,
    PAUSE_US,
    RETRY_US,
    WINDOW,
    SnapshotReceiver,
    SnapshotSender,
    decoded_offer,
)
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.types import Index, NodeId, NullLog, Term
from tests.shard.snapshot.harness import (
    CLUSTER,
    SHARD,
    Disk,
    Files,
    data_of,
    files_of,
    make,
    settle,
    snapshot_of,
)

CHUNK, NOTE = 1000, 5000
SIZE = 50_300
LEADER, OTHER, FOLLOWER = NodeId("0001-001"), NodeId("0001-002"), NodeId("0001-003")


def big(index: int = 20) -> Snapshot:
    return snapshot_of(index, data_of(index, SIZE))


SNAPSHOT = big()


class Network:
    """A simulated network. `fate` returns the delay of each copy of a message, or an empty list to drop
    it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.ends: dict[NodeId, Callable[[NodeId, SnapshotMessage], None]] = {}
        self.fate: Callable[[SnapshotMessage], list[int]] = lambda message: [500]
        self.damage: Callable[[SnapshotMessage], SnapshotMessage] = lambda message: message
        self.log: list[tuple[int, NodeId, NodeId, SnapshotMessage]] = []

    def send(self, sender: NodeId, to: NodeId, message: SnapshotMessage) -> None:
        self.log.append((self.world.now, sender, to, message))
        for delay_us in self.fate(message):
            arrived = self.damage(message)
            self.world.after(delay_us, lambda arrived=arrived: self.deliver(sender, to, arrived))  # type: ignore[misc]

    def deliver(self, sender: NodeId, to: NodeId, message: SnapshotMessage) -> None:
        if to in self.ends:
            self.ends[to](sender, message)

    def fetches(self) -> list[SnapshotFetch]:
        return [message for _, _, _, message in self.log if isinstance(message, SnapshotFetch)]

    def fetched_bytes(self) -> int:
        return sum(fetch.size for fetch in self.fetches())


class Host:
    def __init__(self, network: Network, node: NodeId) -> None:
        self.network = network
        self.node = node
        self.received: list[Snapshot] = []
        self.reserve_bytes = 0
        self.free_bytes: Callable[[], int] = lambda: 1 << 40
        self.timers = 0
        self.timers_most = 0

    def now_us(self) -> int:
        return self.network.world.now

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        assert delay_us > 0

        def fire() -> None:
            self.timers -= 1
            callback()

        self.timers += 1
        self.timers_most = max(self.timers, self.timers_most)
        self.network.world.after(delay_us, fire)

    def send(self, to: NodeId, message: SnapshotMessage) -> None:
        self.network.send(self.node, to, message)

    def has_free_space(self, size: int = 0) -> bool:
        return self.free_bytes() >= self.reserve_bytes

    def on_received(self, snapshot: Snapshot) -> None:
        self.received.append(snapshot)


class Leader:
    """A leader that holds snapshots and answers fetch requests."""

    def __init__(self, network: Network, node: NodeId, *indexes: int) -> None:
        self.files = Files(network.world, Disk(network.world, random.Random(node)))
        self.sender = SnapshotSender(Host(network, node), self.files)
        self.has = {index: big(index) for index in indexes}
        self.read_errors = 0
        for index in indexes:
            make(self.files.disk, self.has[index], data_of(index, SIZE))
        settle(network.world, self.files.disk)
        network.ends[node] = self.on_message

    def on_message(self, sender: NodeId, message: SnapshotMessage) -> None:
        assert isinstance(message, SnapshotFetch)
        self.sender.answer(sender, message, self.has.get(message.index), self.on_read_error)

    def on_read_error(self) -> None:
        self.read_errors += 1


class Bench:
    def __init__(self, seed: int = 1, *, rate_bytes_s: int = 1 << 30) -> None:
        self.world = World(seed)
        self.rng = random.Random(seed)
        self.network = Network(self.world)
        self.leader = Leader(self.network, LEADER, 20)
        self.disk = Disk(self.world, random.Random(seed))
        self.rate = rate_bytes_s
        self.pieces_most = 0
        self.start()

    def start(self) -> None:
        """Start a new incarnation of the follower."""
        self.files = Files(self.world, self.disk)
        self.host = Host(self.network, FOLLOWER)
        self.receiver = SnapshotReceiver(
            self.host, self.files, NullLog(), chunk_bytes=CHUNK, note_bytes=NOTE, rate_bytes_s=self.rate
        )
        self.network.ends[FOLLOWER] = self.on_message

    def on_message(self, sender: NodeId, message: SnapshotMessage) -> None:
        assert isinstance(message, SnapshotChunk)
        self.receiver.on_chunk(sender, message)
        self.pieces_most = max(self.pieces_most, len(self.receiver._waiting))

    def die(self, *, power: bool) -> None:
        self.receiver.abort()
        self.network.ends.pop(FOLLOWER)
        self.disk.on_power_cut() if power else self.disk.on_kill()
        self.start()

    def offer(self, leader: NodeId = LEADER, snapshot: Snapshot = SNAPSHOT) -> None:
        self.receiver.on_offer(leader, snapshot)

    def offering(self, leader: NodeId = LEADER, snapshot: Snapshot = SNAPSHOT) -> None:
        """Repeat the offer until the snapshot is received, as a leader does."""
        if not self.host.received:
            self.offer(leader, snapshot)
            self.world.after(200_000, lambda: self.offering(leader, snapshot))

    def until(self, holds: Callable[[], bool], limit_us: int = 120_000_000) -> None:
        assert holds() or self.world.run_until(self.world.now + limit_us, holds), "it never came to that"

    def until_position(self, position: int) -> None:
        self.until(lambda: self.receiver.position >= position)

    def until_received(self, snapshot: Snapshot = SNAPSHOT, *, limit_us: int = 120_000_000) -> None:
        self.until(lambda: bool(self.host.received), limit_us)
        assert self.host.received == [snapshot]
        self.whole(snapshot)

    def whole(self, snapshot: Snapshot = SNAPSHOT) -> None:
        """Assert that after a power cut the disk holds exactly this snapshot, intact."""
        settle(self.world, self.disk)
        self.disk.on_power_cut()
        self.disk.begin()
        assert store.load(self.disk) == [snapshot]
        store.verify(self.disk, snapshot)
        assert self.disk.list() == files_of(snapshot)
        assert not self.receiver.busy and not self.receiver._waiting

    def idle(self) -> None:
        """Assert that the receiver sends no more requests. Replies to earlier ones may still be in flight."""
        asked = len(self.network.fetches())
        self.world.run_until(self.world.now + 10 * GIVE_UP_US)
        assert len(self.network.fetches()) == asked
        assert not self.receiver.busy and self.host.timers == 0


def test_snapshot_arrives_intact_and_each_byte_is_requested_once() -> None:
    bench = Bench()
    bench.offer()
    bench.until_received()
    assert bench.network.fetched_bytes() == SIZE
    bench.idle()


@pytest.mark.parametrize("seed", range(12))
def test_snapshot_arrives_over_a_faulty_network(seed: int) -> None:
    bench = Bench(seed)
    rng = bench.rng

    def damaged(message: SnapshotMessage) -> SnapshotMessage:
        if isinstance(message, SnapshotChunk) and rng.random() < 0.1:
            cut = rng.randrange(len(message.data))
            return replace(message, data=rng.choice([b"", message.data[:cut], bytes(len(message.data))]))
        return message

    bench.network.fate = lambda message: [
        rng.randrange(1, 100_000) for _ in range(rng.choice((0, 1, 1, 1, 2, 3)))
    ]
    bench.network.damage = damaged
    bench.offering()
    bench.until_received()
    assert bench.pieces_most <= 2 * WINDOW
    assert bench.host.timers_most <= 4
    bench.idle()


def test_damaged_chunk_is_requested_again() -> None:
    bench = Bench()
    left = 3

    def damaged(message: SnapshotMessage) -> SnapshotMessage:
        nonlocal left
        if isinstance(message, SnapshotChunk) and message.position == 7000 and left:
            left -= 1
            return replace(message, data=message.data[:-1] + b"?")
        return message

    bench.network.damage = damaged
    bench.offer()
    bench.until_received()
    assert [fetch.position for fetch in bench.network.fetches()].count(7000) == 4
    assert bench.network.fetched_bytes() == SIZE + 3 * CHUNK  # the other chunks were kept


def test_receiver_backs_off_and_then_gives_up_without_replies() -> None:
    bench = Bench()
    bench.network.fate = lambda message: [500] if message_position(message) < 9000 else []
    bench.offer()
    bench.until(lambda: not bench.receiver.busy)
    asked = [fetch.position for fetch in bench.network.fetches()].count(9000)
    assert 3 <= asked <= 6
    bench.network.fate = lambda message: [500]
    bench.idle()
    before = len(bench.network.fetches())
    bench.offer()
    bench.until_received()
    # Resumed from the noted position
    assert min(fetch.position for fetch in bench.network.fetches()[before:]) == NOTE


def message_position(message: SnapshotMessage) -> int:
    assert not isinstance(message, SnapshotOffer)
    return message.position


def test_persistent_corruption_times_out_like_silence() -> None:
    bench = Bench()
    bench.network.damage = lambda message: (
        replace(message, crc=0) if isinstance(message, SnapshotChunk) else message
    )
    bench.offer()
    bench.until(lambda: not bench.receiver.busy, 2 * GIVE_UP_US)
    assert bench.receiver.position == 0


def test_slow_link_is_not_flooded_with_duplicates() -> None:
    """A chunk takes two seconds, four times the initial timeout."""
    bench = Bench()
    free_us = 0

    def queued(message: SnapshotMessage) -> list[int]:
        nonlocal free_us
        if not isinstance(message, SnapshotChunk):
            return [500]
        free_us = max(free_us, bench.world.now) + 4 * RETRY_US
        return [free_us - bench.world.now]

    bench.network.fate = queued
    bench.offer()
    bench.until_received(limit_us=8 * RETRY_US * SIZE // CHUNK)
    assert bench.network.fetched_bytes() < 2 * SIZE


def test_duplicates_that_no_retry_has_caused_do_not_lengthen_the_timeout() -> None:
    bench, to_lose = Bench(), {10 * CHUNK}

    def doubled(message: SnapshotMessage) -> list[int]:
        if isinstance(message, SnapshotChunk) and message.position in to_lose:
            to_lose.clear()
            return []
        return [500, 600] if isinstance(message, SnapshotChunk) else [500]

    bench.network.fate = doubled
    bench.offer()
    bench.until_received(limit_us=4 * RETRY_US)
    assert not to_lose


def test_transfer_ends_when_the_leader_no_longer_has_the_snapshot() -> None:
    bench = Bench()
    bench.offer()
    bench.until_position(20_000)
    del bench.leader.has[20]
    bench.until(lambda: not bench.receiver.busy)
    assert bench.receiver.position < 30_000
    bench.idle()


def test_missing_or_truncated_file_ends_the_transfer_and_is_reported_on_the_leader() -> None:
    for spoil in (lambda disk: disk.unlink, lambda disk: lambda name: disk.put(name, b"short")):
        bench = Bench()
        bench.offer()
        bench.until_position(20_000)
        spoil(bench.leader.files.disk)(SNAPSHOT.name + ".rdb")
        bench.until(lambda bench=bench: not bench.receiver.busy)  # type: ignore[misc]
        assert bench.leader.read_errors > 0
        bench.idle()


def test_transfer_resumes_from_a_new_leader_with_the_same_file() -> None:
    bench = Bench()
    Leader(bench.network, OTHER, 20)
    bench.offer()
    bench.until_position(20_000)
    bench.network.ends.pop(LEADER)
    bench.offer(OTHER)
    bench.until_received()
    assert bench.network.fetched_bytes() <= SIZE + (WINDOW + 1) * CHUNK


@pytest.mark.parametrize("index", [15, 20, 30])
def test_transfer_restarts_for_a_new_leader_with_another_file(index: int) -> None:
    bench = Bench()
    other = Leader(bench.network, OTHER)
    theirs = snapshot_of(index, data_of(index + 100, SIZE))
    wanted = replace(big(index), sha256=theirs.sha256, crc32c=theirs.crc32c)
    make(other.files.disk, wanted, data_of(index + 100, SIZE))
    settle(bench.world, other.files.disk)
    other.has[index] = wanted
    bench.network.fate = lambda message: [bench.rng.randrange(1, 5_000)]
    bench.offer()
    bench.until_position(20_000)
    bench.offer(OTHER, wanted)
    bench.offer(OTHER, wanted)
    assert bench.receiver.position == 0
    bench.until_received(wanted)
    bench.idle()


def test_newer_offer_from_the_same_leader_does_not_interrupt_a_transfer() -> None:
    bench = Bench()
    bench.leader = Leader(bench.network, LEADER, 20, 30)
    bench.offer()
    bench.until_position(20_000)
    bench.offer(snapshot=big(30))
    assert bench.receiver.snapshot == SNAPSHOT
    bench.leader.has.pop(20)
    bench.until(lambda: not bench.receiver.busy)
    bench.offer(snapshot=big(30))
    bench.until_received(big(30))


def test_chunks_from_a_former_leader_are_ignored() -> None:
    bench = Bench()
    Leader(bench.network, OTHER, 20)
    bench.network.fate = lambda message: [50_000]
    bench.offer()
    bench.until_position(20_000)
    bench.offer(OTHER)
    stale = SnapshotChunk(Index(20), SNAPSHOT.sha256, bench.receiver.position, b"", 0)
    bench.receiver.on_chunk(LEADER, stale)
    bench.receiver.on_chunk(OTHER, replace(stale, sha256="00" * 32))
    assert bench.receiver.busy
    bench.until_received()


def test_nothing_is_requested_while_the_partial_file_is_being_opened() -> None:
    bench = Bench()
    Leader(bench.network, OTHER, 20, 30)
    bench.offer()
    bench.until_position(20_000)
    bench.offer(OTHER, big(30))
    asked = len(bench.network.fetches())
    bench.offer(LEADER, big(30))
    bench.offer(OTHER, big(30))
    assert len(bench.network.fetches()) == asked
    bench.until_received(big(30))


@pytest.mark.parametrize("power", [False, True])
def test_transfer_resumes_from_the_noted_position_after_a_restart(power: bool) -> None:
    for position in range(0, SIZE, 3_300):
        bench = Bench(position + 1)
        bench.offer()
        bench.until_position(position)
        before = len(bench.network.log)
        bench.die(power=power)
        assert not bench.disk.list() or store.load(bench.disk) == []
        bench.offer()
        bench.until_received()
        again = sum(fetch.size for fetch in bench.network.fetches()[before:])
        assert again <= SIZE - position + NOTE + CHUNK


def test_transfer_completes_despite_repeated_crashes() -> None:
    """No crash, at whatever time, leaves a partial snapshot published."""
    for seed in range(8):
        bench = Bench(seed)
        for _ in range(12):
            bench.offer()
            bench.world.run_until(bench.world.now + bench.rng.randrange(1, 60_000))
            if bench.host.received:
                break
            bench.die(power=bench.rng.random() < 0.5)
            bench.disk.begin()
            found = store.load(bench.disk)
            for snapshot in found:
                store.verify(bench.disk, snapshot)
            if found:  # published just before the crash, so the restarted node finds it
                break
        else:
            bench.offer()
            bench.until(lambda bench=bench: bool(bench.host.received))  # type: ignore[misc]
        bench.whole()


def test_corrupt_snapshot_is_dropped_and_not_refetched_at_once() -> None:
    bench = Bench()
    bench.leader.files.disk.names[SNAPSHOT.name + ".rdb"].rot(33_333, 2)
    bench.offering()
    bench.world.run_until(bench.world.now + PAUSE_US)
    assert not bench.host.received and bench.disk.list() == []
    assert bench.network.fetched_bytes() == SIZE
    bench.world.run_until(bench.world.now + 2 * PAUSE_US)
    assert SIZE < bench.network.fetched_bytes() <= 3 * SIZE
    Leader(bench.network, OTHER, 20)
    bench.offer(OTHER)
    bench.until_received()


def test_receiver_pauses_on_a_full_disk_and_succeeds_once_there_is_space() -> None:
    bench = Bench()
    bench.disk.full = True
    bench.offering()
    bench.world.run_until(bench.world.now + 10 * PAUSE_US)
    assert bench.files.calls <= 11
    assert bench.network.fetches() == [] and bench.disk.list() == []
    bench.disk.full = False
    bench.until_received()


def test_transfer_does_not_use_the_space_reserved_for_the_log() -> None:
    bench = Bench()
    bench.host.free_bytes = lambda: bench.disk.free_bytes
    bench.host.reserve_bytes = 10_000
    bench.disk.capacity_bytes = SIZE + 9_000
    bench.offering()
    bench.world.run_until(bench.world.now + 3 * PAUSE_US)
    assert bench.disk.list() == [] and bench.network.fetches() == []
    bench.disk.capacity_bytes += 2_000
    bench.until_received()


@pytest.mark.parametrize("number", range(1, 20))
def test_failed_sync_never_publishes_data_that_is_not_durable(number: int) -> None:
    bench = Bench(number)
    bench.disk.fail_syncs_at = number
    bench.offering()
    bench.until(lambda: bool(bench.host.received))
    bench.disk.fail_syncs_at = 0
    settle(bench.world, bench.disk)
    bench.disk.on_power_cut()
    bench.disk.begin()
    assert store.load(bench.disk) == [SNAPSHOT]
    store.verify(bench.disk, SNAPSHOT)


def test_requests_respect_the_rate_limit_and_timers_do_not_pile_up() -> None:
    rate = 20_000
    bench = Bench(rate_bytes_s=rate)
    began = bench.world.now
    bench.offer()
    bench.until_received()
    asked = 0
    for when, _, _, message in bench.network.log:
        if isinstance(message, SnapshotFetch):
            asked += message.size
            assert asked <= (when - began) * rate // 1_000_000 + CHUNK
    assert bench.network.fetched_bytes() == SIZE  # no duplicates, although chunks arrive slowly
    assert bench.host.timers_most <= 2


def test_late_timers_do_not_reduce_the_rate() -> None:
    rate = 20_000
    bench = Bench(rate_bytes_s=rate)
    call_later = bench.host.call_later
    bench.host.call_later = lambda delay_us, callback: call_later(delay_us + 40_000, callback)
    began = bench.world.now
    bench.offer()
    bench.until(lambda: bench.network.fetched_bytes() == SIZE)
    assert bench.world.now - began < SIZE * 1_000_000 // rate + 100_000


def test_memory_is_bounded_whatever_arrives() -> None:
    bench = Bench()
    bench.network.fate = lambda message: []
    bench.offer()
    bench.until(lambda: bool(bench.network.fetches()))
    data = data_of(20, SIZE)
    for position in [*range(CHUNK, SIZE, CHUNK), *range(1, SIZE, 777)]:
        piece = data[position : position + CHUNK]
        crc = google_crc32c.value(piece)
        bench.on_message(LEADER, SnapshotChunk(Index(20), SNAPSHOT.sha256, position, piece, crc))
    assert 0 < bench.pieces_most < 2 * WINDOW
    bench.network.fate = lambda message: [500]
    bench.until_received()


def test_stale_offers_and_pieces_after_the_end_do_nothing() -> None:
    bench = Bench()
    bench.network.fate = lambda message: [500, 900_000]  # every message comes again, much later
    bench.offer()
    bench.until(lambda: bool(bench.host.received))
    bench.world.run_until(bench.world.now + 2_000_000)
    assert bench.host.received == [SNAPSHOT]
    bench.whole()


def test_download_is_published_only_after_its_check_and_the_leader_is_asked_to_keep_it_meanwhile() -> None:
    bench, checks = Bench(), []
    bench.receiver._check = lambda snapshot, on_checked: checks.append(on_checked)
    bench.offer()
    bench.until(lambda: bool(checks))
    asked = len(bench.network.fetches())
    bench.until(lambda: len(bench.network.fetches()) > asked + 20)
    assert bench.host.received == [] and not set(files_of(SNAPSHOT)) & set(bench.disk.list())
    checks[0]("")
    bench.until_received()


def test_two_followers_at_once() -> None:
    bench = Bench()
    second = NodeId("0001-004")
    host, files = Host(bench.network, second), Files(bench.world, Disk(bench.world, random.Random(9)))
    receiver = SnapshotReceiver(host, files, NullLog(), chunk_bytes=3 * CHUNK, note_bytes=NOTE)
    bench.network.ends[second] = lambda sender, message: receiver.on_chunk(sender, message)  # type: ignore[arg-type]
    bench.offer()
    receiver.on_offer(LEADER, SNAPSHOT)
    bench.until(lambda: bool(host.received))
    store.verify(files.disk, SNAPSHOT)
    bench.until_received()


def test_dropped_transfer_deletes_its_partial_file() -> None:
    bench = Bench()
    bench.offer()
    bench.until_position(20_000)
    bench.receiver.drop()
    bench.idle()
    assert bench.disk.list() == []
    bench.offer()
    bench.until(lambda: bench.receiver._checking)
    bench.receiver.drop()  # ignored, because the file is being verified
    bench.until_received()


@pytest.mark.parametrize(
    "fetch",
    [
        SnapshotFetch(Index(20), SNAPSHOT.sha256, SIZE, 1),
        SnapshotFetch(Index(20), SNAPSHOT.sha256, 1 << 60, 1),
        SnapshotFetch(Index(20), SNAPSHOT.sha256, 0, 0),
        SnapshotFetch(Index(20), SNAPSHOT.sha256, 0, 1 << 31),
        SnapshotFetch(Index(20), "00" * 32, 0, 1),
        SnapshotFetch(Index(21), SNAPSHOT.sha256, 0, 1),
    ],
)
def test_sender_bounds_its_reply_to_any_request(fetch: SnapshotFetch) -> None:
    bench = Bench()
    bench.leader.on_message(FOLLOWER, fetch)
    bench.world.run_until(bench.world.now + 1_000_000)
    sent = [message for _, _, _, message in bench.network.log if isinstance(message, SnapshotChunk)]
    assert all(len(chunk.data) <= transfer.ANSWER_BYTES_MAX for chunk in sent)
    assert bench.leader.read_errors == 0


def test_a_foreign_or_invalid_offer_is_refused() -> None:
    offer = SnapshotOffer(Term(1), SNAPSHOT.encode())
    assert decoded_offer(offer, CLUSTER, SHARD, NullLog()) == SNAPSHOT
    assert decoded_offer(offer, "c2", SHARD, NullLog()) is None
    assert decoded_offer(offer, CLUSTER, "0002", NullLog()) is None
    assert decoded_offer(SnapshotOffer(Term(1), b"{"), CLUSTER, SHARD, NullLog()) is None


def test_aborted_transfer_never_reports_a_snapshot() -> None:
    """Late disk callbacks, chunks and timers must all be ignored."""
    for position in (0, 1, 30_000, SIZE):
        bench = Bench()
        bench.offer()
        bench.until_position(position)
        bench.receiver.abort()
        bench.idle()
        assert bench.host.received == []
