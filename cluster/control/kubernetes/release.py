"""The values of a Helm release, and the names and the cluster.toml that follow from them.

A shard has two numbers. Its *position*, from 1 to the value `shards`, names its StatefulSet. Its *id* is
never reused, because nodes remember removed shards. Shards are added and removed at the end, so the position
is the shard's index in cluster.toml plus one.
"""

import json
import re
import tempfile
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import tomli_w

from azimuth.cluster.az.topology import (
    PEER_PORT_OFFSET,
    ShardSpec,
    SlotRange,
    Topology,
    even_slot_ranges,
    plan_nodes,
)
from azimuth.cluster.control.certificates import service_names
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import checked
from azimuth.cluster.runtime.settings.schema import NETWORK_ALLOW, PARAMETER, SNAPSHOT
from azimuth.cluster.system.config import TLS_NAME, ClusterConfig, load, render
from azimuth.cluster.system.security.allowlist import checked_network, sorted_networks
from azimuth.cluster.types import Az, ShardId

# Values that the nodes of a running cluster must agree on, or that are part of their addresses.
IMMUTABLE = (
    "plain",
    "zones",
    "port",
    "clusterDomain",
    "tls.existingSecret",
    "tls.issuerRef",
    "config.raft",
    "config.encryption",
)
# Kubernetes does not allow changing the volume claim template of an existing StatefulSet.
IMMUTABLE_IN_STATEFULSET = ("persistence.size", "persistence.storageClass")


@dataclass(frozen=True, slots=True)
class Release:
    """A Helm release. `values` has the layout of the chart's values.yaml, which the chart's schema checks."""

    name: str
    namespace: str
    values: Mapping[str, Any]

    @classmethod
    def parse(cls, name: str, namespace: str, values_json: str) -> Release:
        """Create a release from its values in JSON. Raises ConfigError if they are not a JSON object."""
        try:
            return cls(name, namespace, dict(json.loads(values_json)))
        except (ValueError, TypeError) as error:
            raise ConfigError(f"the chart's values are not a JSON object: {error}") from None

    def value(self, path: str) -> Any:
        """Return the value at a path such as "tls.existingSecret", or None if it is not set."""
        found: Any = self.values
        for key in path.split("."):
            found = (found or {}).get(key)
        return found

    @property
    def shards(self) -> int:
        return int(self.values["shards"])

    @property
    def modules(self) -> tuple[str, ...]:
        return tuple(self.value("modules") or ())

    def settings(self) -> dict[str, str]:
        """Return the cluster-wide settings that the values ask for, by name. Raises ConfigError if an engine
        parameter or a network is invalid."""
        parameters = checked(self.value("parameters") or {}, "parameters.")
        settings = {PARAMETER + name: text for name, text in parameters.items()}
        if networks := self.value("allowedNetworks"):
            settings[NETWORK_ALLOW] = " ".join(sorted_networks(map(checked_network, networks)))
        if store := self.value("snapshots.store"):
            settings[f"{SNAPSHOT}store"] = store
            settings[f"{SNAPSHOT}daily_at"] = self.value("snapshots.dailyAt")
            settings[f"{SNAPSHOT}retention_days"] = str(self.value("snapshots.retentionDays"))
        if days := self.value("snapshots.archiveDays"):
            if not store:
                raise ConfigError("snapshots.archiveDays needs snapshots.store")
            settings[f"{SNAPSHOT}archive_days"] = str(days)
        return settings

    def immutable_values(self) -> dict[str, Any]:
        """Return the values that cannot be changed later, by path. Empty values are returned as None."""
        return {path: self.value(path) or None for path in (*IMMUTABLE, *IMMUTABLE_IN_STATEFULSET)}

    # -- names; the chart's templates use the same ones ----------------------------------------------------

    @property
    def labels(self) -> dict[str, str]:
        return {"app.kubernetes.io/name": "azimuth", "app.kubernetes.io/instance": self.name}

    @property
    def metadata(self) -> dict[str, Any]:
        """The labels and annotations of a resource that a Job creates. Argo CD would otherwise take it for
        one of its own that has left the chart, and delete it."""
        annotations = {
            "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        }
        return {"labels": self.labels, "annotations": annotations}

    def selector(self, component: str) -> str:
        """Return the label selector for the release's resources of a `component`, such as "node"."""
        labels = {**self.labels, "app.kubernetes.io/component": component}
        return ",".join(f"{key}={value}" for key, value in labels.items())

    def statefulset(self, position: int) -> str:
        return f"{self.name}-shard-{position}"

    def pods(self, position: int) -> list[str]:
        return [f"{self.statefulset(position)}-{ordinal}" for ordinal in range(self.values["zones"])]

    def volume_claims(self, position: int) -> list[str]:
        return [f"data-{pod}" for pod in self.pods(position)]

    def certificate_hosts(self) -> list[str]:
        """Return the names that every node's certificate needs besides those of its own pod."""
        return [*service_names(self._service_host(self.name)), *(self.value("tls.extraHosts") or ())]

    def _service_host(self, service: str) -> str:
        return f"{service}.{self.namespace}.svc.{self.values['clusterDomain']}"

    # -- cluster.toml --------------------------------------------------------------------------------------

    def new_topology(self, cluster_id: str) -> Topology:
        """Plan a new cluster whose shards own equally many slots."""
        ranges = enumerate(even_slot_ranges(self.shards), start=1)
        shards = tuple(self.plan_shard(position, position, (slots,)) for position, slots in ranges)
        return Topology(cluster_id=cluster_id, name=self.name, azs=self._azs(), shards=shards)

    def plan_shard(self, position: int, number: int, slots: tuple[SlotRange, ...] = ()) -> ShardSpec:
        """Plan the shard with the id `number` on the pods of the StatefulSet at `position`."""
        shard, azs, port = ShardId(f"{number:04}"), self._azs(), self.values["port"]
        domain = self._service_host(f"{self.name}-nodes")
        hosts = {az: f"{pod}.{domain}" for az, pod in zip(azs, self.pods(position), strict=True)}
        nodes = plan_nodes(
            shard=shard,
            first_az=position - 1,
            members=len(azs),
            full_nodes=len(azs),
            azs=azs,
            host="",
            port=0,
        )
        placed = (
            replace(it, host=hosts[it.az], port=port, peer_port=port + PEER_PORT_OFFSET) for it in nodes
        )
        return ShardSpec(shard, slots, tuple(placed))

    def _azs(self) -> tuple[Az, ...]:
        return tuple(Az(f"az-{letter}") for letter in ascii_lowercase[: self.values["zones"]])

    def config(self, topology: Topology) -> ClusterConfig:
        """Return the configuration of a cluster with `topology` and the release's values. Raises ConfigError
        if the value `config` is invalid."""
        base = ClusterConfig(
            topology, tls=TLS_NAME, plain=self.values["plain"], supervised=True, modules=self.modules
        )
        document = tomllib.loads(render(base))
        del document["raft"], document["limits"]  # their defaults depend on `raft.round_trip_ms`
        with tempfile.NamedTemporaryFile() as file:
            tomli_w.dump({**document, **(self.value("config") or {})}, file)
            file.flush()
            try:
                return load(Path(file.name))
            except ConfigError as error:  # its file name and line number mean nothing to the user
                reason = re.sub(rf"^{re.escape(file.name)}(:\d+)?: ", "", str(error))
                raise ConfigError(f"config: {reason}") from None
