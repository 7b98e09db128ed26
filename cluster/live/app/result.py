"""Decides what a run has shown about the user's program, and converts that to JSON.

An exit code of 0 counts only if the program met a fault and worked through it. A fault must have reached a
node that the program used, the program must have tried to use that shard meanwhile, and the shard must have
answered it again. If any fault hit a primary, only such faults count, and the answer must follow the failover
or the fault's end. A program that has only waited for the repair, although the shard had a new primary, has
not worked through the fault. A silent fault must also have dropped the reply to the program's riskiest kind
of write. A fault that is aimed at the program's zone must have reached the primaries of all its shards.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from azimuth.cluster.live.app.commands import Risk
from azimuth.cluster.live.app.program import ProgramExit
from azimuth.cluster.live.app.traffic import BUCKET_US, Event, Place, Traffic, Wait
from azimuth.cluster.live.faults.silence import RECENT_S
from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.effects import REPAIRS, StepDone
from azimuth.cluster.scenario.result.observations import AppFigures, Observations
from azimuth.cluster.scenario.result.verdict import Check, Verdict
from azimuth.cluster.scenario.schema import APP_ZONE, ROUTER
from azimuth.cluster.types import NodeId, ShardId

FAULT_US_LEAST: Final = 1_000_000  # a shorter fault, such as a planned failover, still has effects this long
SERIES: Final[tuple[Event, ...]] = ("answered", "errors", "unanswered")
ATTEMPTS: Final[tuple[Event, ...]] = ("sent", "refused")
IN_USE_US: Final = 1_000_000  # a node is in use if it answered at most this long before its shard last did
RECONNECT_US: Final = 2_000_000  # how long a program may need to find a new primary
SHARDS_NAMED_MAX: Final = 8
AIM: Final = 'aim a fault at the program with a target such as "primary_az:app" or "primary:key=KEY"'
KEEP_RUNNING: Final = "keep it working until the file $AZIMUTH_DONE_FILE exists"


class Period(NamedTuple):
    """The start and end of a fault or a run, in microseconds of CLOCK_MONOTONIC."""

    from_us: int
    until_us: int


def period_of(fault: StepDone) -> Period:
    """Return the time in which `fault` was fully applied. A reply that arrives while the nodes are still
    being killed does not show that the program survived the fault."""
    from_us = fault.began_us + fault.took_us
    return Period(from_us, max(from_us, fault.until_us or 0))


@dataclass(frozen=True, slots=True)
class ProgramRun:
    """A program that has ended, and its traffic."""

    exit: ProgramExit
    traffic: Traffic

    def figures(self, run: Observations) -> AppFigures:
        """Return the figures that a scenario file can limit."""
        traffic = self.traffic
        errors = traffic.count("errors") + traffic.count("unanswered") + traffic.count("disconnects")
        return AppFigures(traffic.longest_pause_us // 1000, errors, self._failovers(run))

    def _failovers(self, run: Observations) -> int:
        """Return how often a shard's primary changed between two commands of the program for that shard."""
        current: dict[ShardId, NodeId] = {}
        count = 0
        for seen in run.primaries:
            if seen.at_us >= run.began_us and current.get(seen.shard, seen.node) != seen.node:
                before = self.traffic.shards("answered", 0, seen.at_us)
                count += seen.shard in before and seen.shard in self.traffic.shards("answered", seen.at_us)
            current[seen.shard] = seen.node
        return count

    def as_json(self) -> dict[str, Any]:
        end, traffic = self.exit, self.traffic
        return {
            "command": end.command,
            "exit_code": end.code,
            "timed_out": end.timed_out,
            "ending": end.describe(),
            "output": end.output,
            "output_bytes": end.output_bytes,
            "connections": traffic.connections,
            **{event: traffic.count(event) for event in SERIES},
            "disconnects": traffic.count("disconnects"),
            "longest_pause_ms": traffic.longest_pause_us // 1000,
            "answered_by_shard": dict(sorted(traffic.shards("answered").items())),
            "error_codes": dict(traffic.error_codes.most_common()),
            "handled_error_codes": dict(traffic.handled_codes.most_common()),
        }


def exit_check(name: str, subject: str, end: ProgramExit) -> Check:
    """Return the check that a program exited with code 0 before its timeout."""
    verdict = Verdict.HELD if end.code == 0 and not end.timed_out else Verdict.BROKEN
    advice = "; see --app-timeout" if end.timed_out else ""
    return Check(name, f"{subject} exits with code 0", verdict, f"it {end.describe()}{advice}")


def exposure_check(app: ProgramRun, run: Observations, done_us: int | None = None) -> Check:
    """Return the check that the program met the faults of `run`, and worked again afterwards. `done_us` is
    when it was told that the scenario is over."""
    what = "the program meets a fault and works through it"
    reason = _why_unused(app, [period_of(fault) for fault in run.faults])
    each_met = list(_faults_met(app.traffic, run))
    met = dict(each_met)  # the last fault of each shard
    reason = reason or _why_not_exposed(app.traffic, run, met)
    reason = reason or _why_missed(app.traffic, run)
    reason = reason or _why_hanging(app.traffic, met)
    for shard, fault in each_met:
        reason = reason or _why_waited_for_repair(app.traffic, run, fault, shard)
    if reason := reason or _why_retry_untested(app.traffic, run, done_us):
        return Check("app_traffic", what, Verdict.NOT_VERIFIED, reason)
    answered = sum(
        app.traffic.shards("answered", period_of(fault).from_us)[shard] for shard, fault in met.items()
    )
    found = f"{answered:,} commands answered by {_shards_text(met)} after the fault began"
    if any(fault.step.options.silent for fault in run.faults):
        found += f"; {_dropped_replies_text(app.traffic)}"
    if untested := app.traffic.shards("answered").keys() - met.keys():
        found += f"; it met no fault in {_shards_text(untested)}"
    return Check("app_traffic", what, Verdict.HELD, found)


def _shards_text(shards: Collection[ShardId]) -> str:
    more = f" and {len(shards) - SHARDS_NAMED_MAX} more" if len(shards) > SHARDS_NAMED_MAX else ""
    return f"shard{'s' * (len(shards) != 1)} {', '.join(sorted(shards)[:SHARDS_NAMED_MAX])}{more}"


def _why_unused(app: ProgramRun, faults: Sequence[Period]) -> str:
    """Return why the program cannot have been tested by any fault, or "" if it can."""
    traffic = app.traffic
    if not traffic.connections:
        return "it never connected; the cluster's address is in $AZIMUTH_URL"
    if not traffic.count("answered"):
        if codes := ", ".join(traffic.error_codes + traffic.handled_codes):
            return f"it received only errors ({codes})"
        if traffic.count("sent"):
            return "none of its commands was executed; a client that does not follow MOVED needs --router"
        return "it connected, but sent no command that reads or writes data"
    if not faults:
        return "no fault was injected"
    first, last = min(faults), max(faults)
    if not traffic.count("answered", 0, first.from_us):
        return "none of its commands was answered before the first fault"
    if app.exit.ended_us < last.from_us:
        which = "first" if app.exit.ended_us < first.from_us else "last"
        return f"it ended before the {which} fault; {KEEP_RUNNING}"
    return ""


def _why_not_exposed(traffic: Traffic, run: Observations, met: Mapping[ShardId, StepDone]) -> str:
    """Return why a program that has met the faults `met` is not verified, or "" if it is."""
    if not any(_shards_reached(traffic, run, fault) for fault in _decisive_faults(run)):
        hit = {shard for fault in run.faults for shard in fault.hit}
        other = f"; the faults hit the primary of {_shards_text(hit)}" if hit else ""
        used = _shards_text(traffic.shards("answered"))
        return f"no fault reached the nodes that it uses in {used}{other}; {AIM}"
    if not met:
        return f"it sent no command while a fault lasted on its nodes; {KEEP_RUNNING}"
    last_us = max(period_of(fault).from_us for fault in run.faults)
    failing = [
        shard
        for shard, fault in met.items()
        if not traffic.shards("answered", _recovered_us(run, fault, shard))[shard]
    ]
    if failing or not traffic.count("answered", last_us):
        when = f"by {_shards_text(failing)} after the fault" if failing else "after the last fault began"
        return (
            f"none of its commands was answered {when}; it needs a timeout, must reconnect, and must work "
            "until the file $AZIMUTH_DONE_FILE exists"
        )
    return ""


def _why_missed(traffic: Traffic, run: Observations) -> str:
    """Return a reason if a fault with the target APP_ZONE missed a shard of the program, or else ""."""
    for fault in run.faults:
        if APP_ZONE in fault.step.targets and not fault.step.optional:
            primaries = _primaries_at(run, fault.began_us)
            missed = [
                shard
                for shard in traffic.shards("answered").keys() - set(fault.hit)
                if primaries.get(shard) not in (*fault.nodes, *run.removed_us)
            ]
            if missed:
                return (
                    f"the {fault.step.action} of line {fault.step.line} missed {_shards_text(missed)}, whose "
                    "primary could not be moved into that zone; give each shard a healthy replica in every "
                    'zone, or aim at one shard with "primary_az:key=KEY"'
                )
    return ""


def _primaries_at(run: Observations, at_us: int) -> dict[ShardId, NodeId]:
    return {seen.shard: seen.node for seen in run.primaries if seen.at_us <= at_us}


def _why_hanging(traffic: Traffic, met: Mapping[ShardId, StepDone]) -> str:
    """Return a reason if a part of the program hung until its work ended, or "" if none did.

    Other threads may go on working, or read the data back through a new connection. A program with a long
    timeout also waits long, but it closes the silent connection before the shard's last answer.
    """
    if not (hanging := traffic.hanging & met.keys()):
        return ""
    return (
        f"a command for {_shards_text(hanging)} waited for its reply until the end; it needs a timeout on "
        "every connection, and must close a connection that has timed out"
    )


def _why_waited_for_repair(traffic: Traffic, run: Observations, fault: StepDone, shard: ShardId) -> str:
    """Return a reason if the program could not use the new primary that `shard` had during `fault`, or "" if
    it could, or if there was none.

    A repair never ends the wait on a silent connection, so there the program's own timeout may come later.
    """
    failover_us, repair_us = _recovered_us(run, fault, shard), _repair_us(run, fault)
    if shard not in fault.hit or failover_us >= repair_us:
        return ""
    reconnect_us = round(RECONNECT_US * run.timeouts_scaled_by)
    is_served = traffic.shards("answered", failover_us, repair_us)[shard] > 0
    is_long = repair_us - failover_us > reconnect_us

    def is_frozen(wait: Wait) -> bool:
        if wait.from_us <= failover_us:
            return not is_served or (is_long and not wait.is_blocking)
        # A program that sends few commands, or has just reconnected, may begin to wait after the failover.
        is_first = not traffic.shards("sent", period_of(fault).from_us, wait.from_us - BUCKET_US)[shard]
        return not is_served and (is_first or repair_us - wait.from_us > reconnect_us)

    if any(
        wait.place.node in fault.nodes
        and wait.place.shard == shard
        and wait.from_us < repair_us <= wait.until_us
        and is_frozen(wait)
        for wait in traffic.waits
    ):
        return (
            f"a command for shard {shard} waited until the fault was over, although the shard had a new "
            "primary; it needs a timeout on every connection, and the fault must last longer than that"
        )
    timeouts_us = (at_us for at_us, timed_out in traffic.timeouts if timed_out == shard)
    timeout_us = min((at_us for at_us in timeouts_us if at_us > fault.began_us), default=0)
    due_us = max(failover_us, timeout_us) + reconnect_us
    kept_trying = any(traffic.shards(event, due_us, repair_us)[shard] for event in ATTEMPTS)
    is_idle = due_us < repair_us and not traffic.shards("answered", failover_us, run.ended_us)[shard]
    if not is_served and (kept_trying or is_idle):
        return (
            f"the new primary of shard {shard} answered none of its commands before the fault was over; it "
            "must find that primary and go on working"
        )
    return ""


def _repair_us(run: Observations, fault: StepDone) -> int:
    """Return when the repair of `fault` began, or when another fault began if that was earlier."""
    others_us = (
        other.began_us
        for other in run.steps
        if other.began_us > fault.began_us
        and (other.is_fault or (other.step.action in REPAIRS and _overlaps(other.nodes, fault.nodes)))
    )
    return min(period_of(fault).until_us - fault.overrun_us, run.ended_us, *others_us)


def _overlaps(repaired: Collection[NodeId], nodes: Collection[NodeId]) -> bool:
    """Return whether a repair concerns any of `nodes`. A repair without nodes concerns all."""
    return not repaired or any(node in nodes for node in repaired)


def _why_retry_untested(traffic: Traffic, run: Observations, done_us: int | None) -> str:
    """Return a reason if the silent faults missed a write that may not be idempotent, or "" if they did not.

    Writes that only prepare the work or follow the scenario do not count, and neither do those through a
    router, unless the router itself is silent.
    """

    def is_silenced(place: Place, fault: StepDone) -> bool:
        return fault.step.is_on_router if place.node is None else place.shard in fault.hit

    silent = [fault for fault in run.faults if fault.step.options.silent]
    missed = [
        write
        for write in traffic.writes
        if write.risk >= Risk.SCRIPT
        and (done_us is None or write.at_us < done_us)
        and any(is_silenced(write.place, fault) and write.at_us >= fault.began_us for fault in silent)
    ]
    tested = max((write.risk for write in traffic.writes if write.is_reply_dropped), default=Risk.NONE)
    if not (names := sorted({write.name for write in missed if write.risk > tested})):
        return ""
    return (
        f"no reply to {' or '.join(names)} was dropped, so its retry is untested; a silent fault waits only "
        f"for a write that the program sends at least every {RECENT_S:g} s, so send it more often"
    )


def _dropped_replies_text(traffic: Traffic) -> str:
    names = sorted({write.name for write in traffic.writes if write.is_reply_dropped})
    if not names and any(place.node is None for place in traffic.places("answered")):
        return (
            "no reply is dropped through a router, so the program's timeouts and retries are untested; a "
            'silent kill with target = "router" tests them, as in the scenario router_restart'
        )
    return f"the reply to {' and '.join(names)} was dropped" if names else "no reply to a write was dropped"


def _recovered_us(run: Observations, fault: StepDone, shard: ShardId) -> int:
    """Return the time from which an answer of `shard` shows that the program has survived `fault`.

    If the fault hit the shard's primary, that is the failover, or else the fault's end. Earlier answers prove
    nothing: an isolated primary, for example, answers reads until its lease expires.
    """
    from_us, until_us = period_of(fault)
    if shard not in fault.hit:
        return from_us
    failovers_us = (
        seen.at_us
        for seen in run.primaries
        if seen.shard == shard and fault.began_us < seen.at_us < _effects_end_us(fault)
    )
    return max(from_us, min(failovers_us, default=until_us))


def _decisive_faults(run: Observations) -> list[StepDone]:
    """Return the faults of which the program must meet one: those that hit a primary, or else all."""
    return [fault for fault in run.faults if fault.hit] or run.faults


def _shards_reached(traffic: Traffic, run: Observations, fault: StepDone) -> set[ShardId]:
    """Return the shards in which `fault` affects a node that the program uses at that time. Through a router,
    it uses that router and the primaries."""
    until_us = _effects_end_us(fault)
    last_us: dict[ShardId, int] = {}  # the last answer of each shard before the fault
    answers = [(at_us, place) for at_us, place in traffic.buckets["answered"] if at_us < until_us]
    for at_us, place in answers:
        if at_us <= fault.began_us:
            last_us[place.shard] = max(at_us, last_us.get(place.shard, 0))
    used = {place for at_us, place in answers if at_us >= last_us.get(place.shard, 0) - IN_USE_US}
    used |= traffic.places("unanswered", fault.began_us - BUCKET_US, until_us).keys()
    primaries, nodes = _primaries_at(run, fault.began_us), fault.nodes
    return {it.shard for it in used if ROUTER in nodes or (it.node or primaries.get(it.shard)) in nodes}


def _effects_end_us(fault: StepDone) -> int:
    from_us, until_us = period_of(fault)
    return max(until_us, from_us + FAULT_US_LEAST)


def _faults_met(traffic: Traffic, run: Observations) -> Iterator[tuple[ShardId, StepDone]]:
    """Yield each fault that reached the program while it tried to use a shard, together with that shard."""
    for fault in _decisive_faults(run):
        period, until_us = period_of(fault), _effects_end_us(fault)
        attempts = traffic.shards("unanswered", fault.began_us - BUCKET_US, until_us)
        for event in ATTEMPTS:
            attempts += traffic.shards(event, period.from_us, until_us)
        for shard in sorted(_shards_reached(traffic, run, fault) & attempts.keys()):
            yield shard, fault


def interference(traffic: Traffic, run: Observations, until_us: int) -> str:
    """Return how the program has changed the keys of the scenario's clients before `until_us`, or "" if it
    has not. Their history then proves nothing about Azimuth."""
    if run.history and traffic.count("flushes", run.history[0].began_us, until_us):
        return "the program deleted the scenario's own keys, with a command such as FLUSHALL"
    if traffic.count("changes", 0, until_us):
        return "the program changed the scenario's own keys, such as {t0}list0; make it leave those alone"
    if traffic.count("searches", 0, until_us) and check_history(run.history, run.clock_skew_us):
        return "a script of the program lists keys, and may have changed the scenario's own"
    return ""


def timeline(traffic: Traffic, run: Period, step_ms: int) -> dict[str, Any]:
    """Return the number of commands of each kind in SERIES for every `step_ms` of the run."""
    step_us = step_ms * 1000
    length = max(1, -((run.from_us - run.until_us) // step_us))
    series = {event: [0] * length for event in SERIES}
    for event, counts in series.items():
        for (at_us, _), count in traffic.buckets[event].items():
            if run.from_us <= at_us < run.until_us:
                counts[(at_us - run.from_us) // step_us] += count
    return {"step_ms": step_ms, **{str(event): counts for event, counts in series.items()}}
