"""Invariant 21: the recorded reply of a forwarded write directly precedes the entry with its effects.

If a record came later, a failover between the two entries would make the forwarder send the write again. If
it came earlier, the forwarder could acknowledge a write that was lost. A history shows this only if a fault
hits that moment, so the log itself is checked. The check covers pushes to lists and blocking pops.

A write without any record would be sent again too. So every unique value of a numbered command must be
committed behind a record of that command, even if the record only says that the outcome is in doubt.
"""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import hiredis

from azimuth.cluster.front.settlement.protocol import Query
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import decode_envelope
from azimuth.cluster.shard.ledger import MAY_PUBLISH, REPLY_LOST, TAG, CommandId, Marker, decode_records
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.model.parser import cut_whole
from azimuth.cluster.types import ShardId, Subscribers

Effect = tuple[str, bytes]  # "push" or "pop", and the value's token
_TOKEN = re.compile(rb"v[0-9]+(?=:|\Z)")


class _Record(NamedTuple):
    """A committed completion record of one connection."""

    log_index: int
    number: int
    marker: Marker | None  # None for a reply


@dataclass(slots=True)
class _Term:
    """The records that one shard has committed in its latest term."""

    number: int
    recorded: set[CommandId] = field(default_factory=set)
    unconfirmed: list[tuple[bytes, _Record]] = field(default_factory=list)  # by key; in the term's last entry
    expected: list[Effect] = field(default_factory=list)  # in the term's next entry with effects


class CompletionRecords:
    """The numbered commands of all forwarders, and the check of their committed records."""

    def __init__(self, marks: Counter[str]) -> None:
        """Start with an empty log. The checked effects are counted in `marks`."""
        self.on_value_committed = Subscribers[[str]]()  # with the token of each argument of an effect
        self._marks = marks
        self._commands: dict[CommandId, Sequence[Sequence[bytes]]] = {}
        self._lists: defaultdict[bytes, deque[bytes]] = defaultdict(deque)  # as committed; by key
        self._terms: dict[ShardId, _Term] = {}
        # By connection key. A record counts only once another entry of its term follows it.
        self._records: defaultdict[bytes, list[_Record]] = defaultdict(list)
        # The numbered commands that were sent with a value, by its token, until the value is committed
        self._senders: dict[bytes, set[CommandId]] = {}

    def on_sent(self, command: CommandId, block: Sequence[Sequence[bytes]]) -> None:
        """Record a numbered command. `block` is that command, or all commands of its transaction."""
        self._commands[command] = block
        for token in tokens_in(block):
            self._senders.setdefault(token, set()).add(command)

    def on_committed(self, shard: ShardId, entry: Entry) -> None:
        """Check the next committed entry of `shard`. Raises AssertionError if it lacks the effects of a
        record, or has the effects of a numbered command without a record."""
        term = self._terms.get(shard)
        if term is None or term.number != entry.term:
            term = self._terms[shard] = _Term(entry.term)
        for key, record in term.unconfirmed:
            self._records[key].append(record)
        term.unconfirmed.clear()
        if entry.kind is EntryKind.RECORD:
            envelope = decode_envelope(entry.payload)
            body = envelope.body if envelope and envelope.tag == TAG else b""
            for (key, number), outcome in decode_records(body):
                command = CommandId(key, number & ~MAY_PUBLISH)
                term.recorded.add(command)
                marker = outcome if isinstance(outcome, Marker) else None
                term.unconfirmed.append((command.key, _Record(entry.index, command.number, marker)))
                if isinstance(outcome, bytes):
                    term.expected += _effects_shown(self._commands.get(command, ()), outcome)
        elif entry.kind is EntryKind.EFFECTS:
            commands = [args for args, _ in cut_whole(entry.payload[HEADER_BYTES:]) or ()]
            for token in tokens_in(commands):
                self.on_value_committed.notify(token.decode())
                senders = self._senders.pop(token, None)
                assert senders is None or senders & term.recorded, (
                    f"the write of {token.decode()} is in entry {entry.index}, behind no record (21)"
                )
            effects = self._apply(commands)
            for action, value in term.expected:
                assert (action, value) in effects, (
                    f"the {action} of {value.decode()} is not in entry {entry.index}, behind its record (21)"
                )
            self._marks["settlement_effects_checked"] += len(term.expected)
            term.expected = []

    def prove_outcome(self, query: Query, number: int, first_index: int) -> bool:
        """Return whether the log from `first_index` on has the record of the command `number` of `query`, or
        shows that no earlier entry can have it: by a record of a blocked or an already answered command."""
        return any(
            record.number == number or record.number not in query.numbers or record.marker is Marker.WAITING
            for record in self._records[query.key]
            if record.log_index >= first_index
        )

    def _apply(self, commands: Sequence[Sequence[bytes]]) -> list[Effect]:
        """Apply replicated commands to the lists, and return their pushes and pops."""
        effects: list[Effect] = []
        for name, *args in commands:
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
    if reply is None or (isinstance(reply, hiredis.ReplyError) and encoded_reply != REPLY_LOST):
        return []
    if [args[0] for args in block] == [b"BLPOP"]:
        return [] if encoded_reply == REPLY_LOST else [("pop", _value_in(reply[1]))]
    return [("push", _value_in(args[-1])) for args in block if args[0] in (b"RPUSH", b"EVAL", b"EVALSHA")]


def tokens_in(commands: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Return the tokens of the unique values among the arguments of `commands`."""
    return [match[0] for args in commands for word in args[2:] if (match := _TOKEN.match(word))]


def _value_in(word: bytes) -> bytes:
    """Return the unique token with which a list element begins."""
    return word.partition(b":")[0]
