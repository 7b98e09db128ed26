"""`azimuth upgrade`: a rolling restart onto the installed version and engine, while the cluster serves.

Replicas restart first, so that a primary hands over to an upgraded node. An older engine could not apply what
a newer one writes, and would stop (cluster/shard/engine_version.py). Each node reports the versions it runs,
so an interrupted upgrade resumes with the remaining nodes, and a finished one does nothing. If the versions
do not differ (`--all`, or another binary of the same engine), the start time is saved and older processes are
restarted.

Modules are added or replaced in the same way. Engines load a new module once the last node has restarted with
it (cluster/node/modules.py).

Supervised nodes are restarted with the operator's own command, in the same order and with the same waits.

There is no downgrade, because an older version may be unable to read newer logs and snapshots.
"""

import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from shlex import quote

from azimuth import __version__
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.local.rejoin import await_serving
from azimuth.cluster.control.local.status import ask
from azimuth.cluster.control.modules import (
    await_modules,
    check_none_removed,
    lacking_modules,
    reported_requirements,
    with_added_modules,
)
from azimuth.cluster.control.operations.drain import (
    await_caught_up,
    await_clients,
    leave,
    spread_primaries,
    stands_without,
)
from azimuth.cluster.control.operations.failover import FailedOver, check_has_successor
from azimuth.cluster.control.progress import within
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.unfinished import UPGRADE
from azimuth.cluster.control.waiting import Waiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.node_status import NodeStatus, parse_release
from azimuth.cluster.runtime.valkey.binary import check_engine, find_engine
from azimuth.cluster.runtime.valkey.modules import find_modules, locate_modules, versions_of
from azimuth.cluster.runtime.valkey.trial import try_engine
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of
from azimuth.cluster.shard.modules import Versions, describe
from azimuth.cluster.types import NodeId

RESTART_S = 120.0  # from the end of the operator's command until the node answers


@dataclass(slots=True)
class Upgraded:
    version: str
    engine: str
    restarted: list[NodeId] = field(default_factory=list)
    moved: list[FailedOver] = field(default_factory=list)
    modules: Versions | None = None  # None: their files are not on this machine, so they are not compared


def upgrade(
    launcher: Launcher,
    engine: str | None,
    on_progress: Progress,
    *,
    all_nodes: bool,
    restart: str | None = None,
    modules: Sequence[str] = (),
) -> Upgraded:
    """Restart nodes one at a time until all run the installed version and engine.

    With `all_nodes`, up-to-date nodes restart too. `restart` is the shell command that restarts a supervised
    node. `modules` are added to the cluster's, or replace those with the same name. Raises AzimuthError;
    every shard keeps serving, and repeating the command resumes the upgrade.
    """
    if launcher.config.durability == "async":
        raise ConfigError("an asynchronous cluster cannot be upgraded while it runs: use `down` and `up`")
    with launcher.locked(on_progress):
        if not restart and (supervised := launcher.supervised()):
            raise ConfigError(
                f"a supervisor runs {', '.join(supervised)}: say how it restarts a node, as in "
                "--restart 'ssh root@{host} systemctl restart azimuth-{node}'"
            )
        path = find_engine(launcher.config.engine_path if engine is None else engine)
        done = Upgraded(__version__, check_engine(path))
        with launcher.admin() as admin:
            now_ms = time.time_ns() // 1_000_000
            answers = ask(launcher.topology, admin, launcher.node_ids())
            begun = launcher.state().begun.get(UPGRADE, {})
            silent = [node for node in launcher.node_ids() if node not in answers]
            if missing := [node for node in silent if node not in begun]:
                how = "start it on its host" if restart else "`azimuth up` starts what is missing"
                raise LaunchError(f"{', '.join(missing)} must answer first: {how}")
            check_no_step_back(answers.values(), done.version, done.engine)
            texts = with_added_modules(launcher, path, modules)
            if restart and not all(it.path.exists() for it in locate_modules(texts, launcher.directory)):
                try_engine(path)
            else:
                installed = try_engine(path, modules=find_modules(texts, launcher.directory))
                check_none_removed(reported_requirements(answers.values()), installed)
                done.modules = versions_of(installed)
            left = [node for node, it in answers.items() if now_ms - it.uptime_ms <= begun.get(node, 0)]
            config = replace(launcher.config, modules=texts)
            if engine is not None:
                config = replace(config, engine_path=str(path))
            is_other_engine = config != launcher.config
            all_nodes = is_other_engine or (all_nodes and not left and not silent)
            due = [node for node, it in answers.items() if all_nodes or node in left or is_old(it, done)]
            for node in due:
                check_has_successor(launcher, launcher.node(node).shard, [node])
            launcher.note_begun(UPGRADE, dict.fromkeys([*silent, *due], now_ms))
            if is_other_engine:
                launcher.change(config)
            if silent:
                _restart_nodes(launcher, admin, silent, done, on_progress, restart)
            restart_each(launcher, admin, due, answers, done, on_progress, restart)
            launcher.note_begun(UPGRADE, {})
            await_modules(launcher, on_progress)
    return done


def restart_each(
    launcher: Launcher,
    admin: AdminClient,
    due: Sequence[NodeId],
    answers: Mapping[NodeId, NodeStatus],
    done: Upgraded,
    on_progress: Progress,
    restart: str | None = None,
) -> None:
    """Restart the nodes in `due` one at a time, primaries last, while the cluster serves.

    `answers` holds the nodes' recent statuses. The restarts and failovers are recorded in `done`. `restart`
    is the shell command that restarts a node under a supervisor.
    """
    away_s: dict[NodeId, float] = {}
    for number, node in enumerate(sorted(due, key=lambda node: (answers[node].is_primary, node))):
        step_progress = within(on_progress, node, number, len(due))
        step_progress("restarting")
        shard = launcher.node(node).shard
        if answers[node].is_primary:
            await_clients(
                admin, {it: away_s[it] for it in away_s if answers[it].shard == shard}, step_progress
            )
        stands_without(launcher, admin, shard, [node], step_progress)
        leave(launcher, admin, [node], done.moved, step_progress)
        begin = time.monotonic()
        _restart_nodes(launcher, admin, [node], done, step_progress, restart)
        away_s[node] = time.monotonic() - begin
    await_clients(admin, away_s, on_progress)
    if done.restarted and launcher.config.primaries_return_after_s:
        done.moved += spread_primaries(launcher, admin, on_progress)


def _restart_nodes(
    launcher: Launcher,
    admin: AdminClient,
    nodes: Sequence[NodeId],
    done: Upgraded,
    on_progress: Progress,
    restart: str | None,
) -> None:
    if restart and not launcher.running().keys() & nodes:
        for node in nodes:
            _restart_by(restart, launcher, admin, node)
    else:
        launcher.stop(nodes)
        launcher.start(nodes)
        await_serving(launcher, nodes, on_progress)
    for node, reason in lacking_modules(launcher, nodes).items():
        raise LaunchError(f"{node} came back, but {reason}")
    await_caught_up(launcher, admin, nodes, on_progress)
    for node, answer in admin.statuses(nodes).items() if restart else ():
        if _has_other_modules(answer, done):
            raise LaunchError(
                f"{node} came back with other modules ({describe(answer.installed_modules) or 'none'}): "
                f"put the files and this cluster.toml on {launcher.node(node).host}, and try again"
            )
        if is_old(answer, done):
            raise LaunchError(
                f"{node} came back with version {answer.version or '0.1'} and "
                f"{answer.engine_version or 'no engine'}: install {done.version} with {done.engine} on "
                f"{launcher.node(node).host}, and run the command again"
            )
    done.restarted += nodes


def _restart_by(restart: str, launcher: Launcher, admin: AdminClient, node: NodeId) -> None:
    """Run the operator's shell command `restart` for `node`, and wait until the node answers from a new
    process. The node's uptime is checked, because the command may return before the old process exits."""
    command = restart.replace("{node}", quote(node)).replace("{host}", quote(launcher.node(node).host))
    begin = time.monotonic()
    ended = subprocess.run(command, shell=True, capture_output=True, text=True, errors="replace")
    if ended.returncode:
        why = ended.stderr.strip().rpartition("\n")[2] or f"exit code {ended.returncode}"
        raise LaunchError(f"`{command}` failed: {why} (fix it, and run the command again)")
    waiter = Waiter(RESTART_S * slowness(), error=LaunchError, advice="see its log on its host")
    while True:
        asked = time.monotonic()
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


def check_no_step_back(answers: Iterable[NodeStatus], version: str, engine: str) -> None:
    """Raise ConfigError if installing Azimuth `version` and the engine version `engine` would be a downgrade.

    It is a downgrade if a node runs a newer Azimuth, or if the new engine cannot replay the writes of a
    node's current engine.
    """
    for answer in answers:
        if parse_release(answer.version) > parse_release(version):
            raise ConfigError(
                f"{answer.node} runs version {answer.version}, and {version} is installed here: an older "
                "version may not read its log (restore a snapshot into a new cluster instead)"
            )
        if not can_apply(major_minor_of(engine), major_minor_of(answer.engine_version)):
            raise ConfigError(
                f"{answer.node} runs {answer.engine_version}, and {engine} could not apply what that has "
                "written (restore a snapshot into a new cluster instead)"
            )
