"""The checks that refuse a Helm operation before it has changed anything. Each raises ConfigError."""

import json
from collections.abc import Iterable

from azimuth import __version__
from azimuth.cluster.control.kubernetes.api import KubernetesApi
from azimuth.cluster.control.kubernetes.release import IMMUTABLE_IN_STATEFULSET, Release
from azimuth.cluster.control.kubernetes.state import ReleaseState, StoredCluster
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError, EngineError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.modules import check_has_modules, reported_requirements
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.upgrade import check_no_step_back
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.system.valkey.modules import find_modules, versions_of
from azimuth.cluster.system.valkey.trial import identify_modules


def check_immutable_values(
    release: Release, state: ReleaseState, cluster_id: str, *, is_deployed: bool
) -> None:
    """Refuse a change of a value that is fixed at installation. `is_deployed` is whether StatefulSets
    exist."""
    old = {**state.immutable_values, "clusterId": cluster_id}
    new = {**release.immutable_values(), "clusterId": release.value("clusterId") or cluster_id}
    changes = [
        f"{path} (from {json.dumps(old.get(path))} to {json.dumps(value)})"
        for path, value in new.items()
        if value != old.get(path) and (is_deployed or path not in IMMUTABLE_IN_STATEFULSET)
    ]
    if changes:
        raise ConfigError(
            f"these values cannot be changed after the installation: {', '.join(changes)}. "
            "Set them back, and see 'Values that cannot be changed' in docs/reference/kubernetes.md"
        )


def check_no_downgrade(launcher: Launcher, state: ReleaseState | None = None) -> None:
    """Refuse this image if a running node, or the last complete rollout in `state`, has a newer version."""
    with launcher.admin() as admin:
        answers = list(ask(launcher.topology, admin, launcher.node_ids()).values())
    if state is not None and state.version:
        reply = admin_pb2.StatusReply(
            node="the cluster", version=state.version, engine_version=state.engine_version
        )
        answers.append(NodeStatus.from_reply(reply))
    try:
        check_no_step_back(answers, __version__, check_engine(find_engine(None)))
    except ConfigError as error:
        raise ConfigError(f"this image would be a downgrade: {error}") from None


def check_modules(release: Release, launcher: Launcher | None) -> None:
    """Refuse a module that this image lacks or cannot load, and the removal of one that the cluster of
    `launcher` needs. `launcher` is None before the installation."""
    try:
        installed = identify_modules(find_engine(None), find_modules(release.modules))
    except EngineError as error:
        raise ConfigError(f"modules: {error}") from None
    if launcher is not None:
        with launcher.admin() as admin:
            needed = reported_requirements(ask(launcher.topology, admin, launcher.node_ids()).values())
        remedy = (
            "keep it in the value `modules`. A module cannot be removed, downgraded or given other arguments"
        )
        check_has_modules("the cluster", needed, versions_of(installed), remedy)


def check_no_old_volumes(api: KubernetesApi, release: Release, positions: Iterable[int]) -> None:
    """Refuse to create shards at `positions` if volumes with their pods' names exist. Such a volume may hold
    the only copy of another cluster's data."""
    claims = [claim for position in positions for claim in release.volume_claims(position)]
    if found := [claim for claim in claims if api.get("persistentvolumeclaims", claim)]:
        raise ConfigError(
            f"the PersistentVolumeClaims {', '.join(found)} exist, but ConfigMap {release.name}-cluster "
            "lists no shard for them: restore that ConfigMap to use their data, or delete them"
        )


def check_shards_are_intact(api: KubernetesApi, release: Release, stored: StoredCluster) -> None:
    """Refuse if a shard that has served has lost all its volumes, and so would start empty. Also refuse to
    remove any shard while the StatefulSet of such a shard is missing, because keys could not be moved."""
    shards, state = stored.launcher().topology.shards, stored.state
    for position, shard in enumerate(shards, start=1):
        name = release.statefulset(position)
        if not state.version or shard.id in (*state.adding, *state.removing) or api.get("statefulsets", name):
            continue
        if not any(api.get("persistentvolumeclaims", claim) for claim in release.volume_claims(position)):
            raise ConfigError(
                f"ConfigMap {stored.name} lists shard {shard.id}, but the volumes of {name} are gone: "
                "restore them, or delete that ConfigMap and all the release's volumes to start empty"
            )
        if len(shards) > release.shards:
            raise ConfigError(
                f"shard {shard.id} may hold keys, and its StatefulSet {name} does not exist: "
                f"run Helm with shards={len(shards)} first, then with shards={release.shards}"
            )
