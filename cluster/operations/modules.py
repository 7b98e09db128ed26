"""Checks the engine modules that the nodes report, before and after a change.

node/modules.py has the rules that the nodes keep. The checks here only turn a node that would not serve into
an error before anything has changed.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.search.queries.valkey_search import is_version_of_valkey_search
from azimuth.cluster.shard import modules
from azimuth.cluster.shard.modules import Versions
from azimuth.cluster.types import NodeId, ShardId

LOAD_S: Final = 60.0


def check_has_modules(label: str, needed: Versions, present: Versions, remedy: str) -> None:
    """Raise ConfigError, ending with `remedy`, if the data that `label` names need a module that `present`
    lacks or has in an older version."""
    if lacking := modules.describe_missing(needed, present):
        raise ConfigError(f"{label} needs {lacking}: {remedy}")


def check_none_removed(needed: Versions, installed: Versions) -> None:
    """Raise ConfigError if the cluster needs a module that is not among `installed`."""
    check_has_modules(
        "the cluster",
        needed,
        installed,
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


def lacking_modules(platform: Platform, nodes: Sequence[NodeId]) -> dict[NodeId, str]:
    """Return the reason for each of `nodes` that does not serve because it lacks a module."""
    with platform.admin() as admin:
        answers = admin.statuses(nodes)
    return {
        node: f"its engine {answer.engine_trouble}"
        for node, answer in sorted(answers.items())
        if answer.engine_trouble and modules.missing(answer.needed_modules, answer.installed_modules)
    }


def reported_requirements(answers: Iterable[NodeStatus]) -> Versions:
    """Return the modules that any of the nodes with these statuses needs."""
    return modules.highest(*(answer.needed_modules for answer in answers))


def check_can_take_slots(platform: Platform, admin: Admin, source: ShardId, to: ShardId) -> None:
    """Raise ConfigError if a node of the shard `to` lacks a module that the keys of `source` may need."""
    sources, targets = (
        admin.statuses([node.id for node in platform.topology.shard(shard).nodes]) for shard in (source, to)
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


def await_modules(platform: Platform, on_progress: Progress | None = None) -> None:
    """Wait until the serving engines have loaded the modules that all nodes have. Returns at once if a node
    does not answer. Raises LaunchError on timeout."""
    nodes = platform.node_ids()
    waiter = platform.clock.waiter(
        LOAD_S, error=LaunchError, advice="see their logs", on_progress=on_progress
    )
    with platform.admin() as admin:
        while len(answers := admin.statuses(nodes)) == len(nodes):
            if not (waiting := yet_to_load(list(answers.values()))):
                return
            seen = "; ".join(f"{node} lacks {', '.join(names)}" for node, names in sorted(waiting.items()))
            waiter.sleep_or_raise("the engines to load the modules", seen, progress="loading modules")
