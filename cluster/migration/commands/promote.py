"""`azimuth replication promote`: ends a migration without losing a write, or says what may be lost.

1. Wait until the copy is complete and the lag is small.
2. Make sure that no client writes to the source: pause it, or else observe that it is quiet.
3. Wait until every shard has committed the source's offsets.
4. Make the source refuse writes. If that fails, continue only with the operator's consent.
5. Promote the shards, and check that the source has not been written to since step 2.

The source's offset cannot show whether clients write, because keep-alives and expiring keys advance it too.
Its counter of changes (`rdb_changes_since_last_save`) ignores those.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.migration.commands.preflight import check_hash_fields
from azimuth.cluster.migration.commands.progress import CatchUpWaiter, wait_until_caught_up
from azimuth.cluster.migration.commands.report import (
    Goals,
    Primaries,
    Report,
    describe,
    goals_of,
    has_reached,
    lag_text,
    omission_warnings,
    options_after_stop,
    source_problem,
    summary,
)
from azimuth.cluster.migration.commands.target import POLL_S, Target
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.operations.node_status import ACTIVE, NodeStatus
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import ShardId

QUIET_S: Final = 1.0  # a source without writes for this long counts as no longer in use
QUIET_TRIES: Final = 3
PAUSE_LAG_MS: Final = 2_000  # the source is paused only once the lag is this small
# Until the shards have caught up the pause is short and renewed, so that it ends soon if this command dies.
SHORT_PAUSE_S: Final = 30
CHANGE_COUNTERS: Final = ("run_id", "rdb_changes_since_last_save", "rdb_last_save_time", "rdb_saves")
FORCE: Final = "--force promotes with the data that have arrived"
ALLOW_WRITES: Final = (
    "`CONFIG SET min-replicas-to-write 0` on its servers undoes that, with `CONFIG REWRITE` on those that "
    "have a configuration file"
)


@dataclass(slots=True)
class Promotion:
    """The outcome of a promotion. Every shard takes writes."""

    report: Report
    was_needed: bool = True
    is_verified: bool = False  # no write that the source has acknowledged is missing
    missed_writes: bool = False  # the source was written to while the shards were being promoted
    paused_until: float | None = None  # Unix time
    source_refuses_writes: bool = False
    warnings: list[str] = field(default_factory=list)


class _Refusal(NamedTuple):
    """The outcome of the request that makes the source refuse writes."""

    is_complete: bool  # all its shards refuse writes
    may_have_begun: bool  # some of them do, or the answer is missing
    problems: list[str]  # why it is not complete, or else why it may end

    @property
    def warnings(self) -> list[str]:
        if self.is_complete:
            return [f"the source refuses writes, but {problem}" for problem in self.problems]
        cause = "; ".join(self.problems)
        return [f"the source may still accept writes, which never arrive here, so shut it down: {cause}"]

    @property
    def note(self) -> str:
        """The state of the source, for the message of a promotion that fails."""
        subject = "The source refuses" if self.is_complete else "Some servers of the source may refuse"
        return f"{subject} writes; {ALLOW_WRITES}."


def promote(
    target: Target,
    *,
    pause_s: int,
    timeout_s: float,
    on_progress: Progress,
    on_cutover: Callable[[], None] = lambda: None,
    allow_writable_source: bool = False,
) -> Promotion:
    """Catch up with the source and promote every shard. `pause_s` is how long the source's writes stay paused
    afterwards; with 0 they are not paused. `on_cutover` is called before the last check of the source.
    Raises AzimuthError if not all shards were promoted. No shard is promoted if the source cannot be made to
    refuse writes, unless `allow_writable_source` is set."""
    primaries = target.wait_for_primaries()
    report = describe(primaries)
    if report["state"] == "promoted":
        return Promotion(report, was_needed=False)
    _check_promotable(report, primaries, force=False)
    if (source := target.source()).refused:
        raise ConfigError(f"{source.reason}. Nothing was promoted")
    check_hash_fields(source, f"Nothing was promoted; {FORCE}")
    waiter = CatchUpWaiter(timeout_s, on_progress)
    earlier = [shard["id"] for shard in report["shards"] if shard["state"] == "promoted"]
    if not earlier:
        if pause_s:
            _catch_up(target, waiter, PAUSE_LAG_MS)
        elif report["state"] != "following":
            _catch_up(target, waiter, 0)
    on_cutover()
    cutover = _Cutover(target, waiter, pause_s, earlier)
    with cutover.unpausing_on_error():
        goals = cutover.stop_writes_and_catch_up(on_progress)
        omitted = omission_warnings(describe(target.primaries()))
        refusal = _stop_source(target, on_progress)
        if not (refusal.is_complete or allow_writable_source):
            raise _writable_source_error(refusal)
    behind = [it for it in earlier if not has_reached(primaries[it].replication.sources, goals)]
    try:
        after = _promote_shards(target, report["id"], on_progress, force=False)
        primaries = _wait_for_promoted(target)
    except BaseException as error:
        if refusal.may_have_begun:
            error.add_note(refusal.note)
        if pause_s and not refusal.is_complete:
            error.add_note(f"The source stays paused for up to {pause_s} s.")
        raise
    result = Promotion(
        describe(primaries), paused_until=cutover.paused_until, source_refuses_writes=refusal.is_complete
    )
    if problem := source_problem(after):
        result.warnings.append(f"the source could not be checked for writes during the promotion: {problem}")
    elif was_written(goals, goals_of(after)) and not has_reached(_sources(primaries), goals_of(after)):
        result.missed_writes = True
    if silent := [address for server in after.servers for address in server.silent_addresses]:
        result.warnings.append(
            f"{', '.join(silent)} did not answer. If that server is a primary too, its writes are missing "
            "here: make sure that no client reaches it"
        )
    if behind:
        result.warnings.append(
            f"shard {', '.join(behind)} was promoted by an earlier command, and lacks any writes that the "
            "source has taken since"
        )
    result.is_verified = not (result.warnings or result.missed_writes)
    result.warnings += [*omitted, *refusal.warnings]
    return result


def promote_by_force(target: Target, on_progress: Progress) -> Promotion:
    """Promote every shard with the data that it has, even if the source is lost. Raises AzimuthError."""
    while any(it.phase == "replacing" and not it.problem for it in _sources(target.wait_for_primaries())):
        on_progress("waiting until the new copy has replaced the old keys")
        time.sleep(POLL_S)
    before = describe(primaries := target.wait_for_primaries())
    if before["state"] == "promoted":
        return Promotion(before, was_needed=False)
    _check_promotable(before, primaries, force=True)
    refusal = _stop_source(target, on_progress)
    try:
        _promote_shards(target, before["id"], on_progress, force=True)
    except BaseException as error:
        if refusal.may_have_begun:
            error.add_note(refusal.note)
        raise
    known = "" if before["lag_bytes"] is None else f" (at the last contact: {lag_text(before)})"
    warning = f"writes that had not arrived from the source are missing{known}"
    warnings = [warning, *filter(None, [before["incomplete_data"]]), *omission_warnings(before)]
    after = describe(target.wait_for_primaries())
    return Promotion(after, source_refuses_writes=refusal.is_complete, warnings=warnings + refusal.warnings)


def _stop_source(target: Target, on_progress: Progress) -> _Refusal:
    """Try to make the source refuse writes."""
    on_progress("making the source refuse writes")
    try:
        reply = target.source(admin_pb2.SourceRequest(refuse_writes=True))
    except (KeyboardInterrupt, SystemExit) as error:
        error.add_note(_Refusal(is_complete=False, may_have_begun=True, problems=[]).note)
        raise
    problems = list(dict.fromkeys(filter(None, (server.refusal_problem for server in reply.servers))))
    refusing = [server.refuses_writes for server in reply.servers]
    if refusing and all(refusing):
        return _Refusal(is_complete=True, may_have_begun=True, problems=problems)
    cause = source_problem(reply) or "; ".join(problems) or "this cluster's nodes are too old to stop it"
    return _Refusal(is_complete=False, may_have_begun=any(refusing) or not reply.accepted, problems=[cause])


def _writable_source_error(refusal: _Refusal) -> ConfigError:
    error = ConfigError(
        "the source cannot be made to refuse writes, so a forgotten client could write there and the write "
        f"would never arrive here: {'; '.join(refusal.problems)}. If the source never allows CONFIG SET, as "
        "with a managed service, pass --allow-writable-source, and shut the source down afterwards"
    )
    if refusal.may_have_begun:
        error.add_note(refusal.note)
    return error


def _check_promotable(report: Report, primaries: Primaries, *, force: bool) -> None:
    states = {shard["state"] for shard in report["shards"]}
    if report["state"] == "none" or states & {"none", "cancelled"}:
        raise ConfigError(f"nothing to promote ({summary(report)})")
    has_copy = all(source.has_copy or source.is_mixed for source in _sources(primaries))
    if report["state"] == "stopped" and not (force and has_copy):
        raise ConfigError(f"the migration has stopped in {report['reason']}. {options_after_stop(report)}")
    if force and not has_copy:
        raise ConfigError(
            "the copy is incomplete, so even --force cannot promote: wait for it, or keep the partial data "
            "with `azimuth replication cancel`"
        )


def _catch_up(target: Target, waiter: CatchUpWaiter, lag_ms_max: int) -> None:
    try:
        wait_until_caught_up(target, waiter, lag_ms_max)
    except AzimuthError as error:
        error.add_note(f"Nothing was promoted; {FORCE}")
        raise


def _wait_for_promoted(target: Target) -> dict[ShardId, NodeStatus]:
    """Return the primaries after the last shard was promoted. Raises AzimuthError, which says that it was."""
    try:
        return target.wait_for_primaries()
    except AzimuthError as error:
        error.add_note("All shards are promoted, but were not compared with the source afterwards.")
        raise


def _sources(primaries: Primaries, states: Sequence[str] = ()) -> list[admin_pb2.SourceProgress]:
    """Return the sources of all shards, or of those whose state is in `states`."""
    known = [status.replication for status in primaries.values() if status is not None]
    return [source for each in known if not states or each.state in states for source in each.sources]


def was_written(before: Goals, after: Goals) -> bool:
    """Return whether a client may have written to the source between two readings of its state."""
    return before.keys() != after.keys() or any(_has_changed(before[it], after[it]) for it in before)


def _has_changed(before: ServerInfo, after: ServerInfo) -> bool:
    if (before.replication_id, before.offset) == (after.replication_id, after.offset):
        return False
    has_counter = bool(after.field("rdb_changes_since_last_save"))
    return not has_counter or any(before.field(name) != after.field(name) for name in CHANGE_COUNTERS)


class _Cutover:
    """The steps that end the writes on the source and wait for the last of them."""

    def __init__(self, target: Target, waiter: CatchUpWaiter, pause_s: int, promoted: Sequence[str]) -> None:
        """`promoted` lists the shards that an interrupted command has already promoted."""
        self.paused_until: float | None = None
        self._target = target
        self._waiter = waiter
        self._pause_s = pause_s
        self._promoted = promoted
        self._may_be_paused = False

    def stop_writes_and_catch_up(self, on_progress: Progress) -> Goals:
        """Return the state of the source once it takes no writes and all shards have reached it. Raises
        AzimuthError otherwise."""
        for _ in range(QUIET_TRIES):
            on_progress("pausing the source" if self._pause_s else "checking that the source is quiet")
            goals = self._read_source(min(self._pause_s, SHORT_PAUSE_S))
            if not self._pause_s:
                time.sleep(QUIET_S)
                if was_written(goals, self._read_source(0)):
                    continue
            if self._wait_for(goals) and not was_written(goals, self._read_source(self._pause_s)):
                return goals
        raise ConfigError(
            "clients still write to the source, and their writes would be lost: stop them first, or "
            "pass --pause-source"
            if not self._pause_s
            else "the source took writes although it was paused: stop its clients first"
        )

    @contextmanager
    def unpausing_on_error(self) -> Iterator[None]:
        """End the source's pause if the block fails, unless a shard is already promoted."""
        try:
            yield
        except (AzimuthError, KeyboardInterrupt, SystemExit) as error:
            if self._promoted:  # these shards would never get a write that the source takes from now on
                error.add_note(
                    f"Shard {', '.join(self._promoted)} was promoted by an earlier command: keep the "
                    "source's clients stopped, and repeat the command"
                )
            else:
                error.add_note(f"Nothing was promoted{self._unpause()}")
            raise

    def _read_source(self, pause_s: int) -> Goals:
        """Return the state of the source's primaries, after pausing them for `pause_s`. Retries until the
        waiter raises."""
        while True:
            self._may_be_paused |= pause_s > 0
            asked_at = time.time()
            reply = self._target.source(admin_pb2.SourceRequest(pause_ms=1000 * pause_s))
            primaries = self._target.primaries()
            if not (problem := source_problem(reply)):
                self.paused_until = asked_at + pause_s if pause_s else None
                goals = goals_of(reply)
                if (
                    None not in primaries.values()
                    and {it.slots for it in _sources(primaries)} != goals.keys()
                ):
                    raise ConfigError("the source's slots have moved since the migration started")
                return goals
            if reply.refused:
                raise ConfigError(problem)
            try:
                self._waiter.sleep_or_raise(describe(primaries, {}, problem), 5 * POLL_S)
            except AzimuthError as error:
                raise AzimuthError(f"{error}; {FORCE}") from None

    def _wait_for(self, goals: Goals) -> bool:
        """Wait until all following shards have reached `goals`. Returns False if they are outdated first."""
        read_at = time.monotonic()
        while True:
            primaries = self._target.primaries()
            if None not in primaries.values() and has_reached(_sources(primaries, ACTIVE), goals):
                return True
            self._waiter.sleep_or_raise(describe(primaries, goals))
            if time.monotonic() - read_at > min(self._pause_s or SHORT_PAUSE_S, SHORT_PAUSE_S) / 3:
                read_at, latest = time.monotonic(), self._read_source(min(self._pause_s, SHORT_PAUSE_S))
                if was_written(goals, latest):
                    return False
                goals = latest

    def _unpause(self) -> str:
        """End the source's pause, and return the end of a sentence about that."""
        if not self._may_be_paused:
            return ""
        if self._target.source(admin_pb2.SourceRequest(unpause=True)).accepted:
            return ", and the source is no longer paused"
        return (
            "" if self.paused_until is None else ". The source may still be paused: run CLIENT UNPAUSE on it"
        )


def _promote_shards(
    target: Target, migration: str, on_progress: Progress, *, force: bool
) -> admin_pb2.SourceReply:
    """Promote the shards that still follow, and return the source's state after the last of them."""
    reply = admin_pb2.ReplicationReply(source=admin_pb2.SourceReply(reason="another command promoted first"))
    request = admin_pb2.ReplicationRequest(action="promote", id=migration, force=force)
    try:
        for shard, status in target.wait_for_primaries().items():
            if status.replication.state != "promoted":
                on_progress(f"promoting shard {shard}")
                reply = target.change(shard, request)
    except (AzimuthError, KeyboardInterrupt, SystemExit) as error:
        error.add_note(
            "Some shards may be promoted: keep the source's clients stopped, and repeat the command."
        )
        raise
    return reply.source
