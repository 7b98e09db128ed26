"""Detects and removes keys of other shards that a script wrote without declaring them.

A command is routed by the keys that it declares, but a script can write other keys. If such a key belongs to
another shard, no client can read it, because reads are redirected to the owner. In Redis Cluster the engine
refuses the write. Our engines run standalone and know nothing of other shards, so the result would be an
acknowledged write that is lost, and a duplicate key in snapshots.

Most such calls are refused in advance (front/rules/key_guard.py). This module catches the rest.

A script's effects are checked after they commit and before its reply is released. Keys of other shards are
deleted, and the reply becomes INDOUBT. The script's other writes stay, as they do in Redis when a script
fails half-way.

The scripts of one batch are checked together, which is cheap. If their effects contain a stray key, all of
them are in doubt. That happens only once: afterwards each script is checked separately.

Left out: keys that a script only reads (it finds nothing), and effects beyond `PARSE_BYTES_MAX`. If the
primary fails between the script and the deletion, the key stays.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from azimuth.cluster.errors import InDoubt
from azimuth.cluster.shard.stream import HEADER_BYTES, commands_in, decode_header
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.slot_moves.effects import outside_pieces
from azimuth.cluster.types import Offset

PARSE_BYTES_MAX: Final = 256 << 10  # takes about 6 ms to parse
_ERROR_TEXT: Final = "attempted to access a non local key in a cluster node. Other writes were kept"
_CHANNELS_OF_NODES: Final = b"azimuth."  # of marks in the log, which may lie beside a script's effects


class WaitingScript(Protocol):
    """A Lua script that the engine has executed, and whose reply has not been sent to the client yet."""

    refusal: bytes  # if set, the error that the client gets instead of the engine's reply


class CrossShardWrites:
    def __init__(
        self,
        keys_of: KeysOf,
        is_ours: Callable[[bytes, bytes], bool],
        remove: Callable[[Sequence[bytes]], None],
    ) -> None:
        """Create a checker that detects when a Lua script has written keys that belong to another shard.

        `keys_of` returns the keys that a replicated command may change. `is_ours(key, command)` returns
        whether that write is allowed on this shard. `remove` deletes the keys that were wrongly written.
        """
        self._keys_of = keys_of
        self._is_ours = is_ours
        self._remove = remove
        self._scripts: dict[tuple[Offset, Offset], list[WaitingScript]] = {}
        # The most recently committed entries. A script's effects may commit before its own ROLE is answered,
        # because the ROLE of another connection also provides a boundary.
        self._recent: deque[tuple[Offset, Offset, bytes]] = deque()
        self.found = False  # a stray key was found before, so more are likely

    def on_executed(self, script: WaitingScript, begin: Offset, end: Offset) -> None:
        """Register an executed Lua script, so that it is checked for writes to keys of other shards.

        The check runs once the script's writes commit. They lie between the offsets `begin` and `end` of the
        replication stream. `end` is exclusive, and must not be in the middle of a command.
        """
        if begin < end:
            self._scripts.setdefault((begin, end), []).append(script)
            if self._recent and end <= self._recent[-1][1]:
                self._check_scripts(begin, end)

    def on_committed(self, payload: bytes) -> None:
        """Process a committed log entry, and check whether Lua scripts wrote keys of other shards.

        `payload` is the entry's payload of replicated commands. Each registered script is checked once all
        its writes are committed. The caller must call this before sending the entry's replies, because the
        check may replace a reply with an error.
        """
        start, _, until = decode_header(payload)
        recent = self._recent
        recent.append((start, until, payload))
        while until - recent[0][1] > PARSE_BYTES_MAX:
            recent.popleft()
        for begin, end in [span for span in self._scripts if span[1] <= until]:
            self._check_scripts(begin, end)

    def _check_scripts(self, begin: Offset, end: Offset) -> None:
        """Delete any keys that Lua scripts wrote here although they belong to another shard.

        `[begin, end)` is the committed range of the replication stream to check. If such a key is found,
        every script in that range gets an INDOUBT error as its reply.
        """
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
            refusal = InDoubt(f"{culprit} {_ERROR_TEXT}").resp()
            for script in scripts:
                script.refusal = refusal
            self._remove(strays)

    def forget(self) -> None:
        """Discard all pending checks for cross-shard writes by Lua scripts, and the log entries buffered for
        them. The caller must already have answered the clients of those scripts."""
        self._scripts.clear()
        self._recent.clear()

    def _strays_in(self, effects: bytes) -> Iterator[bytes]:
        for effect in outside_pieces(commands_in(effects, 0, PARSE_BYTES_MAX)):
            if effect[0].upper() == b"SPUBLISH" and effect[1].startswith(_CHANNELS_OF_NODES):
                continue
            for key in self._keys_of(effect) or ():
                if not self._is_ours(key, effect[0].upper()):
                    yield key
