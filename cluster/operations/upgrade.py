"""`azimuth upgrade`: a rolling restart onto the installed version and engine, while the cluster serves.

Replicas restart first, so that a primary hands over to an upgraded node. An older engine could not apply what
a newer one writes, and would stop (cluster/shard/engine_version.py). Each node reports the versions it runs,
so an interrupted upgrade resumes with the remaining nodes, and a finished one does nothing. If the versions
do not differ (`--all`, or another binary of the same engine), the start time is saved and older processes are
restarted.

Modules are added or replaced in the same way. Engines load a new module once the last node has restarted with
it (cluster/node/modules.py).

Supervised nodes are restarted with the operator's own command, in the same order and with the same waits.

A new engine may reject a logged write. Its node then takes the primary's snapshot (cluster/node/repairs.py),
and the upgrade continues only once that engine keeps running.

There is no downgrade, because an older version may be unable to read newer logs and snapshots. Only an engine
that does not serve can be exchanged for the primary's again.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.node.maintenance_claims import read_claims
from azimuth.cluster.operations.admin import Admin, ask, own_statuses
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.drain import (
    await_caught_up,
    await_clients,
    engine_keeps_dying,
    spread_primaries,
)
from azimuth.cluster.operations.failover import FailedOver, check_has_successor
from azimuth.cluster.operations.maintenance import release_restart_claim, restart_claim
from azimuth.cluster.operations.modules import (
    await_modules,
    check_none_removed,
    lacking_modules,
    reported_requirements,
)
from azimuth.cluster.operations.node_status import NodeStatus, parse_release
from azimuth.cluster.operations.platform import Platform, await_serving
from azimuth.cluster.operations.progress import Progress, within
from azimuth.cluster.operations.rolling_restart import RestartState, choose_next, prepare_restart
from azimuth.cluster.operations.topology_refresh import check_no_node_was_added
from azimuth.cluster.operations.unfinished import UPGRADE
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of
from azimuth.cluster.shard.modules import Versions, describe
from azimuth.cluster.types import NodeId

RESTART_S = 120.0  # from the end of the operator's command until the node answers
SUPERVISED_ANSWER_S = 5.0  # a supervised node that is silent for longer counts as stopped
STABLE_S = 5.0  # an engine that has died must run this long before the next node restarts
STABLE_ATTEMPTS = 3

# Asks a supervisor to restart a node, and returns the command that it has used, for messages.
Restart = Callable[[NodeSpec], str]


@dataclass(slots=True)
class Upgraded:
    version: str
    engine: str
    restarted: list[NodeId] = field(default_factory=list)
    moved: list[FailedOver] = field(default_factory=list)
    modules: Versions | None = None  # None: their files are not on this machine, so they are not compared


def check_can_restart(platform: Platform, restart: Restart | None) -> None:
    """Raise ConfigError if a supervisor runs a node, and there is no `restart` for such nodes."""
    if not restart and (supervised := platform.supervised()):
        raise ConfigError(
            f"a supervisor runs {', '.join(supervised)}: say how it restarts a node, as in "
            "--restart 'ssh root@{host} systemctl restart azimuth-{node}'"
        )


def check_can_upgrade(
    platform: Platform, answers: Mapping[NodeId, NodeStatus], wanted: Upgraded, restart: Restart | None
) -> None:
    """Raise AzimuthError if the nodes with the statuses `answers` cannot be upgraded to `wanted` now."""
    begun = platform.load_notes().get(UPGRADE, {})
    if missing := [node for node in platform.node_ids() if node not in answers and node not in begun]:
        how = "start it on its host" if restart else "`azimuth up` starts what is missing"
        if not restart and platform.only_listed().issuperset(missing):
            how = "repeat the command that added it, or run that command with --undo"
        raise LaunchError(f"{', '.join(missing)} must answer first: {how}")
    check_no_step_back(answers.values(), wanted.version, wanted.engine)
    if wanted.modules is not None:
        check_none_removed(reported_requirements(answers.values()), wanted.modules)


def trial_sources(
    answers: Collection[NodeStatus], wanted: Upgraded, *, is_other_file: bool
) -> list[NodeStatus]:
    """Return the nodes on whose snapshots the `wanted` engine can be tried, or none if the engine and the
    modules stay the same. `is_other_file` means that the nodes do not run the executable of that engine.

    An executable may have been replaced in place. A node would then make the snapshot with the new engine,
    and one of the previous release would leave out the writes which that engine rejects.
    """
    return [
        it
        for it in answers
        if it.is_primary or it.is_replica
        if is_other_file or (it.version == wanted.version and is_old(it, wanted))
    ]


def upgrade_nodes(
    platform: Platform,
    done: Upgraded,
    on_progress: Progress,
    *,
    all_nodes: bool,
    restart: Restart | None = None,
    save_engine: Callable[[], None] | None = None,
) -> None:
    """Restart nodes one at a time until all run the versions in `done`, and record the restarts there.

    With `all_nodes`, up-to-date nodes restart too. So they do with `save_engine`, which writes another engine
    or other modules to cluster.toml. Raises AzimuthError; every shard keeps serving, and a repeated call
    resumes the upgrade.
    """
    with platform.locked(on_progress), platform.admin() as admin:
        check_can_restart(platform, restart)
        now_ms = platform.clock.unix_ms()
        answers = ask(platform.topology, admin, platform.node_ids())
        if restart:
            answers |= _ask_again(platform, admin, [it for it in platform.node_ids() if it not in answers])
        check_can_upgrade(platform, answers, done, restart)
        begun = platform.load_notes().get(UPGRADE, {})
        silent = [node for node in platform.node_ids() if node not in answers]
        left = [node for node, it in answers.items() if now_ms - it.uptime_ms <= begun.get(node, 0)]
        all_nodes = save_engine is not None or (all_nodes and not left and not silent)
        due = [node for node, it in answers.items() if all_nodes or node in left or is_old(it, done)]
        for node in due:
            check_has_successor(platform, platform.node(node).shard, [node])
        platform.note_begun(UPGRADE, dict.fromkeys([*silent, *due], now_ms))
        if save_engine is not None:
            save_engine()
        if started := _start_stopped(platform, admin, silent, on_progress, restart):
            _check_restarted(platform, admin, started, done, on_progress, restart)
        # An earlier run may have stopped at one of these.
        if failed := [node for node, it in answers.items() if it.has_failed_engine and node not in due]:
            _await_stable(platform, admin, failed, on_progress)
        running = [node for node in silent if node not in started]
        restart_each(platform, admin, [*running, *due], done, on_progress, restart)
        platform.note_begun(UPGRADE, {})
        await_modules(platform, on_progress)
        check_no_node_was_added(platform, [*answers, *silent])


def _ask_again(platform: Platform, admin: Admin, nodes: Sequence[NodeId]) -> dict[NodeId, NodeStatus]:
    """Return the status of each of `nodes` that answers within SUPERVISED_ANSWER_S."""
    answers = dict[NodeId, NodeStatus]()
    for _ in platform.clock.waiter(SUPERVISED_ANSWER_S).polls():
        silent = [it for it in nodes if it not in answers]
        answers |= own_statuses(platform.topology, admin.statuses(silent, SUPERVISED_ANSWER_S))
        if len(answers) == len(nodes):
            break
    return answers


def _start_stopped(
    platform: Platform, admin: Admin, silent: Sequence[NodeId], on_progress: Progress, restart: Restart | None
) -> list[NodeId]:
    """Start those of the `silent` nodes that are stopped, and return them. The others have only answered
    late, and their shards may need them."""
    stopped = [node for node in silent if node not in platform.running()]
    if restart:
        for node in [*stopped]:  # it may have come back during the restarts before its own
            if own_statuses(platform.topology, admin.statuses([node], SUPERVISED_ANSWER_S)):
                stopped.remove(node)
            else:
                _restart_by(restart, platform, admin, node)
    elif stopped:  # without a claim, a node that another command has started meanwhile must not be stopped
        platform.start(stopped)
        await_serving(platform, stopped, on_progress)
    return stopped


def restart_each(
    platform: Platform,
    admin: Admin,
    due: Sequence[NodeId],
    done: Upgraded,
    on_progress: Progress,
    restart: Restart | None = None,
) -> None:
    """Restart the nodes in `due` one at a time, primaries last, while the cluster serves.

    The restarts and failovers are recorded in `done`. `restart` restarts a node under a supervisor.
    """
    away_s: dict[NodeId, float] = {}
    while chosen := choose_next([_observe(platform, admin, sorted({*due} - {*away_s}))]):
        node = chosen.node.id
        step_progress = within(on_progress, node, len(away_s), len(due))
        step_progress("restarting")
        with restart_claim(platform, admin, node, step_progress) as claimed:
            done.moved += prepare_restart(platform, admin, chosen, away_s, step_progress, claimed)
            begin = platform.clock.monotonic()
            if restart and node not in platform.running():
                _restart_by(restart, platform, admin, node)
            else:
                _restart_locally(platform, [node], step_progress)
        _check_restarted(platform, admin, [node], done, step_progress, restart)
        away_s[node] = platform.clock.monotonic() - begin
    if not due:  # an interrupted command may have left its last claim
        release_restart_claim(platform, admin)
    await_clients(admin, away_s, on_progress)
    if done.restarted and platform.config.primaries_return_after_s:
        done.moved += spread_primaries(platform, admin, on_progress)


def _observe(platform: Platform, admin: Admin, outdated: Sequence[NodeId]) -> list[RestartState]:
    """Return the `outdated` nodes as one group, beginning with those that do not answer or are claimed, which
    may be stopping, and those whose engine has failed. All count as running and ready, because each restart
    waits for its node to catch up, and `prepare_restart` checks the rest."""
    answers = ask(platform.topology, admin, outdated)
    primaries = {node for node, it in answers.items() if it.is_primary}
    claimed = {claim.node for it in answers.values() for claim in read_claims(it.unfinished)}
    failed = {node for node, it in answers.items() if it.has_failed_engine}
    return [
        RestartState(platform.node(node), is_outdated=True, is_running=True, is_primary=node in primaries)
        for node in sorted(
            outdated, key=lambda node: (node in answers, node not in claimed, node not in failed)
        )
    ]


def _restart_locally(platform: Platform, nodes: Sequence[NodeId], on_progress: Progress) -> None:
    platform.stop(nodes)
    platform.start(nodes)
    await_serving(platform, nodes, on_progress)


def _check_restarted(
    platform: Platform,
    admin: Admin,
    nodes: Sequence[NodeId],
    done: Upgraded,
    on_progress: Progress,
    restart: Restart | None,
) -> None:
    """Wait until the restarted `nodes` have caught up, and record them in `done`. Raises LaunchError if one
    lacks a module or has the wrong version."""
    for node, reason in lacking_modules(platform, nodes).items():
        raise LaunchError(f"{node} came back, but {reason}")
    _await_stable(platform, admin, nodes, on_progress)
    for node, answer in admin.statuses(nodes).items() if restart else ():
        if _has_other_modules(answer, done):
            raise LaunchError(
                f"{node} came back with other modules ({describe(answer.installed_modules) or 'none'}): "
                f"put the files and this cluster.toml on {platform.node(node).host}, and try again"
            )
        if is_old(answer, done):
            raise LaunchError(
                f"{node} came back with version {answer.version} and "
                f"{answer.engine_version or 'no engine'}: install {done.version} with {done.engine} on "
                f"{platform.node(node).host}, and run the command again"
            )
    done.restarted += nodes


def _await_stable(platform: Platform, admin: Admin, nodes: Sequence[NodeId], on_progress: Progress) -> None:
    """Wait until `nodes` have caught up, and their engines have stopped dying. Raises LaunchError otherwise,
    for example while clients keep sending a command that a new engine rejects."""
    deaths = dict[NodeId, int]()
    for attempts_left in reversed(range(STABLE_ATTEMPTS)):
        await_caught_up(platform, admin, nodes, on_progress)
        answers = ask(platform.topology, admin, nodes).values()
        if not (died := [it for it in answers if it.engine_deaths_total > deaths.get(it.node, 0)]):
            return
        if not attempts_left:
            raise engine_keeps_dying(died[0])
        deaths |= {it.node: it.engine_deaths_total for it in died}
        on_progress(f"checking that the engine of {died[0].node} keeps running")
        platform.clock.sleep(STABLE_S)


def _restart_by(restart: Restart, platform: Platform, admin: Admin, node: NodeId) -> None:
    """Call `restart` for `node`, and wait until the node answers from a new
    process. The node's uptime is checked, because the command may return before the old process exits."""
    begin = platform.clock.monotonic()
    command = restart(platform.node(node))
    waiter = platform.clock.waiter(RESTART_S, error=LaunchError, advice="see its log on its host")
    while True:
        asked = platform.clock.monotonic()
        answer = admin.statuses([node]).get(node)
        if answer is not None and asked - answer.uptime_ms / 1000 > begin:
            return
        seen = "it does not answer" if answer is None else "it has not restarted"
        waiter.sleep_or_raise(f"{node} to restart after `{command}`", seen)


def is_old(answer: NodeStatus, wanted: Upgraded) -> bool:
    """Return whether a node needs an upgrade, because its Azimuth, engine or modules differ from `wanted`.

    `answer` is the node's status. For a node without an engine, the engine's version does not count.
    """
    has_other_engine = answer.engine_version not in ("", wanted.engine)
    return answer.version != wanted.version or has_other_engine or _has_other_modules(answer, wanted)


def _has_other_modules(answer: NodeStatus, wanted: Upgraded) -> bool:
    return wanted.modules is not None and answer.installed_modules != wanted.modules


def check_no_step_back(answers: Collection[NodeStatus], version: str, engine: str) -> None:
    """Raise ConfigError if installing Azimuth `version` and the engine version `engine` would be a downgrade.

    It is a downgrade if a node runs a newer Azimuth, or if the new engine cannot replay the writes of a
    node's current engine. A failed engine has written nothing that its shard's primary has not applied.
    """
    primaries = primaries_by_shard(answers)
    for answer in answers:
        if parse_release(answer.version) > parse_release(version):
            raise ConfigError(
                f"{answer.node} runs version {answer.version}, and {version} is installed here: an older "
                "version may not read its log (restore a snapshot into a new cluster instead)"
            )
        if answer.has_failed_engine and answer.shard in primaries:
            continue
        if not can_apply(major_minor_of(engine), major_minor_of(answer.engine_version)):
            raise ConfigError(
                f"{answer.node} runs {answer.engine_version}, and {engine} could not apply what that has "
                "written (restore a snapshot into a new cluster instead)"
            )
