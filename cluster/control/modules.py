"""Finds the engine modules on this machine, and describes those of the nodes for `azimuth status`."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from azimuth.cluster.control.local.cluster_directory import ClusterDirectory
from azimuth.cluster.operations.modules import yet_to_load
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.shard import modules
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import InstalledModule, ModuleFile, find_modules
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.types import NodeId


def configured_modules(launcher: ClusterDirectory) -> tuple[InstalledModule, ...]:
    """Return the modules that the cluster's cluster.toml names. Raises EngineError if one of them does not
    load on this machine."""
    config = launcher.config
    files = find_modules(config.modules, launcher.directory)
    return identify_modules(find_engine(config.engine_path), files) if files else ()


def with_added_modules(launcher: ClusterDirectory, engine: Path, added: Sequence[str]) -> tuple[str, ...]:
    """Return the `modules` of cluster.toml with the values `added` of `--module`. An added module replaces
    one that reports the same name. Raises EngineError if the executable `engine` does not load a module."""
    texts = launcher.config.modules
    if not added:
        return texts
    new = identify_modules(engine, find_modules(added))
    old = identify_modules(engine, find_modules(texts, launcher.directory))
    by_name = {module.name: text for module, text in zip(old, texts, strict=True)}
    return tuple((by_name | {it.name: str(it.file) for it in new if it not in old}).values())


def files_of(installed: Iterable[InstalledModule]) -> tuple[ModuleFile, ...]:
    return tuple(module.file for module in installed)


def add_module_status(shards: Sequence[dict[str, Any]], answers: Mapping[NodeId, NodeStatus]) -> None:
    """Add the fields `modules` and `modules_not_loaded` to the nodes in `shards` of `azimuth status --json`.
    A module that all nodes have but that is not loaded yet is also added to the node's problems."""
    nodes = [node for shard in shards for node in shard["nodes"]]
    waiting = yet_to_load(list(answers.values())) if len(answers) == len(nodes) else {}
    for node in nodes:
        node["modules"], node["modules_not_loaded"] = {}, []
        if (answer := answers.get(node["id"])) is None:
            continue
        if answer.engine_pid:
            node["modules"] = dict(sorted(answer.loaded_modules.items()))
        node["modules_not_loaded"] = sorted(answer.installed_modules.keys() - answer.needed_modules.keys())
        if node["id"] in waiting:
            node["problems"].append(f"its engine is about to load {', '.join(waiting[node['id']])}")


def module_captions(shards: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the lines about modules for the table of `azimuth status`."""
    nodes = [node for shard in shards for node in shard["nodes"]]
    loaded = modules.highest(*(node.get("modules", {}) for node in nodes))
    captions = [f"modules: {modules.describe(loaded)}"] if loaded else []
    for name in sorted({name for node in nodes for name in node.get("modules_not_loaded", ())}):
        if lacking := [node["id"] for node in nodes if name not in node["modules_not_loaded"]]:
            captions.append(f"the module {name} is not loaded until it is also on {', '.join(lacking)}")
    return captions
