"""Tests that a node compacts its log only behind checked files, ends hung jobs, and frees a full disk."""

from dataclasses import replace

import pytest

from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.runtime.health import snapshot_problems
from azimuth.cluster.shard.messages import SnapshotChunk, SnapshotFetch, SnapshotOffer
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.job import STALL_US
from azimuth.cluster.shard.snapshot.manager import DiskSpace
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST, snapshot_name
from azimuth.cluster.shard.snapshot.store import PART_SUFFIX
from azimuth.cluster.shard.stream import extend_crc
from tests.shard.snapshot.follower import ENTRIES, LEADER, RESERVE_BYTES, Follower
from tests.shard.snapshot.harness import files_of

RETRY_US = 30_000_000
FAILED_CHECKS = [SnapshotInvalid("a bad stream"), CheckIncomplete("no memory")]


class Check:
    """A `DumpCheck` that raises `error`, or passes after `passes` readings of the file."""

    progress = 0

    def __init__(self, error=None, passes=1):
        self.error, self.passes, self.fed = error, passes, b""

    def feed(self, data):
        self.fed += data

    def finish(self):
        self.passes -= 1
        if self.error is not None and not self.passes:
            raise self.error
        return not self.passes

    def close(self): ...


class Forks:
    """The `EngineForks` of a follower. A fork fails with `error`, and never ends while `hangs` is set."""

    def __init__(self):
        self.follower = Follower(forks=self, check_copy=lambda snapshot: self.new_check(snapshot.offset))
        self.follower.snapshots._policy = replace(self.follower.snapshots._policy, retry_us=RETRY_US)
        self.new_check = lambda offset: Check()
        self.error, self.hangs, self.count, self.name = "", False, 0, ""

    def fork_dump(self, name, on_forked, on_dumped):
        follower, self.name = self.follower, name
        self.count += 1
        follower.call_soon(lambda: on_forked(follower.node.replica.applied_offset))
        if self.error:
            follower.call_later(100, lambda: on_dumped(self.error))
        elif not self.hangs:
            follower.call_later(20, lambda: follower.engines[0].dump(name, on_dumped))

    def cancel_dump(self): ...

    def has_memory_for_replay(self, snapshot_bytes):
        return False


def wait(follower, duration_us):
    """Let time pass while the leader sends heartbeats."""
    for _ in range(duration_us // 100_000):
        follower.run_for(100_000)
        follower.tell(follower.told)


def leave_free(follower, size):
    follower.disk.capacity_bytes = follower.disk.bytes_used + size


@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("error", FAILED_CHECKS, ids=["failed", "incomplete"])
def test_log_is_kept_unless_the_check_has_passed(error, passes):
    forks = Forks()
    follower, forks.new_check = forks.follower, lambda offset: Check(error, passes)
    follower.tell(60)
    follower.until(lambda: follower.snapshots.failures == 1)
    assert (follower.snapshots.kept, follower.storage.first_index) == ([], 1)
    assert str(error) in snapshot_problems(follower.node)[0]


def test_check_that_needs_a_second_pass_gets_the_whole_file_again():
    forks, check = Forks(), Check(passes=2)
    forks.new_check = lambda offset: check
    forks.follower.snapshot()
    newest = forks.follower.snapshots.newest
    assert check.fed == 2 * forks.follower.disk.open(newest.name + ".rdb").read(0, newest.size)


def serve(sender, follower):
    """Answer the follower's requests for chunks from the sender's newest snapshot."""

    def send(to, message):
        if isinstance(message, SnapshotFetch):
            data = store.read_chunk(sender.disk, sender.snapshots.newest, message.position, message.size)
            chunk = SnapshotChunk(message.index, message.sha256, message.position, data, extend_crc(0, data))
            follower.call_soon(lambda: follower.node.on_peer_messages(LEADER, [chunk]))

    follower.send = send


@pytest.mark.parametrize("has_engine", [True, False], ids=["replica", "journal"])
@pytest.mark.parametrize("has_digest", [True, False])
@pytest.mark.parametrize("error", [None, *FAILED_CHECKS], ids=["passed", "failed", "incomplete"])
def test_leaders_snapshot_replaces_the_log_only_after_the_followers_check(error, has_digest, has_engine):
    class UnpublishedCheck(Check):
        def finish(self):
            assert not any(name.endswith(".json") for name in follower.disk.list()), "a restart would use it"
            return super().finish()

    sender, requests = Follower(), []
    follower = Follower(check_copy=lambda snapshot: UnpublishedCheck(error), has_engine=has_engine)
    follower.snapshots._policy = replace(follower.snapshots._policy, retry_us=RETRY_US)
    follower.node.snapshot_copies.request_new = requests.append
    sender.snapshot()
    newest = sender.snapshots.newest
    offered = newest if has_digest else replace(newest, digest=NO_DIGEST)
    follower.tell(10)
    serve(sender, follower)
    for _ in range(10):
        follower.node.on_peer_messages(LEADER, [SnapshotOffer(1, offered.encode())])
        follower.run_for(50_000)
    if error is None or isinstance(error, CheckIncomplete):
        assert (follower.snapshots.kept, follower.storage.first_index) == ([offered], offered.index + 1)
    else:
        assert (follower.storage.first_index, follower.storage.last_index) == (1, 10)
        assert [name for name in follower.disk.list() if not name.endswith(".bad")] == []
        assert str(error) in snapshot_problems(follower.node)[0] and requests == [offered.index]


@pytest.mark.parametrize("error", [None, *FAILED_CHECKS], ids=["passed", "failed", "incomplete"])
def test_copy_counts_only_after_its_own_check(error):
    sender, forks = Follower(), Forks()
    sender.snapshot()
    copy, follower = replace(sender.snapshots.newest, digest=NO_DIGEST), forks.follower
    forks.error, forks.new_check = "no memory", lambda offset: Check(error)
    follower.tell(sender.told)
    follower.until(lambda: follower.snapshots.failures == 1)
    follower.snapshots._copy = copy
    serve(sender, follower)
    follower.snapshots.receiver.on_offer(LEADER, copy)
    follower.node.raft.leader = None  # so the sender's own check is no proof
    wait(follower, 1_000_000)
    assert follower.snapshots.kept == ([] if error else [copy])
    assert [name for name in follower.disk.list() if not name.endswith(".bad")] == files_of(
        *follower.snapshots.kept
    )
    assert bool(snapshot_problems(follower.node)) == bool(error)


def test_fork_fails_when_its_file_stops_growing():
    forks = Forks()
    follower, forks.hangs = forks.follower, True
    follower.tell(60)
    follower.until(lambda: forks.count == 1)
    for size in range(1, 5):
        follower.disk.put(forks.name, bytes(size))
        wait(follower, STALL_US // 2)
    assert follower.snapshots.failures == 0
    wait(follower, STALL_US)
    assert snapshot_problems(follower.node) == ["its last snapshot failed (it made no progress for 30 s)"]


def test_overdue_log_is_reported_although_no_snapshot_has_failed():
    forks = Forks()
    follower, forks.hangs = forks.follower, True
    follower.snapshots._policy = replace(follower.snapshots._policy, retry_us=1_000_000)
    follower.tell(400)
    wait(follower, 500_000)
    assert snapshot_problems(follower.node) == []
    wait(follower, 1_000_000)
    assert "overdue" in snapshot_problems(follower.node)[0]


def test_requests_of_followers_respect_the_delay_after_a_failure():
    forks, reasons = Forks(), []
    follower, forks.error = forks.follower, "no memory"
    follower.tell(10)
    follower.until(follower.in_step)
    for _ in range(5):
        follower.snapshots.take(lambda snapshot, reason: reasons.append(reason), needs_digest=False)
        wait(follower, 500_000)
    assert forks.count == 1 and len(reasons) == 5 and all("no memory" in reason for reason in reasons)
    follower.snapshots.take(lambda snapshot, reason: None, needs_digest=False, is_urgent=True)
    follower.until(lambda: forks.count == 2)


@pytest.mark.parametrize("is_urgent", [False, True])
def test_only_an_urgent_request_cancels_a_running_copy(is_urgent):
    sender, follower = Follower(), Forks().follower
    sender.snapshot()
    snapshots = follower.snapshots
    snapshots._copy = sender.snapshots.newest
    snapshots.receiver.on_offer(LEADER, snapshots._copy)
    snapshots.take(lambda snapshot, reason: None, needs_digest=False, is_urgent=is_urgent)
    assert snapshots.is_copying != is_urgent


def test_held_snapshot_is_deleted_only_when_the_next_one_has_no_room():
    follower = Forks().follower
    follower.snapshot()
    held = follower.snapshots.newest
    follower.snapshots.hold(held)
    for _ in range(3):
        follower.snapshot()
    assert held in follower.snapshots.kept
    leave_free(follower, RESERVE_BYTES)
    follower.snapshot()
    assert held not in follower.snapshots.kept
    follower.snapshots.reverify(held)  # as its reader does
    follower.snapshots.release(held)
    wait(follower, 100_000)
    assert not follower.log.errors


def without_room(free_bytes):
    """Return a follower whose due snapshot does not fit, because only `free_bytes(size)` are free. `size` is
    that of its last snapshot."""
    follower = Forks().follower
    follower.node.disk_guard.enable(None)
    follower.snapshot()
    assert follower.node.disk_guard.space is DiskSpace.AMPLE
    leave_free(follower, free_bytes(follower.snapshots.newest.size))
    follower.tell(follower.told + 100)
    follower.until(lambda: follower.node.disk_guard.space is DiskSpace.FULL)
    return follower


def test_snapshot_on_a_full_disk_may_use_the_reserve():
    follower = without_room(lambda size: size + RESERVE_BYTES // 2)
    follower.until(lambda: follower.snapshots.made >= 2)
    follower.until(lambda: follower.storage.first_index == follower.snapshots.newest.index + 1)


def test_size_of_the_next_snapshot_follows_the_present_data():
    follower = without_room(lambda size: size // 2)
    wait(follower, 3_000_000)
    snapshots, size = follower.snapshots, follower.snapshots.newest.size
    assert snapshots.made == 1 and not snapshots._may_begin(follower.now_us())
    snapshots.data_bytes = size // 16
    assert snapshots._may_begin(follower.now_us())


@pytest.mark.parametrize("measured", [1, 2**64 - 14_472])
def test_emptied_engine_may_begin_a_snapshot_even_if_its_measurement_underflows(measured):
    follower = without_room(lambda size: size // 2)
    wait(follower, 3_000_000)
    follower.node.disk_guard._on_info(b"used_memory_dataset:%d\r\n" % measured)
    assert follower.snapshots._may_begin(follower.now_us())


def test_keys_that_were_deleted_during_the_last_snapshot_lower_the_estimate_too():
    follower = without_room(lambda size: size // 2)
    wait(follower, 3_000_000)
    snapshots = follower.snapshots
    snapshots.data_bytes = snapshots._estimated_data_bytes = snapshots.newest.size // 16
    assert snapshots._may_begin(follower.now_us())


def test_snapshot_that_a_follower_cannot_continue_without_may_use_the_reserve():
    sender, follower = Follower(), Forks().follower
    sender.snapshot()
    offered, guard = sender.snapshots.newest, follower.node.disk_guard
    guard.enable(None)
    follower.tell(1)
    leave_free(follower, offered.size + RESERVE_BYTES * 7 // 8)
    for _ in range(4):
        follower.node.on_peer_messages(LEADER, [SnapshotOffer(1, offered.encode())])
        wait(follower, 600_000)
        assert guard.space is DiskSpace.FULL
    assert follower.snapshots.receiver.snapshot == offered


SEGMENT_BYTES = RESERVE_BYTES // 2


def with_log_room(room_bytes):
    """Return a follower whose log needs a new segment for more than `room_bytes`, and its forks."""
    forks = Forks()
    follower = forks.follower
    follower.node.disk_guard.enable(None)
    follower.snapshot()
    follower.snapshots._missing_log_bytes = lambda entries, more_bytes: (
        SEGMENT_BYTES * (sum(len(entry.payload) + 1 for entry in entries) + more_bytes > room_bytes)
    )
    return follower, forks


def start_job_on_a_full_disk(follower, forks, free_bytes):
    forks.hangs = True
    follower.snapshots._expected_bytes = lambda: 0
    follower.tell(follower.told + 5)
    leave_free(follower, free_bytes)
    follower.until(lambda: follower.snapshots.job is not None)


@pytest.mark.parametrize(
    ("room_segments", "free_segments", "kept_segments"),
    [(0.6, 1.2, 0), (0.4, 1.2, 1), (0.4, 0.9, 0)],  # in the last case, only a snapshot can make room
)
def test_job_on_a_full_disk_leaves_the_log_half_a_segment(room_segments, free_segments, kept_segments):
    follower, forks = with_log_room(room_segments * SEGMENT_BYTES)
    start_job_on_a_full_disk(follower, forks, int(free_segments * SEGMENT_BYTES))
    assert follower.snapshots.job_reserve_bytes // SEGMENT_BYTES == kept_segments


def test_follower_does_not_count_on_space_that_its_job_may_take():
    follower, forks = with_log_room(0.6 * SEGMENT_BYTES)
    start_job_on_a_full_disk(follower, forks, int(1.2 * SEGMENT_BYTES))
    assert follower.snapshots.has_room_for(ENTRIES[:1])
    assert not follower.snapshots.has_room_for(ENTRIES[:100])
    follower.snapshots.job.abort()
    follower.snapshots.job = None
    assert follower.snapshots.has_room_for(ENTRIES[:100])


def test_follower_without_room_drops_entries_until_there_is_room():
    follower, _ = with_log_room(0)
    raft, guard, last, requests = follower.node.raft, follower.node.disk_guard, follower.told, []
    guard._request_snapshot = requests.append
    leave_free(follower, SEGMENT_BYTES - 1)
    for _ in range(30):
        follower.tell(last + 1)
        follower.told = last
        wait(follower, 100_000)
    assert (raft.last_index, raft.leader) == (last, LEADER)
    assert set(requests) == {last} and "no room for the log" in guard.problems()[0]

    leave_free(follower, 100 * RESERVE_BYTES)
    follower.tell(last + 1)
    wait(follower, 3_000_000)
    assert raft.last_index == last + 1 and guard.problems() == []


def test_received_snapshot_is_not_installed_if_the_native_path_has_committed_its_entries():
    follower = Forks().follower
    follower.snapshot()
    raft, snapshot = follower.node.raft, follower.snapshots.newest
    committed, raft.log.commit_index = raft.commit_index, snapshot.index - 1

    def reclaim():
        raft.log.commit_index, raft.reclaim = committed, None

    raft.reclaim = reclaim
    follower.snapshots.on_received(snapshot)
    assert not follower.node.installing and raft.commit_index == committed


def test_full_disk_deletes_the_replaced_log_and_an_overtaken_download():
    follower, compacted = Forks().follower, []
    follower.node.disk_guard.enable(None)
    follower.snapshot()
    snapshot = follower.snapshots.newest
    follower.node.install_snapshot(snapshot)
    follower.storage.compact(snapshot.index)
    follower.compact = compacted.append
    wait(follower, 100_000)
    follower.tell(follower.told + 1)
    overtaken, needed = (snapshot_name(follower.told + ahead) + PART_SUFFIX for ahead in (0, 1))
    for name in (overtaken, needed):
        follower.disk.create(name, 100).close()
    leave_free(follower, 0)
    wait(follower, 500_000)
    assert compacted == [snapshot.index]
    assert follower.disk.list() == [*files_of(snapshot), needed]


@pytest.mark.parametrize("has_leader", [True, False])
def test_node_that_starts_on_a_full_disk_deletes_its_older_snapshot_and_log(has_leader):
    earlier = Follower()
    earlier.snapshot()
    newest = earlier.snapshot()
    follower = Follower(restarts=earlier)
    assert len(follower.snapshots.kept) == 2
    if has_leader:
        follower.until(follower.in_step)
    leave_free(follower, 0)
    follower.node.disk_guard.enable(None)
    follower.run_for(200_000)
    assert [one.index for one in follower.snapshots.kept] == [newest]
    assert follower.storage.first_index == newest + 1


@pytest.mark.parametrize("has_move_ended", [False, True])
def test_snapshot_waits_for_the_end_of_an_incoming_move_unless_the_log_is_very_long(
    has_move_ended, monkeypatch
):
    monkeypatch.setattr("azimuth.cluster.node.node.Node.has_arriving_slots", True)
    follower = Forks().follower
    follower.tell(400)
    follower.run_for(500_000)
    assert follower.snapshots.newest is None and not snapshot_problems(follower.node)
    if has_move_ended:
        monkeypatch.undo()
    else:
        follower.tell(1_200)
    follower.until(lambda: follower.snapshots.newest is not None)
