"""SLOWLOG and COMMANDLOG: attributes the engine's entries to the clients that sent the commands.

Clients share connections to the engine, so its entries name only the node. A lane records the commands of
every slow batch, and this module matches the engine's entries to those records by their arguments. The node's
own commands are filtered out.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, runtime_checkable

import hiredis

from azimuth.cluster.front.commands.parameters import LOG_LENGTHS
from azimuth.cluster.front.commands.scripts import without_slots
from azimuth.cluster.front.lanes.lane import SLOW_US, client_of
from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.native.path import SCRIPTED
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition, policy
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    parse_all,
    strict_integer,
)
from azimuth.cluster.front.rules.determinism import as_typed

LOGS: Final = frozenset(
    f"{log}|{what}" for log in ("commandlog", "slowlog") for what in ("get", "len", "reset")
)
LENGTHS: Final = frozenset({"commandlog|len", "slowlog|len"})
CHECK_CLIENT_NAME: Final = b"azimuth-consistency-check"  # the name of the connection that compares members
DEFAULT_COUNT: Final = b"10"  # the default count of SLOWLOG GET
NOTED_MAX: Final = 512
ALL_NOTED_BYTES_MAX: Final = 1 << 20  # no client is charged for the records
WHOLE_BYTES_MAX: Final = 2 << 10  # of a longer command, only what the engine logs is recorded
NOTED_BYTES: Final = 64 << 10  # of a client's name, and of a transaction whose commands are all recorded
UNKNOWN_ADDRESS: Final = b"?:0"  # as in Valkey; clients such as Jedis need a host and a port
ARGS_MAX, ARG_BYTES_MAX = 32, 128  # the engine truncates logged commands to these limits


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


def is_from_check(entry: Sequence[Any]) -> bool:
    """Return whether a SLOWLOG entry was caused by Azimuth's consistency check, which compares the data of
    replicas."""
    return list(entry[5:6]) == [CHECK_CLIENT_NAME]


def _is_clients(command: list[bytes]) -> bool:
    if not command[0].isupper():  # the node sends its own commands in upper case
        return True
    words = [word.decode("utf-8", "replace").lower() for word in command[:2]]
    dispositions = {policy(words[0])[0], policy("|".join(words))[0]}
    return not dispositions <= {Disposition.LOCAL, Disposition.REFUSED}


@runtime_checkable
class _NamedClient(Protocol):
    """A recipient of replies that is a client's session, as opposed to the node itself."""

    address: str
    name: bytes


class SlowClients:
    def __init__(self, parameters: Callable[[], Mapping[str, str]] = dict) -> None:
        self._parameters = parameters
        self._noted: deque[SlowCommand] = deque()
        self._noted_bytes = 0

    def slow_us(self) -> int:
        """Return the duration, in microseconds, from which a batch of commands counts as slow. The senders of
        slow batches are recorded, so that SLOWLOG entries can name the client."""
        logged_us = int(self._parameters().get("slowlog-log-slower-than", -1))
        return SLOW_US if logged_us < 0 else min(logged_us, SLOW_US)

    def note(self, sent: Sequence[tuple[object, bytes]]) -> None:
        """Record which client sent each command of a slow batch, so that SLOWLOG entries can name the client.
        `sent` pairs each reply's recipient with the encoded command."""
        clients = [(client_of(receiver), raw) for receiver, raw in sent[-NOTED_MAX:]]
        named = [(client, raw) for client, raw in clients if isinstance(client, _NamedClient)]
        self.add([SlowCommand(raw, client.address.encode(), client.name) for client, raw in named])

    def add(self, commands: Sequence[SlowCommand]) -> None:
        """Record the commands of a slow batch, and forget the oldest ones beyond the limits."""
        for raw, address, name in commands[-NOTED_MAX:]:
            noted = raw if len(raw) <= WHOLE_BYTES_MAX else _shortened(raw)
            self._noted.append(SlowCommand(noted, address, name[:NOTED_BYTES]))
            self._noted_bytes += self._noted[-1].size
            while len(self._noted) > NOTED_MAX or self._noted_bytes > ALL_NOTED_BYTES_MAX:
                self._noted_bytes -= self._noted.popleft().size

    def rewrite(self, reply: bytes, args: list[bytes]) -> bytes:
        """Rewrite the engine's SLOWLOG or COMMANDLOG reply for a client.

        The node's own commands are removed, and each remaining entry gets its client's address and name. An
        entry is `id, time, µs, arguments, address, name`. The address is UNKNOWN_ADDRESS if the client is
        no longer known.
        """
        reader = hiredis.Reader()
        reader.feed(reply)
        entries = reader.gets()
        if entries == b"OK" and args[-1].lower() in (b"reset", b"slow"):
            self._noted.clear()
            self._noted_bytes = 0
        if not isinstance(entries, list):
            return reply
        entries = [entry for entry in entries if _is_clients(entry[3]) and not is_from_check(entry)]
        length = LOG_LENGTHS.get(args[-1].lower(), LOG_LENGTHS[b"slow"])
        del entries[int(self._parameters().get(length, len(entries))) :]
        if args[1].lower() == b"len":
            return encode_integer(len(entries))
        count = int(args[2] if len(args) > 2 else DEFAULT_COUNT)
        entries = entries if count == -1 else entries[:count]
        known = self._known() if entries else []
        rows = []
        of_script, left_us = (b"", b""), 0
        for entry in entries:
            number, at, took, args, *_ = entry
            client = _find(args, known)
            if args[0].decode("utf-8", "replace").lower() in SCRIPTED:
                of_script, left_us = client, took
            elif not client[0] and took <= left_us:  # a script's calls follow the script in the list
                client, left_us = of_script, left_us - took
            else:
                left_us = -1
            shown = encode_array([encode_bulk(arg) for arg in as_typed(without_slots(args))])
            numbers = [encode_integer(each) for each in (number, at, took)]
            address, name = client
            rows.append(
                encode_array([*numbers, shown, encode_bulk(address or UNKNOWN_ADDRESS), encode_bulk(name)])
            )
        return encode_array(rows)

    def client_of(self, args: list[bytes]) -> tuple[bytes, bytes]:
        """Return the address and name of the client that sent a slow command. Both are empty if it is
        unknown."""
        return _find(args, self._known())

    def _known(self) -> list[tuple[list[list[bytes]], SlowCommand]]:
        return [(list(parse_all(noted.raw)), noted) for noted in reversed(self._noted)]


def _find(args: list[bytes], known: list[tuple[list[list[bytes]], SlowCommand]]) -> tuple[bytes, bytes]:
    found = next((noted for words, noted in known if _is_same(args, words)), None)
    return (b"", b"") if found is None else (found.address, found.name)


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


def _is_same(shown: list[bytes], sent: list[list[bytes]]) -> bool:
    return any(_fits(shown, words) for words in sent)


def _fits(shown: list[bytes], words: list[bytes]) -> bool:
    if len(words) > ARGS_MAX:  # the last logged argument is the number of omitted ones
        shown, words = shown[: ARGS_MAX - 1], words[: ARGS_MAX - 1]
    return len(shown) == len(words) and all(
        one == other if len(other) <= ARG_BYTES_MAX else one.startswith(other[:ARG_BYTES_MAX])
        for one, other in zip(shown, words, strict=True)
    )
