"""Engine settings: those in cluster.toml, overridden by clients' CONFIG SET.

A CONFIG SET applies to the whole cluster, because the next failover would otherwise undo it. Gossip spreads
it to every node, including restarted ones. An override ends when that parameter changes in cluster.toml, or
when all nodes are down at once, just as a restart ends it in Valkey.
"""

from collections.abc import Callable, Iterable, Mapping

from azimuth.cluster.front.commands.config import TIMEOUT
from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.shard.routing.gossip import ParameterChange

OnChange = Callable[[Mapping[str, str], bool], None]


class Parameters:
    def __init__(self) -> None:
        self.on_change: OnChange = lambda values, engine_knows: None
        self.on_local_change: Callable[[], None] = lambda: None  # gossips a local CONFIG SET
        self.said: tuple[ParameterChange, ...] = ()  # overrides: at most one per name, sorted
        self.values: Mapping[str, str] = {}
        self.memory = ShardMemory()  # for `maxmemory` "auto"
        self._written: Mapping[str, str] = {}
        self._fixed: Mapping[str, str] = {}

    @property
    def facts(self) -> Mapping[str, str]:
        return {**self._fixed, TIMEOUT: self.values.get(TIMEOUT, "0")}

    def read(self, written: Mapping[str, str], fixed: Mapping[str, str]) -> None:
        """Apply the engine parameters from cluster.toml.

        `written` is the `[engine.parameters]` table with defaults filled in, and `fixed` holds the read-only
        settings. A value that has changed in the file overrides an earlier CONFIG SET of that parameter.
        """
        changed = {name for name, value in written.items() if self._written.get(name) != value}
        ended = [one._replace(is_over=True) for one in self.said if one.name in changed]
        self._written, self._fixed = written, fixed
        self._merge(ended)
        self._apply(engine_knows=False)

    def say(self, values: Mapping[str, str]) -> None:
        """Record and gossip a client's CONFIG SET, which the local engine has already accepted."""
        version = 1 + max((one.version for one in self.said), default=0)
        self._merge(ParameterChange(name, version, False, value) for name, value in values.items())
        self._apply(engine_knows=True)
        self.on_local_change()

    def hear(self, said: Iterable[ParameterChange]) -> None:
        """Merge the CONFIG SET values that another node sent by gossip, and apply them if any is new."""
        before = self.said
        self._merge(one for one in said if one.name in self._written)
        if self.said != before:
            self._apply(engine_knows=False)

    def _merge(self, said: Iterable[ParameterChange]) -> None:
        newest: dict[str, ParameterChange] = {}
        for one in (*self.said, *said):
            newest[one.name] = max(one, newest.get(one.name, one))
        self.said = tuple(newest[name] for name in sorted(newest))

    def _apply(self, *, engine_knows: bool) -> None:
        self.values = {**self._written, **{one.name: one.value for one in self.said if not one.is_over}}
        self.on_change(self.values, engine_knows)
