"""`azimuth upgrade`: node after node restarts with the installed version and engine, while clients work.

Replicas first, so that a primary hands over to one that is new already: an older engine could not apply what
a newer one writes, and would stop (cluster/shard/engine_series.py). What a node runs, it says itself. So an
interrupted upgrade goes on with those that are left, and one that is over finds nothing to do. Where that
does not tell (`--all`, another file of the same engine), the processes that are to end are noted beforehand.

There is no way back: logs and snapshots of a newer version may have what an older one cannot read.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from azimuth import __version__
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.engine_trial import try_engine
from azimuth.cluster.control.failover import FailedOver, check_has_successor
from azimuth.cluster.control.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.overview import ask
from azimuth.cluster.control.progress import within
from azimuth.cluster.control.starting import await_serving
from azimuth.cluster.control.zones import await_caught_up, leave, spread_primaries, stands_without
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.valkey_binary import check_engine, find_engine
from azimuth.cluster.shard.engine_series import can_apply, series_of
from azimuth.cluster.types import NodeId

COMMAND = "upgrade"


@dataclass(slots=True)
class Upgraded:
    version: str
    engine: str
    restarted: list[NodeId] = field(default_factory=list)
    moved: list[FailedOver] = field(default_factory=list)


def upgrade(launcher: Launcher, engine: str | None, on_progress: Progress, *, everybody: bool) -> Upgraded:
    """Returns when every node runs what is installed. `everybody`: those that do are restarted, too. Raises
    AzimuthError; every shard serves, and the same command goes on later."""
    if launcher.config.durability == "async":
        raise ConfigError("an asynchronous cluster cannot be upgraded while it runs: use `down` and `up`")
    with launcher.locked(on_progress):
        launcher.check_unsupervised()
        path = find_engine(launcher.config.engine_path if engine is None else engine)
        done = Upgraded(__version__, check_engine(path))
        with launcher.admin() as admin:
            answers = ask(launcher.topology, admin, launcher.node_ids())
            begun = launcher.state().begun.get(COMMAND, {})
            silent = [node for node in launcher.node_ids() if node not in answers]
            if missing := [node for node in silent if node not in begun]:
                raise LaunchError(
                    f"{', '.join(missing)} must answer first: `azimuth up` starts what is missing"
                )
            check_no_step_back(answers.values(), done.version, done.engine)
            try_engine(path)
            pids = {node: process.pid for node, process in launcher.running().items()}
            left = [node for node in pids if begun.get(node) == pids[node]]
            is_other_engine = engine is not None and str(path) != launcher.config.engine_path
            everybody = is_other_engine or (everybody and not left and not silent)
            due = [node for node, it in answers.items() if everybody or node in left or is_old(it, done)]
            for node in due:
                check_has_successor(launcher, launcher.node(node).shard, [node])
            launcher.note_begun(COMMAND, {node: pids.get(node, 0) for node in [*silent, *due]})
            if is_other_engine:
                launcher.change(replace(launcher.config, engine_path=str(path)))
            if silent:
                _start_anew(launcher, admin, silent, done, on_progress)
            restart_each(launcher, admin, due, answers, done, on_progress)
            launcher.note_begun(COMMAND, {})
    return done


def restart_each(
    launcher: Launcher,
    admin: AdminClient,
    due: Sequence[NodeId],
    answers: Mapping[NodeId, admin_pb2.StatusReply],
    done: Upgraded,
    on_progress: Progress,
) -> None:
    """One after the other, primaries last, while clients work. `answers`: what they said a moment ago."""
    for number, node in enumerate(sorted(due, key=lambda node: (answers[node].serving == "primary", node))):
        say = within(on_progress, node, number, len(due))
        say("restarting")
        _restart(launcher, admin, node, done, say)
    if done.restarted and launcher.config.primaries_return_after_s:
        done.moved += spread_primaries(launcher, admin, on_progress)


def _restart(
    launcher: Launcher, admin: AdminClient, node: NodeId, done: Upgraded, on_progress: Progress
) -> None:
    shard = launcher.node(node).shard
    stands_without(launcher, admin, shard, [node], on_progress)
    leave(launcher, admin, [node], done.moved, on_progress)
    _start_anew(launcher, admin, [node], done, on_progress)


def _start_anew(
    launcher: Launcher, admin: AdminClient, nodes: Sequence[NodeId], done: Upgraded, on_progress: Progress
) -> None:
    launcher.stop(nodes)
    launcher.start(nodes)
    await_serving(launcher, nodes, on_progress)
    await_caught_up(launcher, admin, nodes, on_progress)
    done.restarted += nodes


def is_old(answer: admin_pb2.StatusReply, wanted: Upgraded) -> bool:
    """Journal-only nodes have no engine of which they could tell."""
    return answer.version != wanted.version or answer.engine_version not in ("", wanted.engine)


def check_no_step_back(answers: Iterable[admin_pb2.StatusReply], version: str, engine: str) -> None:
    """ConfigError names a node that is ahead of what is installed."""
    for answer in answers:
        if _release(answer.version) > _release(version):
            raise ConfigError(
                f"{answer.node} runs version {answer.version}, and {version} is installed here: an older "
                "version may not read its log (restore a snapshot into a new cluster instead)"
            )
        if not can_apply(series_of(engine), series_of(answer.engine_version)):
            raise ConfigError(
                f"{answer.node} runs {answer.engine_version}, and {engine} could not apply what that has "
                "written (restore a snapshot into a new cluster instead)"
            )


def _release(version: str) -> tuple[int, ...]:
    """(0, 2, 0) of "0.2.0.dev0"; () of a node that is too old to tell."""
    found = re.match(r"\d+(\.\d+)*", version)
    return tuple(int(part) for part in found[0].split(".")) if found else ()
