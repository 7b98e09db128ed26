"""Put the cluster-wide settings into effect on a running node, and report those that are not."""

import time
from collections.abc import Mapping

from azimuth.cluster.access.process.iam import IamKey, verifies
from azimuth.cluster.front.commands.parameters import complete, for_engine, without_effect
from azimuth.cluster.node import Node
from azimuth.cluster.node.setting_names import ALLOWED_COMMANDS
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.runtime.settings.network import NetworkRules
from azimuth.cluster.runtime.settings.schema import PARAMETER, keys_in, with_values
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.system.config import ClusterConfig


class LiveSettings:
    """The settings in effect on one node. `config` is always cluster.toml as it was at startup, with the
    current cluster-wide settings."""

    def __init__(
        self, config: ClusterConfig, node: Node, engine: ValkeyEngine | None, resolver: Resolver
    ) -> None:
        """Apply the settings of `node` now and after each change. `engine` is None on a journal-only node."""
        self.config = config
        self.network = NetworkRules(node, resolver, plain=config.plain)
        self._node = node
        self._engine = engine
        self._iam_keys: Mapping[str, IamKey] = {}
        self._no_effect: Mapping[str, str] = {}  # the parameters that were logged as having no effect
        node.parameters.on_change.add(self._update_engine)
        if engine is not None:
            node.parameters.applied_value = engine.applied_value
        node.clients.take_parameters(complete({}))
        node.cluster_settings.observers.append(self._apply)
        self._apply()

    def _apply(self) -> None:
        values = self._node.cluster_settings.values
        self.config = with_values(self.config, values)
        no_effect = without_effect(self.config.engine_parameters)
        for name in sorted(no_effect.keys() - self._no_effect.keys()):
            self._node.log.warning("parameter_has_no_effect", name=name, reason=no_effect[name])
        self._no_effect = no_effect
        self.network.set_allowed(self.config.network_allow)
        self._iam_keys = keys_in(values)

    def _update_engine(self, parameters: Mapping[str, str], engine_knows: bool) -> None:
        if self._engine is not None:
            self._engine.set_parameters(for_engine(parameters), engine_knows=engine_knows)

    def verify_token(self, user: str, token: str) -> bool:
        return verifies(token, user, self.config.topology.name, self._iam_keys, time.time())

    def pending(self) -> dict[str, str]:
        """Return the reason for each setting that this node has received but not finished applying."""
        settings, engine = self._node.cluster_settings, self._engine
        found: dict[str, str] = {}
        if engine is not None:
            why = "is blocked by a script" if engine.busy_reply else "has not confirmed the value"
            found = {PARAMETER + name: f"its engine {why}" for name in engine.unconfirmed_parameters}
        if self._node.users.engine is not None and self._node.users.engine.is_behind_table:
            found[ALLOWED_COMMANDS] = "its engine has not confirmed the list"
        if not settings.is_saved:
            cause = f" ({settings.save_failure})" if settings.save_failure else ""
            found |= dict.fromkeys(settings.record.changes, f"has not saved the settings{cause}")
        return found

    def refused(self) -> dict[str, str]:
        """Return the engine's error for each setting whose value it has refused."""
        refused = {} if self._engine is None else self._engine.refused_parameters
        return {PARAMETER + name: reason for name, reason in sorted(refused.items())}

    def problems(self) -> list[str]:
        """Describe the settings and users that are not in effect, for `azimuth status`."""
        found = [
            f"its engine refuses the value of {name.removeprefix(PARAMETER)} ({reason}): "
            "choose another with `azimuth parameters set`"
            for name, reason in self.refused().items()
        ]
        if failure := self._node.cluster_settings.save_failure:
            found.append(f"it cannot save the settings ({failure})")
        return found + self._node.users.problems()
