"""The engine parameters in effect on a node: the defaults, overridden by the cluster-wide settings."""

from collections.abc import Callable, Mapping

from azimuth.cluster.front.commands.parameters import MAXMEMORY, MIN_REPLICAS, POLICY, TIMEOUT, safe_value
from azimuth.cluster.node.setting_names import PARAMETER_PREFIX
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.types import Subscribers


class Parameters:
    def __init__(self, settings: ClusterSettings | None) -> None:
        """Take the parameters from `settings`, and record each CONFIG SET there. If `settings` is None,
        changes stay on this node."""
        # Notified with all values, and with whether the engine already has them.
        self.on_change = Subscribers[[Mapping[str, str], bool]]()
        self.values: Mapping[str, str] = {}
        self.memory = ShardMemory()  # for `maxmemory` "auto"
        self.applied_value: Callable[[str, str], str] = safe_value  # replaced by the engine's own rule
        self._defaults: Mapping[str, str] = {}
        self._fixed: Mapping[str, str] = {}
        self._settings = settings
        if settings is not None:
            settings.observers.append(self._update)

    @property
    def facts(self) -> Mapping[str, str]:
        return {**self._fixed, **{name: self.values.get(name, "0") for name in (TIMEOUT, MIN_REPLICAS)}}

    @property
    def overridden(self) -> Mapping[str, str]:
        limits = self.memory.shown_limits
        return {} if limits is None else {MAXMEMORY: str(limits[0]), POLICY: limits[1]}

    def read(self, defaults: Mapping[str, str], fixed: Mapping[str, str]) -> None:
        """Define the parameters: `defaults` are those that users may change, and `fixed` the read-only
        ones."""
        self._defaults, self._fixed = defaults, fixed
        self._update()

    def say(self, values: Mapping[str, str]) -> None:
        """Make a client's CONFIG SET, which the local engine has already accepted, a cluster-wide change."""
        self.values = {**self.values, **values}
        self.on_change.notify(self.values, True)
        if self._settings is not None and values:
            self._settings.set({PARAMETER_PREFIX + name: value for name, value in values.items()})

    def _update(self) -> None:
        settings = {} if self._settings is None else self._settings.values
        values = {
            name: settings.get(PARAMETER_PREFIX + name, default) for name, default in self._defaults.items()
        }
        if values != self.values:
            self.values = values
            self.on_change.notify(values, False)
