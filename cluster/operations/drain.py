"""`azimuth az drain` and `undrain`: take a zone out of service on purpose, and bring it back.

A drain first verifies that every shard can serve without the zone, and claims the zone (maintenance.py). It
then moves primaries to other zones, and stops the nodes shard by shard once their clients have left
(cluster/node/shutdown.py). The cluster serves after each step, so an interrupted drain can be repeated, or
reverted with `undrain`.

An undrain starts the nodes, waits for them to catch up, releases the claims of commands that have ended,
and moves primaries one at a time until the zones are balanced.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.engine.protocol import REJECTED
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.node.maintenance_claims import Claim
from azimuth.cluster.operations.admin import Admin, ask
from azimuth.cluster.operations.cluster_status import (
    commit_offsets,
    describe_states,
    extend_while_loading,
    has_reached_offset,
    primaries_by_shard,
)
from azimuth.cluster.operations.failover import FailedOver, check_has_successor, fail_over
from azimuth.cluster.operations.maintenance import drain_claim, release_claims, release_zone
from azimuth.cluster.operations.node_status import NodeStatus, ServingState
from azimuth.cluster.operations.platform import Platform, await_serving
from azimuth.cluster.operations.progress import Part, Progress, within
from azimuth.cluster.operations.settings import effective_topology, record_unfinished
from azimuth.cluster.operations.shard_members import has_left
from azimuth.cluster.operations.topology_refresh import check_no_node_was_added, refresh_topology
from azimuth.cluster.operations.unfinished import DRAIN
from azimuth.cluster.operations.waiting import Deadline, Waiter
from azimuth.cluster.types import NodeId, ShardId

STAND_S = 60.0  # timeout for the other nodes to apply what was committed
SILENT_S = 60.0  # timeout for a node that does not answer, and is paused or does not run from this directory
CATCH_UP_S = 600.0  # timeout without any progress
CATCH_UP_DEATHS_MAX = 5  # of one engine; a new engine may die a few times until its node has suitable data
# Clients reconnect to a lost node with growing backoff, up to 3.8 s in valkey-glide. Commands that are
# redirected to the node during the backoff fail, so a restarted node does not become primary at once.
RECONNECT_S = 4.0


@dataclass(slots=True)
class Change:
    """The result of draining or undraining a zone: the failovers, and the nodes that were stopped or
    started."""

    moved: list[FailedOver] = field(default_factory=list)
    nodes: list[NodeId] = field(default_factory=list)  # stopped, or started
    left: list[NodeId] = field(default_factory=list)  # not stopped, because a supervisor runs them


def drain(platform: Platform, az: str, on_progress: Progress) -> Change:
    """Move all primaries out of the zone `az` and stop its nodes, except those that a supervisor runs. Raises
    ConfigError or LaunchError."""
    _check_has_log(platform)
    with _locked_zone(platform, az, on_progress) as zone, platform.admin() as admin, ExitStack() as stack:
        change = Change(left=platform.supervised(zone))
        for shard in platform.topology.shards:
            stands_without(platform, admin, shard.id, zone, on_progress)
        gone = stack.enter_context(drain_claim(platform, admin, az))
        record_unfinished(platform, DRAIN + az, "")
        leave(platform, admin, zone, gone, change.moved, on_progress)
        for number, shard in enumerate(platform.topology.shards):
            here = [node.id for node in shard.nodes if node.id in zone]
            if not here:
                continue
            step_progress = within(on_progress, f"shard {shard.id}", number, len(platform.topology.shards))
            stands_without(platform, admin, shard.id, gone, step_progress)
            leave(platform, admin, here, gone, change.moved, step_progress)  # it may have been elected again
            step_progress(f"stopping {', '.join(here)}")
            change.nodes += platform.stop(here)
            stands_without(platform, admin, shard.id, gone, step_progress)  # a member may have failed
        check_no_node_was_added(platform, zone, az)
        if not change.left:
            release_claims(platform, admin, {Claim(az, "", platform.owner), Claim(az, "", "")}.__contains__)
        record_unfinished(platform, DRAIN + az, None)
    return change


@contextmanager
def _locked_zone(platform: Platform, az: str, on_progress: Progress) -> Iterator[list[NodeId]]:
    """Hold the directory's lock, and yield the nodes that `az` has after the wait for that lock."""
    with platform.locked(on_progress):
        refresh_topology(platform)
        yield platform.nodes_of_az(az)


def leave(
    platform: Platform,
    admin: Admin,
    nodes: Sequence[NodeId],
    avoid: Collection[NodeId],
    moved: list[FailedOver],
    on_progress: Progress,
) -> None:
    """Fail over every shard whose primary is one of `nodes` to a node that is not in `avoid`, and append the
    results to `moved`."""
    for shard in sorted(primaries_by_shard(admin.statuses(nodes).values())):
        moved.append(fail_over(platform, admin, shard, on_progress, avoid=avoid))


def _check_has_log(platform: Platform) -> None:
    if platform.config.durability == "async":
        raise ConfigError("an asynchronous cluster cannot do without a zone safely; use `azimuth az kill`")


def stands_without(
    platform: Platform,
    admin: Admin,
    shard_id: ShardId,
    gone: Collection[NodeId],
    on_progress: Progress,
) -> None:
    """Wait until the shard could keep serving without the nodes in `gone`.

    The remaining nodes must form a majority of the voters and be caught up. At least one of them must have an
    engine, so that it can become primary; for the others it is enough to have the log. Raises LaunchError if
    that is impossible or takes too long.
    """
    check_has_successor(platform, shard_id, gone)
    voters = [node for node in platform.topology.shard(shard_id).nodes if not node.joining]
    others = [node for node in voters if node.id not in gone]
    committed = 0
    waiter = platform.clock.waiter(
        STAND_S, error=LaunchError, advice="start it, or wait", on_progress=on_progress
    )
    while True:
        answers = ask(platform.topology, admin, [node.id for node in voters])
        committed = committed or max((answer.commit_offset for answer in answers.values()), default=0)
        # A node that is recovering its log cannot vote.
        voting = [node for node in others if node.id in answers and not answers[node.id].recovering]
        ready = [
            node
            for node in voting
            if answers[node.id].is_serving
            and (node.journal_only or answers[node.id].applied_offset >= committed)
        ]
        storing = [node for node in voting if node in ready or _only_stores(answers[node.id], committed)]
        if 2 * len(storing) > len(voters) and any(not node.journal_only for node in ready):
            return
        late = [node.id for node in others if node not in ready]
        if not late:
            raise LaunchError(f"shard {shard_id} has no majority, or no engine, elsewhere")
        silent = [node for node in late if node not in answers]
        if 2 * (len(others) - len(silent)) <= len(voters):
            raise LaunchError(f"shard {shard_id} needs {', '.join(silent or late)} first: start it, or wait")
        waiter.sleep_or_raise(
            f"shard {shard_id}, which needs {', '.join(late)} first",
            describe_states(late, answers),
            progress=f"shard {shard_id}: waiting for {', '.join(late)}",
        )


def _only_stores(answer: NodeStatus, committed: int) -> bool:
    """Return whether a node has the log up to the offset `committed`, but no working engine to apply it.

    That happens in an upgrade, to the members with the older engine, once an upgraded one has become primary.
    """
    return bool(answer.engine_trouble) and answer.commit_offset >= committed


def undrain(
    platform: Platform,
    az: str,
    on_progress: Progress,
    reconnect_s: float = RECONNECT_S,
    *,
    force: bool = False,
) -> Change:
    """Start the nodes of `az`, wait until they have caught up, and rebalance the primaries. Nodes in other
    zones may be down. Raises ConfigError, or LaunchError if a node of `az` does not serve at the end, or if a
    command that may still run has a claim there. `force` ends such claims."""
    _check_has_log(platform)
    with _locked_zone(platform, az, on_progress) as listed:
        change, zone = Change(), sorted({*listed} - platform.only_listed())
        away = set(platform.answering_elsewhere(zone))  # `start` refuses the other supervised nodes
        local = [node for node in platform.node_ids() if node in zone and node not in away]
        change.nodes = platform.start(local)
        await_serving(platform, local, within(on_progress, "starting", 0, 4))
        with platform.admin() as admin:
            await_caught_up(platform, admin, zone, within(on_progress, "catching up", 1, 4), local)
            release_zone(platform, admin, az, force=force)
            record_unfinished(platform, DRAIN + az, None)
            await_clients(admin, dict.fromkeys(zone, reconnect_s), on_progress)
            if platform.config.primaries_return_after_s:  # otherwise rebalancing is disabled
                change.moved = spread_primaries(platform, admin, within(on_progress, "balancing", 2, 4))
            # The last two steps ignore a node that has failed since it caught up.
            await_caught_up(platform, admin, zone, within(on_progress, "verifying", 3, 4), local)
    return change


def await_clients(admin: Admin, away_s: Mapping[NodeId, float], on_progress: Progress) -> None:
    """Sleep until clients have had time to reconnect to restarted nodes.

    `away_s` maps each restarted node to its downtime in seconds. Clients back off for longer after a longer
    outage. The wait therefore lasts until each node has been up for as long as it was down, but at most
    RECONNECT_S.
    """
    answers = admin.statuses(list(away_s)).items()
    left_s = max((min(away_s[node], RECONNECT_S) - it.uptime_ms / 1000 for node, it in answers), default=0)
    if left_s > 0:
        on_progress("waiting for clients to connect again")
        admin.clock.sleep(left_s)


def await_caught_up(
    platform: Platform,
    admin: Admin,
    nodes: Collection[NodeId],
    on_progress: Progress,
    started: Collection[NodeId] = (),
) -> None:
    """Wait until `nodes` have applied everything that was committed at the time of the call.

    Other nodes may be down. A node that another command has removed from its shard is not awaited. Raises
    LaunchError if one of `nodes` exits, its engine keeps dying, its shard has no majority, or progress stops.
    `started` has nodes that ran from this directory earlier, so that an exit before the call is noticed too.
    """
    topology, targets = platform.topology, dict[ShardId, int]()
    awaited = [node for node in topology.nodes if node.id in nodes]
    shards = {node.shard for node in awaited}
    members = [node.id for node in topology.nodes if node.shard in shards]
    started_here = {*platform.running(), *started}.intersection(nodes)
    lag_most, earlier_deaths = 0, dict[NodeId, int]()
    silence = Deadline(SILENT_S * platform.clock.slowness(), clock=platform.clock)
    advice = "`azimuth status` says what is wrong"
    waiter = Waiter(
        CATCH_UP_S, error=LaunchError, advice=advice, on_progress=on_progress, clock=platform.clock
    )
    while True:
        running, paused = platform.running(), platform.paused()
        answers = ask(topology, admin, [node for node in members if node not in paused])
        committed = commit_offsets(answers.values())
        targets = committed | targets
        awaited = [node for node in awaited if not has_left(topology, node, answers)]
        late = [
            node.id
            for node in awaited
            if node.shard not in committed or not has_reached_offset(answers.get(node.id), targets)
        ]
        if not late:
            return
        for node in sorted(started_here.intersection(late).difference(running)):
            raise LaunchError(f"node {node} ended: {platform.last_words(node)}")
        stopped = {node.shard for node in awaited}.difference(committed, platform.electable_shards(answers))
        needed = [node.id for node in topology.nodes if node.id in late or node.shard in stopped]
        silent = [node for node in needed if node not in answers and (node in paused or node not in running)]
        if not silent:
            silence.extend()
        elif silence.has_passed:
            raise LaunchError(
                f"no answer from {', '.join(silent)}: see the log on its host, start or resume it, "
                "and repeat the command"
            )
        # Other nodes, and entries beyond the target, do not count: they advance whenever clients write.
        own = [answer for node, answer in answers.items() if node in late]
        for it in own:
            deaths = it.engine_deaths_total
            if deaths - earlier_deaths.setdefault(it.node, deaths) >= CATCH_UP_DEATHS_MAX:
                raise engine_keeps_dying(it)
            stored = min(it.commit_offset, targets.get(it.shard, 0))
            waiter.deadline.extend_if_advanced(it.installing_bytes, f"{it.node} downloaded")
            waiter.deadline.extend_if_advanced(stored, f"{it.node} stored")
            waiter.deadline.extend_if_advanced(it.applied_offset, f"{it.node} applied")
        extend_while_loading(waiter.deadline, own)
        engines = [it for it in own if it.serving is not ServingState.JOURNAL]
        lag = sum(max(0, committed.get(it.shard, 0) - it.applied_offset) for it in engines)
        lag_most = max(lag_most, lag)
        goal = f"{', '.join(late)} to catch up"
        waiter.sleep_or_raise(
            goal,
            describe_states(late, answers),
            progress=Part(f"waiting for {goal}", lag_most - lag, lag_most) if lag_most else "",
        )


def engine_keeps_dying(status: NodeStatus) -> LaunchError:
    """Return the error for a node whose engine has died repeatedly while it caught up."""
    problems = "; ".join(status.problems) or "its engine keeps crashing"
    remedy = "Change the clients that send that write" if REJECTED in problems else "See its engine.log"
    return LaunchError(
        f"{status.node} cannot serve with {status.engine_version or 'its engine'}: {problems}. {remedy} and "
        "repeat this command, or go back to the primary's engine with `azimuth upgrade --engine PATH`"
    )


def spread_primaries(platform: Platform, admin: Admin, on_progress: Progress) -> list[FailedOver]:
    """Balance the primaries evenly over the zones by failing over shards, and return the failovers.

    Uses the same placement rule as the automatic rebalancing after a zone outage.
    """
    moved: list[FailedOver] = []
    topology = effective_topology(platform)
    for shard in topology.shards:
        answers = ask(topology, admin, platform.node_ids())
        primaries = {shard: it.node for shard, it in primaries_by_shard(answers.values()).items()}
        replicas = [node for node in shard.nodes if node.id in answers and answers[node.id].is_replica]
        replicas = [node for node in replicas if not answers[node.id].is_drained]
        able = [node.id for node in replicas if not has_left(topology, node, answers)]
        if (to := better_place(topology, shard.id, primaries, able)) is not None:
            moved.append(fail_over(platform, admin, shard.id, on_progress, to))
    return moved
