"""Finds the engine modules that a snapshot needs, and names those that are missing.

A manifest records only names and versions. Files come from the command line or from a cluster.toml, never
from a snapshot, because loading a module runs its code.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.control.modules import configured_modules
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.modules import check_has_modules, reported_requirements
from azimuth.cluster.shard.modules import Versions, highest, without_arguments
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import InstalledModule, find_modules, locate_modules, versions_of
from azimuth.cluster.system.valkey.trial import identify_modules

NAME_THE_FILES: Final = "name each file with --module PATH"


def needed_by(manifests: Iterable[Snapshot | None]) -> Versions:
    """Return the modules that an engine needs to load the files with these manifests."""
    return highest(*(without_arguments(dict(manifest.modules)) for manifest in manifests if manifest))


def modules_in(directory: Path) -> tuple[str, ...]:
    """Return the modules of the cluster in `directory` as values of `--module`, or () if there is none or its
    cluster.toml cannot be read."""
    try:
        return tuple(map(str, locate_modules(Launcher(directory).config.modules, directory)))
    except ConfigError:
        return ()


def find_needed(
    label: str, needed: Versions, engine: Path, texts: Sequence[str]
) -> tuple[InstalledModule, ...]:
    """Return the modules that `texts` name. Raises AzimuthError if the executable `engine` does not load
    them, or if they lack one that is `needed` for the data that `label` names."""
    installed = identify_modules(engine, find_modules(texts))
    check_has_modules(label, needed, without_arguments(versions_of(installed)), NAME_THE_FILES)
    return installed


def check_target_has(label: str, needed: Versions, launcher: Launcher, options: UpOptions | None) -> None:
    """Raise AzimuthError unless the target of a restore has the `needed` modules. The target is a new cluster
    with `options`, or the launcher's cluster if that is None."""
    if options is not None:
        if needed:
            find_needed(label, needed, find_engine(options.engine), options.modules)
        return
    configured = versions_of(configured_modules(launcher))
    remedy = "add it to the cluster with `azimuth upgrade --module PATH`"
    check_has_modules(label, needed, without_arguments(configured), remedy)
    if configured:
        with launcher.admin() as admin:
            in_use = reported_requirements(admin.statuses(launcher.node_ids()).values())
        if pending := sorted(configured.keys() - in_use.keys()):
            raise ConfigError(
                f"cluster.toml names the module {pending[0]}, but the nodes have not loaded it: finish "
                "`azimuth upgrade` first"
            )


def check_planned_has(label: str, needed: Versions, launcher: Launcher) -> None:
    """Raise AzimuthError unless the launcher's cluster, which has never run, has the `needed` modules."""
    present = without_arguments(versions_of(configured_modules(launcher)))
    check_has_modules(label, needed, present, NAME_THE_FILES)
