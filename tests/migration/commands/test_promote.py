"""The decisions of `azimuth replication promote` and `status`, against a scripted cluster and source."""

import pytest

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.commands import promote as promote_module
from azimuth.cluster.migration.commands.progress import COPIES_MAX, CatchUpWaiter, read_report
from azimuth.cluster.migration.commands.promote import promote, promote_by_force
from azimuth.cluster.migration.commands.report import summary
from azimuth.cluster.migration.commands.start import cancel
from azimuth.cluster.runtime.pb import admin_pb2
from tests.support.statuses import node_status

ID = "a" * 40


class ScriptedTarget:
    """Two shards that follow one source, and catch up whenever they are polled."""

    def __init__(self):
        self.states = {"0001": "following", "0002": "following"}
        self.offsets = dict.fromkeys(self.states, 100)
        self.offset, self.changes, self.replication_id = 100, 0, ID
        self.is_stuck = self.is_paused = self.refuses_writes = False
        self.config_error = ""
        self.has_copy, self.omissions, self.silent_addresses = True, [], []
        self.before_reading_source = self.after_promoting = lambda: None

    def write(self):
        if not self.is_paused:
            self.offset, self.changes = self.offset + 30, self.changes + 1

    def expire(self):
        self.offset += 20

    def primaries(self):
        return {shard: self._status(shard) for shard in self.states}

    wait_for_primaries = primaries

    def _status(self, shard):
        if self.states[shard] == "following" and not self.is_stuck:
            self.offsets[shard] = self.offset
        source = admin_pb2.SourceProgress(
            slots="0-16383",
            has_copy=self.has_copy,
            replication_id=ID,
            offset=self.offsets[shard],
            source_offset=self.offsets[shard],  # as from a replica, which may be behind its primary
            phase="streaming",
            omissions=self.omissions,
        )
        status = admin_pb2.ReplicationStatus(
            state=self.states[shard], id="1", url="redis://db:1", sources=[source]
        )
        return node_status(node=f"{shard}-001", replication=status)

    def source(self, request=admin_pb2.SourceRequest()):  # noqa: B008  # never changed
        self.before_reading_source()
        self.is_paused = bool(request.pause_ms) or (self.is_paused and not request.unpause)
        info = (
            f"master_replid:{self.replication_id}\nmaster_repl_offset:{self.offset}\n"
            f"rdb_changes_since_last_save:{self.changes}\n"
        )
        server = admin_pb2.SourceServer(slots="0-16383", primary_address="db:1", primary_info=info)
        server.silent_addresses.extend(self.silent_addresses)
        if request.refuse_writes:
            server.refuses_writes = self.refuses_writes = not self.config_error
            server.refusal_problem = self.config_error
        return admin_pb2.SourceReply(accepted=True, servers=[server])

    def change(self, shard, request):
        self._status(shard)
        self.states[shard] = "promoted" if request.action == "promote" else "cancelled"
        self.after_promoting()
        return admin_pb2.ReplicationReply(accepted=True, source=self.source())


@pytest.fixture
def target(monkeypatch):
    monkeypatch.setattr(promote_module, "QUIET_S", 0)
    return ScriptedTarget()


def run(target, pause_s=0, **options):
    return promote(target, pause_s=pause_s, timeout_s=0.01, on_progress=lambda text: None, **options)


def test_expiring_keys_do_not_count_as_writes(target):
    target.before_reading_source = target.after_promoting = target.expire
    assert run(target).is_verified
    assert set(target.states.values()) == {"promoted"}


def test_source_in_use_is_refused_unless_it_is_paused(target):
    target.before_reading_source = target.after_promoting = target.write
    with pytest.raises(AzimuthError, match="clients still write"):
        run(target)
    assert set(target.states.values()) == {"following"} and not target.refuses_writes
    assert run(target, pause_s=600).is_verified
    assert target.is_paused
    assert set(target.offsets.values()) == {target.offset}


@pytest.mark.parametrize("force", [False, True])
def test_source_refuses_writes_before_the_first_shard_is_promoted(target, force):
    target.after_promoting = lambda: target.refuses_writes or pytest.fail("the source accepts writes")
    assert (promote_by_force(target, lambda text: None) if force else run(target)).source_refuses_writes


def test_source_that_cannot_be_made_to_refuse_writes_needs_consent(target):
    target.config_error = "db:1 refuses CONFIG SET"
    with pytest.raises(AzimuthError, match=r"db:1 refuses CONFIG SET.*--allow-writable-source") as caught:
        run(target, pause_s=600)
    assert caught.value.__notes__ == ["Nothing was promoted, and the source is no longer paused"]
    assert set(target.states.values()) == {"following"} and not target.is_paused
    result = run(target, pause_s=600, allow_writable_source=True)
    assert result.is_verified and not result.source_refuses_writes
    assert result.warnings[-1].endswith("so shut it down: db:1 refuses CONFIG SET")


@pytest.mark.parametrize("outcome", ["one of two shards", "no answer", "interrupted"])
def test_failed_promotion_reports_that_a_part_of_the_source_may_refuse_writes(target, outcome):
    def source(request=admin_pb2.SourceRequest()):  # noqa: B008  # never changed
        reply = ScriptedTarget.source(target, request)
        if not request.refuse_writes:
            return reply
        if outcome == "interrupted":
            raise KeyboardInterrupt
        reply.servers.add(refusal_problem="db:2 refuses CONFIG SET")
        return admin_pb2.SourceReply(reason="db:2 does not answer") if outcome == "no answer" else reply

    target.source = source
    with pytest.raises((AzimuthError, KeyboardInterrupt)) as caught:
        run(target)
    assert "may refuse writes; `CONFIG SET min-replicas-to-write 0`" in caught.value.__notes__[0]
    assert set(target.states.values()) == {"following"}


def test_failed_forced_promotion_reports_that_the_source_refuses_writes(target):
    def fail():
        raise AzimuthError("it has no primary")

    target.after_promoting = fail
    with pytest.raises(AzimuthError) as caught:
        promote_by_force(target, lambda text: None)
    assert caught.value.__notes__[-1].startswith("The source refuses writes")


def test_write_during_the_promotion_is_reported(target):
    target.after_promoting = target.write
    result = run(target)
    assert (result.missed_writes, result.is_verified) == (True, False)


def test_promotion_is_not_verified_while_a_possible_primary_is_silent(target):
    target.silent_addresses = ["db:2"]
    result = run(target)
    assert not result.is_verified
    assert result.warnings[0].startswith("db:2 did not answer")


def test_source_is_unpaused_if_the_shards_do_not_catch_up(target):
    def get_stuck_when_paused():
        readings.append(1)
        if len(readings) == 3:
            target.is_stuck = True
            target.write()

    readings, target.before_reading_source = [], get_stuck_when_paused
    with pytest.raises(AzimuthError, match="no progress") as caught:
        run(target, pause_s=600)
    assert caught.value.__notes__ == ["Nothing was promoted, and the source is no longer paused"]
    assert not target.is_paused


def test_shard_that_has_reached_only_a_lagging_replica_is_not_called_caught_up(target):
    target.is_stuck = True
    target.write()
    with pytest.raises(AzimuthError, match=r"no progress .*: 30 bytes behind"):
        run(target, pause_s=600)


def test_offsets_of_another_stream_are_not_compared(target):
    target.replication_id = "b" * 40
    report = read_report(target)
    assert (report["caught_up"], report["lag_bytes"]) == (False, None)
    with pytest.raises(AzimuthError, match="no progress"):
        run(target)


def test_lag_is_measured_against_the_source_s_current_offset(target):
    assert read_report(target)["caught_up"]
    target.is_stuck = True
    target.write()
    report = read_report(target)
    assert (report["state"], report["caught_up"], report["lag_bytes"]) == ("following", False, 30)


@pytest.mark.parametrize("is_written", [False, True])
def test_interrupted_promotion_is_finished_and_names_a_shard_that_is_behind(target, is_written):
    target.states["0001"] = "promoted"
    assert "`azimuth replication promote` again" in read_report(target)["reason"]
    if is_written:
        target.write()
    result = run(target)
    assert result.report["state"] == "promoted"
    assert result.is_verified is not is_written
    assert ["shard 0001" in warning for warning in result.warnings] == [True] * is_written


def test_failed_second_attempt_leaves_the_source_paused_for_the_promoted_shard(target):
    target.states["0001"], target.is_stuck = "promoted", True
    target.write()
    with pytest.raises(AzimuthError, match="no progress") as caught:
        run(target, pause_s=600)
    assert target.is_paused
    assert caught.value.__notes__[0].startswith("Shard 0001 was promoted by an earlier command")


def test_failure_after_the_last_shard_says_that_the_cluster_is_promoted(target):
    def wait_for_primaries():
        if "following" not in target.states.values():
            raise AzimuthError("it has no primary")
        return target.primaries()

    target.wait_for_primaries = wait_for_primaries
    with pytest.raises(AzimuthError) as caught:
        run(target, pause_s=600)
    assert "All shards are promoted" in caught.value.__notes__[0]
    assert "The source refuses writes" in caught.value.__notes__[1]


def test_force_does_not_promote_a_partial_copy(target):
    target.has_copy = False
    with pytest.raises(AzimuthError, match="copy is incomplete"):
        promote_by_force(target, lambda text: None)
    assert set(target.states.values()) == {"following"}


def test_forced_promotion_warns_of_data_that_the_copy_has_left_out(target):
    target.omissions = ["the search indexes"]
    assert "not copied: the search indexes" in promote_by_force(target, lambda text: None).warnings


def test_shard_that_was_added_after_the_promotion_leaves_the_migration_promoted(target):
    run(target)
    target.states["0003"], target.offsets["0003"] = "none", 0
    assert read_report(target)["state"] == "promoted"
    assert not run(target).was_needed


@pytest.mark.parametrize("has_kept_copy", [False, True])
def test_discard_is_refused_if_an_interrupted_cancel_has_kept_the_data_of_a_shard(target, has_kept_copy):
    target.states["0001"], target.has_copy = "cancelled", has_kept_copy
    if has_kept_copy:
        with pytest.raises(AzimuthError, match="shard 0001 was cancelled without --discard"):
            cancel(target, discard=True)
    assert cancel(target, discard=not has_kept_copy)[0]["state"] == "cancelled"


def test_waiting_ends_if_the_copy_keeps_starting_again(target):
    waiter, report = CatchUpWaiter(3600, lambda text: None), read_report(target)
    source = report["shards"][1]["sources"][0]
    for source["copies"] in range(COPIES_MAX):
        waiter.sleep_or_raise(report, 0)
    source["copies"] += 1
    with pytest.raises(AzimuthError, match="client-output-buffer-limit"):
        waiter.sleep_or_raise(report, 0)


@pytest.mark.parametrize("has_copy", [False, True])
def test_stopped_migration_names_the_commands_that_can_follow(target, has_copy):
    target.states["0002"], target.has_copy = "stopped", has_copy
    with pytest.raises(AzimuthError) as caught:
        run(target)
    for text in (summary(read_report(target)), str(caught.value)):
        assert "`azimuth replication start`" in text
        assert ("cancel --discard" in text, "promote --force" in text) == (has_copy, has_copy)
