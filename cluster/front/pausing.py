"""During CLIENT PAUSE the data stand still: the engine removes no expired key, and evicts none.

It is not paused itself, or one write would hold up all clients on its lane. Its `import-mode` has the
effect that is wanted. An engine that lacks the setting (before Valkey 8.1) refuses it, and goes on.
"""

from dataclasses import dataclass
from typing import Final

from azimuth.cluster.front.resp import encode_command
from azimuth.cluster.front.rewriting import is_busy
from azimuth.cluster.front.users import EngineUsers

_SETTING: Final = b"import-mode"
_TIMES: Final = 3  # a transaction that begins a pause may reach the engine late, and its reply get lost


@dataclass(slots=True)
class Pause:
    until_us: int = 0  # 0: there is none
    holds_reads: bool = False


class Standstill:
    def __init__(self, engine: EngineUsers | None) -> None:
        self._engine = engine
        self._owed = 0  # how often the engine has yet to confirm that it is over

    def in_transaction(self) -> bytes:
        """Stands in for CLIENT PAUSE there."""
        self._owed = _TIMES
        return encode_command([b"CONFIG", b"SET", _SETTING, b"yes"])

    def tell(self, *, paused: bool) -> None:
        """Once a second, and when a pause ends. Not when it begins: writes that are under way may need an
        eviction."""
        if self._engine is not None and paused:
            self._owed = _TIMES
            self._engine.configure(_SETTING, b"yes", lambda reply: None)
        elif self._engine is not None and self._owed > 0:
            self._engine.configure(_SETTING, b"no", self._on_told)

    def _on_told(self, reply: bytes) -> None:
        self._owed -= not is_busy(reply)
