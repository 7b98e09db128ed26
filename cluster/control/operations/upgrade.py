"""Probes the engine and the modules for `azimuth upgrade`. The restarts are in cluster/operations/."""

import subprocess
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from shlex import quote

from azimuth import __version__
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.modules import with_added_modules
from azimuth.cluster.control.operations.engine_trial import try_on_data
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.upgrade import (
    Upgraded,
    check_can_restart,
    check_can_upgrade,
    trial_sources,
    upgrade_nodes,
)
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.system.valkey.modules import find_modules, locate_modules, versions_of
from azimuth.cluster.system.valkey.trial import try_engine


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
        with launcher.admin() as admin:
            answers = ask(launcher.topology, admin, launcher.node_ids())
        restart_node = partial(_run_restart_command, restart) if restart else None
        check_can_restart(launcher, restart_node)
        path = find_engine(launcher.config.engine_path if engine is None else engine)
        done = Upgraded(__version__, check_engine(path))
        check_can_upgrade(launcher, answers, done, restart_node)  # before the slower trial of the engine
        texts = with_added_modules(launcher, path, modules)
        config = replace(launcher.config, modules=texts)
        if engine is not None:
            config = replace(config, engine_path=str(path))
        if restart and not all(it.path.exists() for it in locate_modules(texts, launcher.directory)):
            try_engine(path)
        else:
            files = find_modules(texts, launcher.directory)
            done.modules = versions_of(try_engine(path, modules=files))
            is_other_file = config.engine_path != launcher.config.engine_path
            sources = trial_sources(answers.values(), done, is_other_file=is_other_file)
            with launcher.admin() as admin:
                try_on_data(admin, sources, path, files, on_progress)
        save_engine = None if config == launcher.config else partial(launcher.change, config)
        upgrade_nodes(
            launcher, done, on_progress, all_nodes=all_nodes, restart=restart_node, save_engine=save_engine
        )
    return done


def _run_restart_command(restart: str, node: NodeSpec) -> str:
    """Run the shell command `restart` for `node`, and return it as it was run. Raises LaunchError."""
    command = restart.replace("{node}", quote(node.id)).replace("{host}", quote(node.host))
    ended = subprocess.run(command, shell=True, capture_output=True, text=True, errors="replace")
    if ended.returncode:
        why = ended.stderr.strip().rpartition("\n")[2] or f"exit code {ended.returncode}"
        raise LaunchError(f"`{command}` failed: {why} (fix it, and run the command again)")
    return command
