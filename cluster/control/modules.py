"""The operator's side of engine modules: checks before a change, and what the nodes report.

node/modules.py has the rules that the nodes keep. The checks here only turn a node that would not serve into
an error before anything has changed.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.waiting import Waiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.search.valkey_search import is_version_of_valkey_search
from azimuth.cluster.runtime.node_status import NodeStatus
from azimuth.cluster.runtime.valkey.binary import find_engine
from azimuth.cluster.runtime.valkey.modules import InstalledModule, ModuleFile, find_modules, versions_of
from azimuth.cluster.runtime.valkey.trial import identify_modules
from azimuth.cluster.shard import modules
from azimuth.cluster.shard.modules import Versions
from azimuth.cluster.types import NodeId, ShardId

LOAD_S: Final = 60.0


def configured_modules(launcher: Launcher) -> tuple[InstalledModule, ...]:
    """Return the modules that the cluster's cluster.toml names. Raises EngineError if one of them does not
    load on this machine."""
    config = launcher.config
    files = find_modules(config.modules, launcher.directory)
    return identify_modules(find_engine(config.engine_path), files) if files else ()


def with_added_modules(launcher: Launcher, engine: Path, added: Sequence[str]) -> tuple[str, ...]:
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


def check_has_modules(label: str, needed: Versions, present: Versions, remedy: str) -> None:
    """Raise ConfigError, ending with `remedy`, if the data that `label` names need a module that `present`
    lacks or has in an older version."""
    if lacking := modules.describe_missing(needed, present):
        raise ConfigError(f"{label} needs {lacking}: {remedy}")


def check_none_removed(needed: Versions, installed: Iterable[InstalledModule]) -> None:
    """Raise ConfigError if the cluster needs a module that is not among `installed`."""
    check_has_modules(
        "the cluster",
        needed,
        versions_of(installed),
        "keep it in `modules` under [engine] in cluster.toml. "
        "A module cannot be removed, downgraded or given other arguments",
    )


def check_can_add_shard(needed: Versions) -> None:
    """Raise ConfigError if one of the cluster's modules works only with one shard."""
    if "search" in needed and is_version_of_valkey_search(needed["search"]):
        raise ConfigError(
            "the cluster has valkey-search, which works only with one shard: with another shard, every "
            "search command would be refused. Give the nodes more memory instead"
        )


def lacking_modules(launcher: Launcher, nodes: Sequence[NodeId]) -> dict[NodeId, str]:
    """Return the reason for each of `nodes` that does not serve because it lacks a module."""
    with launcher.admin() as admin:
        answers = admin.statuses(nodes)
    return {
        node: f"its engine {answer.engine_trouble}"
        for node, answer in sorted(answers.items())
        if answer.engine_trouble and modules.missing(answer.needed_modules, answer.installed_modules)
    }


def reported_requirements(answers: Iterable[NodeStatus]) -> Versions:
    """Return the modules that any of the nodes with these statuses needs."""
    return modules.highest(*(answer.needed_modules for answer in answers))


def check_can_take_slots(launcher: Launcher, admin: AdminClient, source: ShardId, to: ShardId) -> None:
    """Raise ConfigError if a node of the shard `to` lacks a module that the keys of `source` may need."""
    sources, targets = (
        admin.statuses([node.id for node in launcher.topology.shard(shard).nodes]) for shard in (source, to)
    )
    needed = modules.highest(*(it.loaded_modules for it in sources.values() if it.is_primary))
    for node, answer in sorted(targets.items()):
        check_has_modules(f"shard {source}", needed, answer.installed_modules, f"install it on {node} first")


def yet_to_load(answers: Sequence[NodeStatus]) -> dict[str, list[str]]:
    """Return the names of the modules that all nodes have, but that a node's engine has not loaded yet, by
    node. `answers` holds the status of every node of the cluster."""
    everywhere = modules.common(*(answer.installed_modules for answer in answers)) if answers else {}
    return {
        answer.node: names
        for answer in answers
        if (answer.is_primary or answer.is_replica)
        and (names := [name for name in everywhere if name not in answer.loaded_modules])
    }


def await_modules(launcher: Launcher, on_progress: Progress | None = None) -> None:
    """Wait until the serving engines have loaded the modules that all nodes have. Returns at once if a node
    does not answer. Raises LaunchError on timeout."""
    nodes = launcher.node_ids()
    waiter = Waiter(LOAD_S * slowness(), error=LaunchError, advice="see their logs", on_progress=on_progress)
    with launcher.admin() as admin:
        while len(answers := admin.statuses(nodes)) == len(nodes):
            if not (waiting := yet_to_load(list(answers.values()))):
                return
            seen = "; ".join(f"{node} lacks {', '.join(names)}" for node, names in sorted(waiting.items()))
            waiter.sleep_or_raise("the engines to load the modules", seen, progress="loading modules")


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
