"""The state of CLIENT PAUSE.

The engine's `import-mode` must not be used for it: a write on the primary would skip expired keys, and the
same write on a replica would not.
"""

from dataclasses import dataclass

from azimuth.cluster.front.users import EngineUsers


@dataclass(slots=True)
class Pause:
    until_us: int = 0  # 0: there is none
    holds_reads: bool = False


class Standstill:
    def __init__(self, engine: EngineUsers | None) -> None:
        self._engine = engine

    def in_transaction(self) -> bytes:
        """Return the command that stands in for CLIENT PAUSE in a transaction."""
        return b"*1\r\n$4\r\nROLE\r\n"

    def tell(self, *, paused: bool) -> None:
        """Leave the engine as it is: keys expire during a pause."""
