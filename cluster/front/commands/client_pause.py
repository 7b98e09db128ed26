"""Turns off the engine's active expiry during CLIENT PAUSE, and while shard/expiry_pacing.py makes it wait.

The engine is not paused itself, or one write would hold up all clients on its lane. It still deletes an
expired key that a command accesses. Its `import-mode` would prevent that too, but must not be used on a
primary: a write that overlaps with it skips expired keys, and the same write on a replica does not.
"""

from dataclasses import dataclass
from functools import partial

from azimuth.cluster.access.engine_users import EngineUsers
from azimuth.cluster.front.lanes.reply_rewriting import is_busy


@dataclass(slots=True)
class Pause:
    until_us: int = 0  # 0: not paused
    holds_reads: bool = False


class ClientPause:
    def __init__(self, engine: EngineUsers | None) -> None:
        self._engine = engine
        self._is_stopped = False  # until the engine confirms that active expiry runs again
        self._pauses = 0  # counts pauses, so that a stale confirmation is ignored

    def tell(self, *, paused: bool) -> None:
        """Turn the engine's active key expiry off while it is `paused`, and on again afterwards. The caller
        must call this when a pause begins or ends, and once a second as a retry."""
        if self._engine is not None and paused:
            self._is_stopped, self._pauses = True, self._pauses + 1
            self._engine.set_active_expiry(False, lambda reply: None)
        elif self._engine is not None and self._is_stopped:
            self._engine.set_active_expiry(True, partial(self._on_resumed, self._pauses))

    def _on_resumed(self, pauses: int, reply: bytes) -> None:
        if pauses == self._pauses and not is_busy(reply):
            self._is_stopped = False
