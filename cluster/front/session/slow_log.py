"""SLOWLOG and COMMANDLOG: the clients' commands, and whose they were.

Clients share connections to the engine, so it can only name the node. A lane notes what it sent whenever the
engine took long over it; here the engine's entries find their clients again, by what was said. What the node
says itself is left out.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.front.commands.config import LOG_LENGTHS
from azimuth.cluster.front.commands.determinism import as_typed
from azimuth.cluster.front.commands.scripts import without_slots
from azimuth.cluster.front.engine.lane import SLOW_US, client_of
from azimuth.cluster.front.engine.native_path import SCRIPTED
from azimuth.cluster.front.protocol.command_table import Disposition, policy
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    strict_integer,
)
from azimuth.cluster.front.session.connection import Connection

LOGS: Final = frozenset(
    f"{log}|{what}" for log in ("commandlog", "slowlog") for what in ("get", "len", "reset")
)
CHECK_CLIENT_NAME: Final = b"azimuth-consistency-check"  # of the connection that compares members
USUAL: Final = b"10"  # entries of SLOWLOG GET, if nothing is said
NOTED_MAX: Final = 512
NOTED_BYTES: Final = 64 << 10  # of a longer command its beginning says enough, but it is not read then
ARGS_MAX, ARG_BYTES_MAX = 32, 128  # as the engine shortens commands


def for_engine(args: list[bytes]) -> bytes:
    """With all entries, since those of the node are not to count."""
    if args[1].lower() == b"len":
        return encode_command([args[0], b"GET", b"-1", *args[2:]])
    count = strict_integer(args[2] if len(args) > 2 else USUAL)
    if args[1].lower() == b"reset" or count is None or count < -1:
        return encode_command(args)  # the engine says if something is wrong
    return encode_command([args[0], b"GET", b"-1", *args[3:]])


def is_from_check(entry: Sequence[Any]) -> bool:
    """Return whether the consistency check sent the command of this SLOWLOG entry."""
    return list(entry[5:6]) == [CHECK_CLIENT_NAME]


def _is_clients(command: list[bytes]) -> bool:
    if not command[0].isupper():  # as the node never says it
        return True
    words = [word.decode("utf-8", "replace").lower() for word in command[:2]]
    dispositions = {policy(words[0])[0], policy("|".join(words))[0]}
    return not dispositions <= {Disposition.LOCAL, Disposition.REFUSED}


class _Noted(NamedTuple):
    raw: bytes
    address: bytes
    name: bytes


class SlowClients:
    def __init__(self, parameters: Callable[[], Mapping[str, str]] = dict) -> None:
        self._parameters = parameters
        self._noted: deque[_Noted] = deque(maxlen=NOTED_MAX)

    def slow_us(self) -> int:
        """From which a batch is noted."""
        logged_us = int(self._parameters().get("slowlog-log-slower-than", -1))
        return SLOW_US if logged_us < 0 else min(logged_us, SLOW_US)

    def note(self, said: Sequence[tuple[object, bytes]]) -> None:
        """Receivers and commands of a batch that has taken long."""
        for receiver, raw in said[-NOTED_MAX:]:
            client = client_of(receiver)
            if isinstance(client, Connection) and len(raw) <= NOTED_BYTES:
                self._noted.append(_Noted(raw, client.address.encode(), client.name))

    def rewrite(self, reply: bytes, args: list[bytes]) -> bytes:
        """Entries are `id, time, µs, arguments, address, name`. A forgotten client has no address."""
        reader = hiredis.Reader()
        reader.feed(reply)
        entries = reader.gets()
        if entries == b"OK" and args[-1].lower() in (b"reset", b"slow"):
            self._noted.clear()
        if not isinstance(entries, list):
            return reply
        entries = [entry for entry in entries if _is_clients(entry[3]) and not is_from_check(entry)]
        length = LOG_LENGTHS.get(args[-1].lower(), LOG_LENGTHS[b"slow"])
        del entries[int(self._parameters().get(length, len(entries))) :]
        if args[1].lower() == b"len":
            return encode_integer(len(entries))
        count = int(args[2] if len(args) > 2 else USUAL)
        entries = entries if count == -1 else entries[:count]
        known = self._known() if entries else []
        rows = []
        of_script, left_us = (b"", b""), 0
        for entry in entries:
            number, at, took, args, *_ = entry
            client = _find(args, known)
            if args[0].decode("utf-8", "replace").lower() in SCRIPTED:
                of_script, left_us = client, took
            elif not client[0] and took <= left_us:  # what a script calls stands behind it
                client, left_us = of_script, left_us - took
            else:
                left_us = -1
            shown = encode_array([encode_bulk(arg) for arg in as_typed(without_slots(args))])
            numbers = [encode_integer(each) for each in (number, at, took)]
            rows.append(encode_array([*numbers, shown, *map(encode_bulk, client)]))
        return encode_array(rows)

    def client_of(self, args: list[bytes]) -> tuple[bytes, bytes]:
        """Address and name of the client whose slow command this was; nothing if that is unknown."""
        return _find(args, self._known())

    def _known(self) -> list[tuple[list[list[bytes]], _Noted]]:
        return [(_words(noted.raw), noted) for noted in reversed(self._noted)]


def _find(args: list[bytes], known: list[tuple[list[list[bytes]], _Noted]]) -> tuple[bytes, bytes]:
    found = next((noted for words, noted in known if _is_same(args, words)), None)
    return (b"", b"") if found is None else (found.address, found.name)


def _words(raw: bytes) -> list[list[bytes]]:
    """Of each command in it: a transaction has several."""
    reader = hiredis.Reader()
    reader.feed(raw)
    found: list[Any] = []
    while (words := reader.gets()) is not False:
        found.append(words)
    return found


def _is_same(shown: list[bytes], said: list[list[bytes]]) -> bool:
    return any(_fits(shown, words) for words in said)


def _fits(shown: list[bytes], words: list[bytes]) -> bool:
    if len(words) > ARGS_MAX:  # the last one shown says how many more there are
        shown, words = shown[: ARGS_MAX - 1], words[: ARGS_MAX - 1]
    return len(shown) == len(words) and all(
        one == other if len(other) <= ARG_BYTES_MAX else one.startswith(other[:ARG_BYTES_MAX])
        for one, other in zip(shown, words, strict=True)
    )
