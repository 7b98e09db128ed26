"""What scripts write without having named it, where it does not belong.

Where a command goes is decided by the keys that it names. A script can touch others, and a key of another
shard's slots is one that no client finds again: a client that asks for it is sent to the owner. In Redis
Cluster the engine refuses such a key. Ours run by themselves and do not know that there are other shards, so
it would be an acknowledged write that is lost, and a key that a snapshot holds twice.

Most such calls are refused beforehand (front/commands/key_guard.py). This is for those that it cannot see.

The effects of each script are looked at once they are committed, before its reply leaves. What belongs to
another shard is removed again, and the reply is INDOUBT: the script's other writes stay, as those of a script
that fails half-way do in Redis.

Scripts of one batch are looked at together, which costs little; if there is a stray among their effects, all
of them are in doubt. That happens once: from then on each script is set apart.

Left out: keys that a script only reads (it finds nothing), and what a script writes beyond `LOOK_BYTES_MAX`.
If the primary is lost between the script and the removal, the key stays.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import hiredis

from azimuth.cluster.errors import InDoubt
from azimuth.cluster.shard.stream import HEADER_BYTES, decode_header
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Offset

LOOK_BYTES_MAX: Final = 256 << 10  # 6 ms
_WHAT: Final = "attempted to access a non local key in a cluster node. Other writes were kept"
_PIECE_BYTES: Final = 16 << 10  # hiredis moves what is left of its buffer again and again


class WaitingScript(Protocol):
    """Its reply has not left."""

    refusal: bytes  # what its client is told instead of the engine's reply


class CrossShardWrites:
    def __init__(
        self,
        keys_of: KeysOf,
        is_ours: Callable[[bytes, bytes], bool],
        remove: Callable[[Sequence[bytes]], None],
    ) -> None:
        """`keys_of`: see `UncommittedKeys`. `is_ours`: may this command be there for this key?"""
        self._keys_of = keys_of
        self._is_ours = is_ours
        self._remove = remove
        self._scripts: dict[tuple[Offset, Offset], list[WaitingScript]] = {}
        # The last committed entries: what a script did may be committed before its own ROLE is answered, for
        # another connection's draws a boundary as well.
        self._recent: deque[tuple[Offset, Offset, bytes]] = deque()
        self.found = False  # some: so it may happen again

    def on_executed(self, script: WaitingScript, begin: Offset, end: Offset) -> None:
        """Its effects are in `[begin, end)`, which ends where a command does."""
        if begin < end:
            self._scripts.setdefault((begin, end), []).append(script)
            if self._recent and end <= self._recent[-1][1]:
                self._look(begin, end)

    def on_committed(self, payload: bytes) -> None:
        """An EFFECTS entry of ours. Call it before replies leave."""
        start, _, until = decode_header(payload)
        recent = self._recent
        recent.append((start, until, payload))
        while until - recent[0][1] > LOOK_BYTES_MAX:
            recent.popleft()
        for begin, end in [span for span in self._scripts if span[1] <= until]:
            self._look(begin, end)

    def _look(self, begin: Offset, end: Offset) -> None:
        """All that these scripts did is committed."""
        scripts = self._scripts.pop((begin, end))
        effects = b"".join(
            payload[HEADER_BYTES + max(begin - start, 0) : HEADER_BYTES + end - start]
            for start, until, payload in self._recent
            if start < end and begin < until
        )
        strays = list(dict.fromkeys(self._strays_in(effects)))
        if strays:
            self.found = True
            culprit = "Script" if len(scripts) == 1 else "This script, or one executed with it,"
            refusal = InDoubt(f"{culprit} {_WHAT}").resp()
            for script in scripts:
                script.refusal = refusal
            self._remove(strays)

    def forget(self) -> None:
        """Every waiting client has been answered."""
        self._scripts.clear()
        self._recent.clear()

    def _strays_in(self, effects: bytes) -> Iterator[bytes]:
        reader = hiredis.Reader()
        for begin in range(0, min(len(effects), LOOK_BYTES_MAX), _PIECE_BYTES):
            reader.feed(effects[begin : begin + _PIECE_BYTES])
            while (effect := reader.gets()) is not False:
                for key in self._keys_of(effect) or ():
                    if not self._is_ours(key, effect[0].upper()):
                        yield key
