"""SLOWLOG and COMMANDLOG: attributes the engine's entries to the clients that sent the commands.

Clients share connections to the engine, so its entries name only the node. A lane therefore records the
commands of every slow batch. Most of them are fast, so the records are kept only until the engine's logs
have been read (runtime/logs/slow_log_watcher.py). An entry that matches a record by its arguments and its
time keeps that client for as long as the engine keeps the entry. If several clients match, it gets none.
The node's own commands are filtered out.
"""

import re
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

import hiredis

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.commands.parameters import LOG_LENGTHS, engine_value
from azimuth.cluster.front.commands.scripts import without_slots
from azimuth.cluster.front.lanes.lane import SLOW_US, client_of
from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.native.path import SCRIPTED
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition, policy
from azimuth.cluster.front.protocol.resp import (
    INT_MAX,
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    parse_all,
    strict_integer,
)
from azimuth.cluster.front.rules.determinism import as_typed
from azimuth.cluster.types import Subscribers

LOGS: Final = frozenset(
    f"{log}|{what}" for log in ("commandlog", "slowlog") for what in ("get", "len", "reset")
)
LENGTHS: Final = frozenset({"commandlog|len", "slowlog|len"})
OWN_CLIENT_NAME: Final = b"azimuth-node"  # of the connections to the engine that serve no client
DEFAULT_COUNT: Final = b"10"  # the default count of SLOWLOG GET
SLOW: Final = b"slow"  # the name of SLOWLOG among the logs of COMMANDLOG
ALL_NOTED_BYTES_MAX: Final = 1 << 20  # no client is charged for the records
OVERHEAD_PER_RECORD_BYTES: Final = 200  # beyond the command and the client's name
RECORD_DELAYS_S: Final = range(-1, 4)  # from the time of an entry to that of its record
WHOLE_BYTES_MAX: Final = 2 << 10  # of a longer command, only what the engine logs is recorded
NOTED_BYTES: Final = 64 << 10  # of a client's name, and of a transaction whose commands are all recorded
LATE_RECORD_MS: Final = 250  # how long after a read the record of one of its entries can still arrive
UNKNOWN_ADDRESS: Final = b"?:0"  # as in Valkey; clients such as Jedis need a host and a port
ARGS_MAX, ARG_BYTES_MAX = 32, 128  # the engine truncates logged commands to these limits
SPARE_ENTRIES: Final = 5  # fetched beyond a client's count, because some may be the node's own commands
OMITTED_ARGS_MAX: Final = 10_000  # of an entry whose keys are looked for

Entry = Sequence[Any]  # of the engine's log: id, Unix time, µs or bytes, arguments, address, name
_Sender = tuple[bytes, bytes]  # a client's address and name
_UNKNOWN: Final = (b"", b"")


def for_engine(args: list[bytes]) -> bytes:
    """Encode a client's SLOWLOG or COMMANDLOG command for the engine, changed to fetch all entries.

    The engine's log also contains the node's own commands. Those are removed from the reply first, and only
    then is the reply cut to the number of entries that the client requested.
    """
    if args[1].lower() == b"len":
        return encode_command([args[0], b"GET", b"-1", *args[2:]])
    count = strict_integer(args[2] if len(args) > 2 else DEFAULT_COUNT)
    if args[1].lower() == b"reset" or count is None or count < -1:
        return encode_command(args)  # the engine reports invalid arguments
    return encode_command([args[0], b"GET", b"-1", *args[3:]])


def may_count_entries(
    spec: CommandSpec, table: CommandTable, may: Callable[[CommandSpec], bool | None]
) -> bool | None:
    """Return whether a user may run both the LEN command `spec` and the GET that replaces it, or None if that
    is not known yet. If not, the engine must get LEN itself, so that it checks the right permission."""
    answers = [may(spec), may(table.specs[spec.name].subcommands[b"get"])]
    return None if None in answers else all(answers)


def _is_clients(entry: Entry) -> bool:
    command = entry[3]
    if list(entry[5:6]) == [OWN_CLIENT_NAME]:
        return False
    if not command[0].isupper():  # the node sends its own commands in upper case
        return True
    words = [word.decode("utf-8", "replace").lower() for word in command[:2]]
    dispositions = {policy(words[0])[0], policy("|".join(words))[0]}
    return not dispositions <= {Disposition.LOCAL, Disposition.REFUSED}


@runtime_checkable
class _NamedClient(Protocol):
    """A recipient of replies that is a client's session, as opposed to the node itself."""

    @property
    def address(self) -> str: ...
    @property
    def name(self) -> bytes: ...


class LoggedCommand(NamedTuple):
    """An entry of SLOWLOG or COMMANDLOG, with the arguments as its client has sent them."""

    id: int
    at_s: int  # Unix time
    amount: int  # the duration in microseconds, or the size in bytes
    args: list[bytes]
    address: bytes  # empty if the client is unknown
    name: bytes
    is_in_script: bool  # its duration is part of a script's, which has its own entry

    def keys(self, table: CommandTable | None) -> list[bytes]:
        """Return the keys among the logged arguments. The engine has shortened long ones."""
        args = self.args
        if omitted := omitted_count(args):  # so that the positions of the keys can be computed
            args = [*args[:-1], *[b""] * min(omitted, OMITTED_ARGS_MAX)]
        return [key for key in keys_in(args, table) if key or not omitted]


def omitted_count(logged: Sequence[bytes]) -> int:
    """Return the number of arguments that the engine has replaced with the last one in `logged`."""
    found = re.fullmatch(rb"\.\.\. \((\d+) more arguments\)", logged[-1])
    return int(found[1]) if found and len(logged) > 1 else 0


def keys_in(args: Sequence[bytes], table: CommandTable | None) -> list[bytes]:
    """Return the keys of a command, or [] if it is invalid."""
    try:
        return [] if table is None else table.lookup(args).keys(args)
    except ReplyError:
        return []


@dataclass(slots=True, eq=False)
class _Batch:
    """The records of one slow batch."""

    at_ms: int  # Unix time
    commands: list[SlowCommand]
    size: int
    matched: set[tuple[bytes, int, int]] = field(default_factory=set)  # a log, and a command's position


class SlowClients:
    """The senders of the commands in the engine's logs."""

    def __init__(
        self, parameters: Callable[[], Mapping[str, str]] = dict, wall_ms: Callable[[], int] = int
    ) -> None:
        self.on_recorded = Subscribers[[Sequence[SlowCommand]]]()
        self.wanting_all: set[object] = set()  # while it has a member, every batch is recorded
        # Searches the clients of large commands that have no record (sender_search.py).
        self.find_senders: (
            Callable[[bytes, Sequence[LoggedCommand]], Sequence[_NamedClient | None]] | None
        ) = None
        self.unread_bytes = 0  # of `_unread`
        self._parameters = parameters
        self._wall_ms = wall_ms
        self._unread: deque[_Batch] = deque()  # recorded since the last read of the logs began
        self._being_read: list[_Batch] = []
        self._missed_ms: dict[tuple[int, ...], int] = {}  # when recent entries first lacked their record
        self._senders: dict[bytes, dict[tuple[int, ...], _Sender]] = {log: {} for log in LOG_LENGTHS}

    @property
    def logged_us(self) -> int:
        """The duration from which the engine logs a command, or a negative number if it logs none."""
        return int(self._parameters().get("slowlog-log-slower-than", -1))

    def slow_us(self) -> int:
        """Return the duration, in microseconds, from which the commands of a batch are recorded."""
        if self.wanting_all:
            return 0
        return SLOW_US if (logged_us := self.logged_us) < 0 else min(logged_us, SLOW_US)

    def note(self, sent: Sequence[tuple[object, bytes]]) -> None:
        """Record a slow batch of a lane. `sent` pairs each reply's recipient with the encoded command."""
        clients = [(client_of(receiver), raw) for receiver, raw in sent]
        named = [(client, raw) for client, raw in clients if isinstance(client, _NamedClient)]
        self.add([SlowCommand(raw, client.address.encode(), client.name) for client, raw in named])

    def add(self, commands: Sequence[SlowCommand]) -> None:
        """Record the commands of a slow batch, and forget the oldest unread batches beyond the limit."""
        batch = _Batch(self._wall_ms(), [], 0)
        for command in commands:
            record = command
            if command.size > WHOLE_BYTES_MAX:
                record = SlowCommand(_shortened(command.raw), command.address, command.name[:NOTED_BYTES])
            batch.commands.append(record)
            batch.size += record.size + OVERHEAD_PER_RECORD_BYTES
            if batch.size > ALL_NOTED_BYTES_MAX:
                break
        if commands:
            self._unread.append(batch)
            self.unread_bytes += batch.size
            while self.unread_bytes > ALL_NOTED_BYTES_MAX and len(self._unread) > 1:
                self.unread_bytes -= self._unread.popleft().size
            self.on_recorded.notify(batch.commands)

    def begin_read(self) -> None:
        """Keep the current records until `end_read`. Call this before the engine is asked for its logs."""
        if sum(batch.size for batch in self._being_read) < ALL_NOTED_BYTES_MAX:  # of reads that have failed
            self._being_read += self._unread
        self._unread.clear()
        self.unread_bytes = 0

    def end_read(self, logs: Mapping[bytes, Sequence[Entry]]) -> None:
        """Find the clients of the new entries in `logs`, and forget the records from before the read."""
        now_ms, missed = self._wall_ms(), dict[tuple[int, ...], int]()
        for log, entries in logs.items():
            unknown = [one[:3] for one in self.attributed(log, entries) if not one.address]
            missed |= {
                key: self._missed_ms.get(key, now_ms)
                for key in unknown
                if log == SLOW and now_ms // 1000 - key[1] in RECORD_DELAYS_S
            }
        self._being_read, self._missed_ms = [], missed

    def attributed(self, log: bytes, entries: Sequence[Entry]) -> list[LoggedCommand]:
        """Return the clients' commands among the `entries` of the engine's `log`, both newest first."""
        entries, senders = list(filter(_is_clients, entries)), self._senders[log]
        self._match(log, [entry for entry in reversed(entries) if tuple(entry[:3]) not in senders])
        found, of_script, left_us = [], _UNKNOWN, -1
        for number, at_s, amount, args, *_ in entries:
            sender, is_in_script = senders.get((number, at_s, amount), _UNKNOWN), False
            if args[0].decode("utf-8", "replace").lower() in SCRIPTED:
                of_script, left_us = sender, amount
            elif sender is _UNKNOWN and amount <= left_us:  # a script's calls follow the script in the list
                sender, left_us, is_in_script = of_script, left_us - amount, True
            else:
                left_us = -1
            typed = as_typed(without_slots(args))
            found.append(LoggedCommand(number, at_s, amount, typed, *sender, is_in_script))
        length, parameters = LOG_LENGTHS[log], self._parameters()
        excess = len(senders) - int(engine_value(length, parameters.get(length, str(len(senders)))))
        for old in sorted(senders, key=itemgetter(1, 0))[:excess] if excess > 0 else ():
            del senders[old]
        return found

    def _match(self, log: bytes, entries: Sequence[Entry]) -> None:
        """Store the clients of `entries`, which are in the order of their execution."""
        batches, alike = [*self._being_read, *self._unread], dict[tuple[bytes, ...], list[Entry]]()
        times_s = {batch.at_ms // 1000 - delay_s for batch in batches for delay_s in RECORD_DELAYS_S}
        for entry in entries:
            if entry[1] in times_s:
                alike.setdefault(_logged_part(entry[3]), []).append(entry)
        records: dict[tuple[bytes, ...], list[tuple[_Batch, int, int]]] = {words: [] for words in alike}
        names = {words[0] for words in alike}
        for batch in batches if alike else ():
            for place, command in enumerate(batch.commands):
                if any(name in command.raw for name in names):
                    for part, words in enumerate(parse_all(command.raw)):
                        if (log, place, part) not in batch.matched:
                            records.get(_logged_part(words), []).append((batch, place, part))
        for words, found in records.items():
            since_ms = found[0][0].at_ms - LATE_RECORD_MS if found else 0
            same = [one for one in alike[words] if self._missed_ms.get(tuple(one[:3]), since_ms) >= since_ms]
            senders = [batch.commands[place][1:] for batch, place, _ in found]
            if len(found) > len(same) and len(set(senders)) > 1:
                continue  # only some of these commands were logged, and nothing says which
            if len(found) < len(same) and log != SLOW:
                continue  # a large command need not be slow, so any of these may lack its record
            for entry, sender, (batch, place, part) in zip(same, senders, found, strict=False):
                self._senders[log][tuple(entry[:3])] = sender
                batch.matched.add((log, place, part))

    def newest_count(self, args: list[bytes]) -> int | None:
        """Return how many of the engine's newest entries usually suffice for the SLOWLOG GET `args`, or None
        if all must be fetched at once. With a low threshold, a second attempt would show the first."""
        count = strict_integer(args[2] if len(args) > 2 else DEFAULT_COUNT)
        if count is None or not 0 <= count < INT_MAX or len(args) > 3 or 0 <= self.logged_us < SLOW_US:
            return None
        return count + SPARE_ENTRIES

    def rewrite_newest(self, reply: bytes, args: list[bytes], asked: int) -> bytes | None:
        """Rewrite a reply with up to `asked` entries like `rewrite`. Returns None if the whole log could give
        another result: too many entries are the node's own, or an older entry may match a record."""
        if not reply.startswith(b"*%d\r\n" % asked):
            return self.rewrite(reply, args)
        oldest_s = next(parse_all(reply))[-1][1]
        if any(
            it.at_ms // 1000 - oldest_s < RECORD_DELAYS_S.stop for it in (*self._being_read, *self._unread)
        ):
            return None
        result = self.rewrite(reply, args)
        return result if result.startswith(b"*%d\r\n" % (asked - SPARE_ENTRIES)) else None

    def rewrite(self, reply: bytes, args: list[bytes]) -> bytes:
        """Rewrite the engine's SLOWLOG or COMMANDLOG reply for a client.

        The node's own commands are removed, and each remaining entry gets its client's address and name. The
        address is UNKNOWN_ADDRESS if the client is not known.
        """
        reader = hiredis.Reader()
        reader.feed(reply)
        if not isinstance(entries := reader.gets(), list):
            return reply
        log = args[-1].lower() if args[-1].lower() in LOG_LENGTHS else SLOW
        commands = self.attributed(log, entries)
        if log != SLOW and self.find_senders and (unknown := [one for one in commands if not one.address]):
            for command, client in zip(unknown, self.find_senders(log, unknown), strict=True):
                if client is not None:
                    self._senders[log][command[:3]] = client.address.encode(), client.name[:NOTED_BYTES]
            commands = self.attributed(log, entries)
        del commands[int(self._parameters().get(LOG_LENGTHS[log], len(commands))) :]
        if args[1].lower() == b"len":
            return encode_integer(len(commands))
        count = int(args[2] if len(args) > 2 else DEFAULT_COUNT)
        return encode_array([_encoded(one) for one in (commands if count == -1 else commands[:count])])


def _encoded(command: LoggedCommand) -> bytes:
    numbers = map(encode_integer, (command.id, command.at_s, command.amount))
    sender = map(encode_bulk, (command.address or UNKNOWN_ADDRESS, command.name))
    return encode_array([*numbers, encode_command(command.args), *sender])


def _logged_part(args: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the part of a command that is the same in its record and in the engine's entry."""
    return tuple(word[:ARG_BYTES_MAX] for word in args[: ARGS_MAX - 1])


def _shortened(raw: bytes) -> bytes:
    """Encode the commands in `raw`, each cut off just beyond the limits of the engine's log. If `raw` is
    longer than NOTED_BYTES, only its first command is kept."""
    commands = parse_all(raw) if len(raw) <= NOTED_BYTES else [_first_words(raw)]
    return b"".join(
        encode_command([word[: ARG_BYTES_MAX + 1] for word in words[: ARGS_MAX + 1]]) for words in commands
    )


def _first_words(raw: bytes) -> list[bytes]:
    """Return the beginning of the first command in `raw`, without copying the rest."""
    at, words = raw.index(b"\r\n") + 2, []
    for _ in range(min(int(raw[1 : at - 2]), ARGS_MAX + 1)):
        start = raw.index(b"\r\n", at) + 2
        size = int(raw[at + 1 : start - 2])
        words.append(raw[start : start + min(size, ARG_BYTES_MAX + 1)])
        at = start + size + 2
    return words
