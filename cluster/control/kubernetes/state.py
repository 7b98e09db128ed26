"""The ConfigMap RELEASE-cluster, which holds the nodes' cluster.toml and the progress of the chart's Jobs.

Helm does not manage this ConfigMap, so neither a rollback nor an uninstall can bring back an outdated list of
shards. A Job records each step here before it takes it, and the next Job completes an interrupted step.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.kubernetes.api import KubernetesApi
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import CONFIG_NAME

STATE_KEY: Final = "release.json"


@dataclass(slots=True)
class ReleaseState:
    """What the Jobs must remember between Helm operations."""

    immutable_values: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, str] = field(default_factory=dict)  # `Release.settings`, as last applied
    applying: list[str] = field(default_factory=list)  # names of settings whose change may be committed
    version: str = ""  # of Azimuth, after the last complete rollout; "" until the cluster has served
    engine_version: str = ""
    has_first_user: bool = False
    highest_shard_id: int = 0
    adding: list[str] = field(default_factory=list)  # ids of shards that are listed, but have not served yet
    removing: list[str] = field(default_factory=list)  # ids of shards whose removal can no longer be undone
    deleting: list[int] = field(default_factory=list)  # positions of removed shards that still have volumes
    needs_rebalance: bool = False


class StoredCluster:
    """The contents of the ConfigMap. cluster.toml is copied to `directory`, where operations can change
    it."""

    def __init__(self, api: KubernetesApi, release: Release, directory: Path) -> None:
        """Read the ConfigMap, if it exists. Raises ConfigError if its contents are not usable."""
        self._api, self._metadata, self.directory = api, release.metadata, directory
        self.name = f"{release.name}-cluster"
        self._resource = api.get("configmaps", self.name)
        self.state = ReleaseState()
        if self._resource is not None:
            try:
                self.state = ReleaseState(**json.loads(self._resource["data"][STATE_KEY]))
                self.set_config(self._resource["data"][CONFIG_NAME])
            except (KeyError, TypeError, ValueError) as error:
                raise ConfigError(
                    f"ConfigMap {self.name} is damaged, or is from another program or a newer image: {error}"
                ) from None

    @property
    def exists(self) -> bool:
        return self._resource is not None

    def launcher(self) -> Launcher:
        """Return a launcher for the current local copy of cluster.toml."""
        return Launcher(self.directory)

    def set_config(self, text: str) -> None:
        """Replace the local copy of cluster.toml."""
        (self.directory / CONFIG_NAME).write_text(text, encoding="utf-8")

    def check_unchanged(self) -> None:
        """Raise ConfigError if the ConfigMap has changed since it was read or saved."""
        if self._api.get("configmaps", self.name) != self._resource:
            raise ConfigError(f"another Job has changed ConfigMap {self.name}: run Helm again")

    def save(self) -> None:
        """Store the state and the local copy of cluster.toml atomically. Raises ApiError if the ConfigMap has
        changed since it was read."""
        data = {
            CONFIG_NAME: (self.directory / CONFIG_NAME).read_text(encoding="utf-8"),
            STATE_KEY: json.dumps(asdict(self.state), indent=1),
        }
        self._resource = self._api.put("configmaps", self.name, self._metadata, data, self._resource)
