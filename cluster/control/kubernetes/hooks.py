"""The two Jobs that Helm runs around every install, upgrade and rollback.

`prepare` runs before Helm changes any resource. It checks the values, removes surplus shards while their pods
still run, and lists new shards in cluster.toml. `finish` runs afterwards. It forms new shards, replaces
outdated pods, applies settings, creates the first user, and moves slots to new shards.

Either may be killed at any point, and may be followed by a Job with other values. These rules keep that safe:

1. Only one Job of a release works at a time.
2. A new shard is listed without slots. It gets slots only by migration.
3. A volume is deleted only after the cluster has removed its shard, which requires that it owns no slots.
4. A removal is recorded before it starts, and is completed even if the next values keep that position. The
   position then gets a new shard with a new id and new volumes.
5. Before a shard gets data, its StatefulSet is marked to be kept, and cluster.toml records that it has
   formed. So an upgrade without the Jobs does not delete its pods, and no later Job forms it again, empty.
6. A tool that ignores that mark deletes no volume. No shard is removed until the StatefulSet is back.
"""

import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.control.kubernetes import preflight
from azimuth.cluster.control.kubernetes.api import KubernetesApi, Resource
from azimuth.cluster.control.kubernetes.credentials import (
    download_certificates,
    first_user,
    provide_certificates,
)
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.kubernetes.rollout import Rollout, pod_name
from azimuth.cluster.control.kubernetes.state import StoredCluster
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin, ask
from azimuth.cluster.operations.bootstrap import Answers
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.first_start import advance_first_start
from azimuth.cluster.operations.modules import await_modules
from azimuth.cluster.operations.node_status import is_supported
from azimuth.cluster.operations.shards import add_shard, remove_shard
from azimuth.cluster.slot_moves.operations.cancel_moves import MoveCancelled
from azimuth.cluster.slot_moves.operations.move_slots import (
    MoveProgress,
    rebalance_slots,
)
from azimuth.cluster.system.config import TLS_NAME, ClusterConfig, render
from azimuth.cluster.types import ShardId

MOVE_LOG_INTERVAL_S: Final = 10.0
ATTEMPTS_MAX: Final = 3  # of an operation that a failover can interrupt
# An upgrade looks for these in the live resource. An uninstall looks in the chart, so it still deletes it.
KEEP_ANNOTATIONS: Final = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false",
}


class Hooks:
    """The steps of the Jobs for one release. `directory` is an empty directory for working files. Methods
    raise AzimuthError."""

    def __init__(self, api: KubernetesApi, release: Release, directory: Path, waiter: JobWaiter) -> None:
        """Wait until no other Job of the release runs, then read the stored cluster."""
        self._api, self._release, self._waiter, self._log = api, release, waiter, waiter.log
        waiter.until(self._other_jobs)
        self._stored = StoredCluster(api, release, directory)
        self._state = self._stored.state
        self._tls = directory / TLS_NAME
        download_certificates(api, release, self._tls)

    def _other_jobs(self) -> str:
        return ", ".join(
            f"pod {pod['metadata']['name']} of an earlier Helm operation to end"
            for pod in self._api.find("pods", self._release.selector("hook"))
            if pod["metadata"]["name"] != socket.gethostname()
            and pod["status"]["phase"] not in ("Succeeded", "Failed")
        )

    # -- before Helm changes resources ---------------------------------------------------------------------

    def prepare(self) -> None:
        """Check the values, and bring cluster.toml and the certificates to the wanted number of shards."""
        self._release.settings()
        if not self._state.has_first_user:
            first_user(self._api, self._release)
        if not self._stored.exists:
            self._create_cluster()
            return
        api, release, stored = self._api, self._release, self._stored
        old = stored.launcher().config
        is_deployed = bool(api.find("statefulsets", release.selector("node")))
        preflight.check_immutable_values(
            release, self._state, old.topology.cluster_id, is_deployed=is_deployed
        )
        if self._state.version and not is_supported(self._state.version):
            self._state.removing = []  # such a cluster is stopped now, so it must start with all its shards
        preflight.check_shards_are_intact(api, release, stored)
        self._with_values(old)  # raises if the value `config` is invalid
        self._provide_certificates(old)  # no node answers to an expired certificate
        preflight.check_no_downgrade(stored.launcher(), self._state)
        preflight.check_modules(release, stored.launcher())
        self._log("the values are accepted")
        self._complete_removals()
        self._remove_surplus_shards()
        self._list_new_shards()

    def _create_cluster(self) -> None:
        release = self._release
        preflight.check_modules(release, None)
        preflight.check_no_old_volumes(self._api, release, range(1, release.shards + 1))
        topology = release.new_topology(release.value("clusterId") or secrets.token_hex(8))
        self._store(release.config(topology))
        self._log(f"planned cluster {topology.cluster_id} with shards {_ids(topology.shards)}")

    def _with_values(self, old: ClusterConfig) -> ClusterConfig:
        """Return `old` with the release's values. Raft's timeouts are kept even if a newer image has other
        defaults, because old and new pods run side by side during the rollout."""
        return replace(self._release.config(old.topology), raft=old.raft, formed_shards=old.formed_shards)

    def _store(self, config: ClusterConfig) -> None:
        """Store `config`, after making sure that each of its nodes has a certificate."""
        self._provide_certificates(config)
        self._state.immutable_values = self._release.immutable_values()
        self._state.highest_shard_id = max(self._state.highest_shard_id, int(config.topology.shards[-1].id))
        self._stored.set_config(render(config))
        self._stored.save()

    def _provide_certificates(self, config: ClusterConfig) -> None:
        if issued := provide_certificates(self._api, self._release, config.topology, self._tls, self._waiter):
            self._log(f"issued certificates for {', '.join(issued)}")

    def _list_new_shards(self) -> None:
        config, state = self._stored.launcher().config, self._state
        positions = range(len(config.topology.shards) + 1, self._release.shards + 1)
        preflight.check_no_old_volumes(self._api, self._release, positions)
        numbered = enumerate(positions, start=state.highest_shard_id + 1)
        new = [self._release.plan_shard(position, number) for number, position in numbered]
        state.adding += [shard.id for shard in new]
        state.needs_rebalance |= bool(new)
        topology = replace(config.topology, shards=(*config.topology.shards, *new))
        self._store(self._with_values(replace(config, topology=topology)))
        if new:
            self._log(f"planned shards {_ids(new)}")

    def _remove_surplus_shards(self) -> None:
        surplus = [shard.id for shard in self._stored.launcher().topology.shards[self._release.shards :]]
        if not surplus:
            return
        self._state.needs_rebalance = True  # in case the next values keep these shards after all
        self._stored.save()
        # A shard that has not served yet has no pods to receive slots. `finish` gives it its share.
        self._retry(partial(self._rebalance, without=[*surplus, *map(ShardId, self._state.adding)]))
        self._state.removing = list(surplus)
        self._stored.save()
        self._complete_removals()

    def _complete_removals(self) -> None:
        """Remove the shards in `state.removing`, last first, and delete the volumes of removed shards."""
        state = self._state
        while state.removing:
            shard = state.removing[-1]
            position = [it.id for it in self._stored.launcher().topology.shards].index(ShardId(shard)) + 1
            self._retry(partial(self._remove_shard, shard))
            state.removing.pop()
            state.adding = [other for other in state.adding if other != shard]
            state.deleting.append(position)
            self._stored.save()
            self._log(f"removed shard {shard}")
        while state.deleting:
            self._delete_pods_and_volumes(state.deleting[-1])
            state.deleting.pop()
            self._stored.save()

    def _remove_shard(self, shard: str) -> None:
        remove_shard(self._stored.launcher(), shard, _ignore_progress)

    def _delete_pods_and_volumes(self, position: int) -> None:
        """Delete the StatefulSet at `position` and its volumes, and wait until they are gone.

        A later Job may have given the position to a new shard while this one was suspended. So this deletes
        only resources that existed while the stored state still asked for their deletion.
        """
        api, release = self._api, self._release
        statefulset = api.get("statefulsets", release.statefulset(position))
        claims = [api.get("persistentvolumeclaims", name) for name in release.volume_claims(position)]
        self._stored.check_unchanged()

        def delete(kind: str, resource: Resource | None) -> None:
            if resource is not None:
                api.delete(kind, resource["metadata"]["name"], resource["metadata"]["uid"])

        def remaining(kind: str, names: list[str]) -> str:
            found = ", ".join(name for name in names if api.get(kind, name))
            return found and f"the deletion of {found}"

        delete("statefulsets", statefulset)
        self._waiter.until(partial(remaining, "pods", release.pods(position)))
        for claim in claims:
            delete("persistentvolumeclaims", claim)
        self._waiter.until(partial(remaining, "persistentvolumeclaims", release.volume_claims(position)))
        self._log(f"deleted {release.statefulset(position)} and its volumes")

    # -- after Helm has changed resources ------------------------------------------------------------------

    def finish(self) -> None:
        """Bring the running cluster to the release's values, and return once all of them are in effect."""
        state, stored = self._state, self._stored
        if not stored.exists:
            raise ConfigError(f"ConfigMap {stored.name} does not exist: restore it")
        for position in range(1, len(stored.launcher().topology.shards) + 1):
            self._api.annotate("statefulsets", self._release.statefulset(position), KEEP_ANNOTATIONS)
        self._refresh_mounted_files()
        selector = self._release.selector("node")
        Rollout(self._api, stored.launcher(), selector, self._waiter, self._form_new_shards).run()
        self._record_formed(*(shard.id for shard in stored.launcher().topology.shards))
        self._record_version()
        self._check_has_users()
        while state.adding:
            self._retry(partial(self._add_shard, state.adding[0]))
            self._log(f"added shard {state.adding.pop(0)}")
            stored.save()
        if self._release.modules:
            await_modules(stored.launcher())
        self._retry(self._apply_settings)  # first, so that no client logs in before the network rules apply
        self._retry(self._create_first_user)
        if state.needs_rebalance:
            self._retry(self._rebalance)
            state.needs_rebalance = False
            stored.save()
        self._log(f"shards {_ids(stored.launcher().topology.shards)} are up to date and ready")

    def _refresh_mounted_files(self) -> None:
        """Make the kubelets update the pods' copies of the ConfigMap and the Secret now. They do so whenever
        a pod changes, and otherwise only about once a minute."""
        exporters = self._api.find("pods", self._release.selector("exporter"))
        pods = [*map(pod_name, self._stored.launcher().topology.nodes)]
        for pod in (*pods, *(it["metadata"]["name"] for it in exporters)):
            self._api.annotate("pods", pod, {"azimuth/refreshed-by": socket.gethostname()})

    def _record_version(self) -> None:
        launcher = self._stored.launcher()
        with launcher.admin() as admin:
            answer = next(iter(ask(launcher.topology, admin, launcher.node_ids()).values()), None)
        if answer is None:
            raise AzimuthError("no node answers any more")
        self._state.version, self._state.engine_version = answer.version, answer.engine_version
        self._stored.save()

    def _form_new_shards(self, admin: Admin, answers: Answers) -> None:
        """Take the next step in forming the shards of an installation, and those that are being added. Their
        pods are not ready before that."""
        config, state = self._stored.launcher().config, self._state
        for shard in config.topology.shards:
            is_new = not state.version or shard.id in state.adding
            advance_first_start(
                admin,
                config.topology,
                shard,
                answers,
                is_requested=is_new and shard.id not in config.formed_shards.split(),
                use_up=partial(self._record_formed, shard.id),
            )

    def _record_formed(self, *shards: ShardId) -> None:
        """List `shards` as formed in cluster.toml, which uses up the requests for their first start."""
        config = self._stored.launcher().config
        formed = " ".join(sorted({*config.formed_shards.split(), *shards}))
        if formed != config.formed_shards:
            self._stored.set_config(render(replace(config, formed_shards=formed)))
            self._stored.save()
            self._refresh_mounted_files()

    def _check_has_users(self) -> None:
        """Plan to create the first user and the settings again, if the cluster has lost them with all its
        volumes and an operator has accepted that."""
        state = self._state
        if state.has_first_user and not read_access(self._stored.launcher()).version:
            self._log("the cluster has lost its users and settings: applying the values again")
            state.has_first_user, state.settings = False, {}
            self._stored.save()

    def _add_shard(self, shard: str) -> None:
        add_shard(self._stored.launcher(), _ignore_progress, shard_id=shard, timeout_s=self._waiter.timeout_s)

    def _apply_settings(self) -> None:
        """Commit the settings whose values have changed since the last Job, and wait for all nodes to apply
        them. The others are left alone, so that a change by `azimuth parameters set` survives an upgrade."""
        state, wanted = self._state, self._release.settings()
        names = {*state.applying, *(name for name, _ in wanted.items() ^ state.settings.items())}
        if not names:
            return
        state.applying = sorted(names)
        self._stored.save()
        changes = {name: wanted.get(name) for name in state.applying}
        if pending := change_settings(self._stored.launcher(), lambda values: changes).pending:
            raise AzimuthError("; ".join(f"node {node} {reason}" for node, reason in pending.items()))
        self._log(f"applied {', '.join(state.applying)}")
        state.settings, state.applying = wanted, []
        self._stored.save()

    def _create_first_user(self) -> None:
        """Create the first user, unless the cluster has ever had one. Until then the nodes refuse all
        clients."""
        if self._state.has_first_user:
            return
        launcher, fields = self._stored.launcher(), first_user(self._api, self._release)
        if set(read_access(launcher).users) <= {fields["name"]}:
            if behind := change_access(launcher, "user create", fields).behind:
                raise AzimuthError(f"{', '.join(behind)} did not receive the user {fields['name']}")
            self._log(f"created user {fields['name']}")
        self._state.has_first_user = True
        self._stored.save()

    # -- shared steps --------------------------------------------------------------------------------------

    def _rebalance(self, without: Collection[ShardId] = ()) -> None:
        """Spread the slots evenly over all shards except those in `without`."""
        next_line_s: dict[str, float] = {}  # by activity

        def log_move(progress: MoveProgress) -> None:
            activity = progress.activity.partition("(")[0]
            if time.monotonic() >= next_line_s.get(activity, 0):
                next_line_s[activity] = time.monotonic() + MOVE_LOG_INTERVAL_S
                self._log(progress.as_part())

        rebalance_slots(self._stored.launcher(), without, self._release.value("hooks.slotPauseMs"), log_move)

    def _retry(self, operation: Callable[[], None]) -> None:
        """Run an idempotent `operation` once the shards have primaries, and repeat it after a failure."""
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            self._waiter.until(self._missing_primaries)
            try:
                operation()
                return
            except AzimuthError as error:
                if not attempts_left or isinstance(error, MoveCancelled):
                    raise
                self._log(f"retrying after: {error}")

    def _missing_primaries(self) -> str:
        launcher = self._stored.launcher()
        with launcher.admin() as admin:
            answers = ask(launcher.topology, admin, launcher.node_ids()).values()
        excused = {*primaries_by_shard(answers), *self._state.adding, *self._state.removing}
        missing = _ids(shard for shard in launcher.topology.shards if shard.id not in excused)
        return missing and f"a primary in shard {missing}"


def check_running_release(api: KubernetesApi, release: Release, directory: Path) -> None:
    """Raise UnsupportedRelease if a pod is too old for a rolling upgrade. Changes no resource."""
    if (stored := StoredCluster(api, release, directory)).exists:
        download_certificates(api, release, directory / TLS_NAME)
        launcher = stored.launcher()
        # `prepare` replaces unusable certificates, and then asks the nodes again.
        with suppress(ConfigError), launcher.admin() as admin:
            ask(launcher.topology, admin, launcher.node_ids())


def delete_earlier_job(api: KubernetesApi, release: Release) -> None:
    """Delete the `finish` Job of an earlier operation, which may still run if Helm was killed, so that
    `prepare` need not wait for it. Helm replaces only a Job of the same name."""
    api.delete("jobs", f"{release.name}-finish")


def renew_certificates(api: KubernetesApi, release: Release, directory: Path, waiter: JobWaiter) -> list[str]:
    """Reissue the release's certificates that expire soon, and return their names."""
    stored = StoredCluster(api, release, directory)
    if not stored.exists:
        raise ConfigError(f"ConfigMap {stored.name} does not exist: restore it")
    return provide_certificates(api, release, stored.launcher().topology, directory / TLS_NAME, waiter)


def _ids(shards: Iterable[ShardSpec]) -> str:
    return ", ".join(shard.id for shard in shards)


def _ignore_progress(text: object) -> None:
    pass
