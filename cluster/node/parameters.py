"""Settings of the engines: those of cluster.toml, and what clients have changed since with CONFIG SET.

Such a change is meant for the whole cluster, or the next failover would undo it. So gossip carries it: every
node has it within moments, and one that was restarted gets it again. It ends when cluster.toml says something
else about the same parameter, or when all nodes have been down, as a restart ends it in Valkey.
"""

from collections.abc import Callable, Iterable, Mapping

from azimuth.cluster.front.commands.config import TIMEOUT
from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.shard.routing.gossip import ParameterChange

OnChange = Callable[[Mapping[str, str], bool], None]


class Parameters:
    def __init__(self) -> None:
        self.on_change: OnChange = lambda values, engine_knows: None
        self.on_said: Callable[[], None] = lambda: None  # the others should hear of it
        self.said: tuple[ParameterChange, ...] = ()  # at most one a name, sorted
        self.values: Mapping[str, str] = {}
        self.memory = ShardMemory()  # for `maxmemory` "auto"
        self._written: Mapping[str, str] = {}
        self._fixed: Mapping[str, str] = {}

    @property
    def facts(self) -> Mapping[str, str]:
        return {**self._fixed, TIMEOUT: self.values.get(TIMEOUT, "0")}

    def read(self, written: Mapping[str, str], fixed: Mapping[str, str]) -> None:
        """`[engine.parameters]` with all defaults, and what is so for ever."""
        changed = {name for name, value in written.items() if self._written.get(name) != value}
        ended = [one._replace(is_over=True) for one in self.said if one.name in changed]
        self._written, self._fixed = written, fixed
        self._merge(ended)
        self._apply(engine_knows=False)

    def say(self, values: Mapping[str, str]) -> None:
        """A client, and our engine has taken them."""
        version = 1 + max((one.version for one in self.said), default=0)
        self._merge(ParameterChange(name, version, False, value) for name, value in values.items())
        self._apply(engine_knows=True)
        self.on_said()

    def hear(self, said: Iterable[ParameterChange]) -> None:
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
