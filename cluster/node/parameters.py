"""The engine parameters in effect on a node: the defaults, overridden by the cluster-wide settings."""

from collections.abc import Callable, Mapping
from typing import Final

from azimuth.cluster.front.commands.config import TIMEOUT
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.node.shard_memory import ShardMemory

PREFIX: Final = "parameters."  # of the settings that are engine parameters

OnChange = Callable[[Mapping[str, str], bool], None]


class Parameters:
    def __init__(self) -> None:
        # Called with all values, and with whether the engine already has them.
        self.on_change: OnChange = lambda values, engine_knows: None
        self.values: Mapping[str, str] = {}
        self.memory = ShardMemory()  # for `maxmemory` "auto"
        self._defaults: Mapping[str, str] = {}
        self._fixed: Mapping[str, str] = {}
        self._settings: ClusterSettings | None = None

    @property
    def facts(self) -> Mapping[str, str]:
        return {**self._fixed, TIMEOUT: self.values.get(TIMEOUT, "0")}

    def follow(self, settings: ClusterSettings) -> None:
        """Take the parameters from `settings` from now on, and record each CONFIG SET there."""
        self._settings = settings
        settings.observers.append(self._update)

    def read(self, defaults: Mapping[str, str], fixed: Mapping[str, str]) -> None:
        """Define the parameters: `defaults` are those that users may change, and `fixed` the read-only
        ones."""
        self._defaults, self._fixed = defaults, fixed
        self._update()

    def say(self, values: Mapping[str, str]) -> None:
        """Make a client's CONFIG SET, which the local engine has already accepted, a cluster-wide change."""
        self.values = {**self.values, **values}
        self.on_change(self.values, True)
        if self._settings is not None and values:
            self._settings.set({PREFIX + name: value for name, value in values.items()})

    def _update(self) -> None:
        settings = {} if self._settings is None else self._settings.values
        values = {name: settings.get(PREFIX + name, default) for name, default in self._defaults.items()}
        if values != self.values:
            self.values = values
            self.on_change(values, False)
