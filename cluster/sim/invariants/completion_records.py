"""Invariant 21: the recorded reply of a forwarded write directly precedes the entry with its effects.

If a record came later, a failover between the two entries would make the forwarder send the write again. If
it came earlier, the forwarder could acknowledge a write that was lost. A history shows this only if a fault
hits that moment, so the log itself is checked. The check covers pushes to lists and blocking pops.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence

import hiredis

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import decode_envelope
from azimuth.cluster.shard.ledger import TAG, CommandId, decode_records
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.model.parser import cut_whole

Effect = tuple[str, bytes]  # "push" or "pop", and the value's token


class CompletionRecords:
    """The numbered commands of a plain cluster, and the check of their committed records."""

    def __init__(self, marks: Counter[str]) -> None:
        """Start with an empty log. The checked effects are counted in `marks`."""
        self._marks = marks
        self._commands: dict[CommandId, Sequence[Sequence[bytes]]] = {}
        self._lists: defaultdict[bytes, deque[bytes]] = defaultdict(deque)  # as committed; by key
        self._expected: list[Effect] = []  # in the next entry with effects, if it is of `_term`
        self._term = 0

    def on_sent(self, command: CommandId, block: Sequence[Sequence[bytes]]) -> None:
        """Record a numbered command. `block` is that command, or all commands of its transaction."""
        self._commands[command] = block

    def on_committed(self, entry: Entry) -> None:
        """Check the next committed entry. Raises AssertionError if it lacks the effects of a record."""
        if entry.term != self._term:
            self._term, self._expected = entry.term, []
        if entry.kind is EntryKind.RECORD:
            envelope = decode_envelope(entry.payload)
            for command, outcome in decode_records(
                envelope.body if envelope and envelope.tag == TAG else b""
            ):
                if isinstance(outcome, bytes):
                    self._expected += _effects_shown(self._commands.get(command, ()), outcome)
        elif entry.kind is EntryKind.EFFECTS:
            effects = self._apply(entry.payload[HEADER_BYTES:])
            for action, value in self._expected:
                assert (action, value) in effects, (
                    f"the {action} of {value.decode()} is not in entry {entry.index}, behind its record (21)"
                )
            self._marks["settlement_effects_checked"] += len(self._expected)
            self._expected = []

    def _apply(self, stream: bytes) -> list[Effect]:
        """Apply replicated commands to the lists, and return their pushes and pops."""
        effects: list[Effect] = []
        for (name, *args), _ in cut_whole(stream) or ():
            if name.upper() == b"RPUSH":
                self._lists[args[0]] += map(_value_in, args[1:])
                effects += [("push", _value_in(word)) for word in args[1:]]
            elif name.upper() == b"LPOP" and self._lists[args[0]]:
                effects.append(("pop", self._lists[args[0]].popleft()))
        return effects


def _effects_shown(block: Sequence[Sequence[bytes]], encoded_reply: bytes) -> list[Effect]:
    """Return the pushes and pops that the commands in `block` must have made, given their reply."""
    reader = hiredis.Reader()
    reader.feed(encoded_reply)
    reply = reader.gets()
    if reply is None or isinstance(reply, hiredis.ReplyError):
        return []
    if [args[0] for args in block] == [b"BLPOP"]:
        return [("pop", _value_in(reply[1]))]
    return [("push", _value_in(args[-1])) for args in block if args[0] in (b"RPUSH", b"EVAL", b"EVALSHA")]


def _value_in(word: bytes) -> bytes:
    """Return the unique token with which a list element begins."""
    return word.partition(b":")[0]
