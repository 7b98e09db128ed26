"""Scripts in a cluster, although the engine that runs them is a single server.

* The flags in a script's first line count for EVALSHA as for EVAL, so those that matter here are remembered.
* A script that calls INFO is edited (lua.py). The engine knows it by another digest, which no client sees.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.front import lua
from azimuth.cluster.front.commands import CommandSpec
from azimuth.cluster.front.resp import Command, encode_bulk, encode_command
from azimuth.cluster.front.rewriting import Rewrite, change_elements, change_pairs, change_text

KNOWN_MAX: Final = 4096  # of an edited one that is forgotten, clients hear NOSCRIPT and load it again
_TEXT_AT: Final = {"eval": 1, "eval_ro": 1, "script|load": 2}
_DIGESTS_AT: Final = {
    "evalsha": slice(1, 2),
    "evalsha_ro": slice(1, 2),
    "script|exists": slice(2, None),
    "script|show": slice(2, None),
}
ABOUT_SCRIPTS: Final = frozenset({*_TEXT_AT, *_DIGESTS_AT})
_FLAGS: Final = re.compile(rb"#![^\n]*\bflags=(\S*)")


class _Known(NamedTuple):
    flags: list[bytes]
    digest: bytes  # the engine's


class Scripts:
    def __init__(self, place: Callable[[], Mapping[str, object]]) -> None:
        """`place`: fields of INFO that never change."""
        self._place = place
        self._known: dict[bytes, _Known] = {}  # by the clients' digest; only those with flags or edits

    def may_write(self, command: Command, spec: CommandSpec) -> bool:
        """Of any command. Raises Err for a script that says that it is not for clusters."""
        if not spec.name.startswith("eval"):
            return spec.is_write
        if spec.name in _TEXT_AT:
            flags = _flags_of(command.args[1])
        else:
            known = self._known.get(command.args[1].lower())
            flags = known.flags if known else []
        if b"no-cluster" in flags and not spec.together:
            raise Err(lua.NO_CLUSTER)
        return spec.is_write and b"no-writes" not in flags

    def for_engine(self, command: Command, spec: CommandSpec) -> tuple[bytes, Rewrite | None]:
        """One of ABOUT_SCRIPTS as the engine hears it, and what becomes of its reply."""
        args = list(command.args)
        if at := _TEXT_AT.get(spec.full_name):
            args[at] = self._learn(args[at])
            if args == command.args:
                return command.raw, None
            theirs, ours = _digest(command.args[at]), _digest(args[at])
        else:
            digests = _DIGESTS_AT[spec.full_name]
            args[digests] = map(self._engines, args[digests])
            if args == command.args:
                return command.raw, None
            theirs, ours = command.args[digests][0].lower(), args[digests][0]
        if spec.full_name == "script|show":
            return encode_command(args), _as_written
        return encode_command(args), partial(_with_digest, theirs, ours)

    def _engines(self, digest: bytes) -> bytes:
        known = self._known.get(digest.lower())
        return known.digest if known else digest

    def _learn(self, text: bytes) -> bytes:
        """Returns what the engine runs."""
        flags, runs = _flags_of(text), lua.script_for_engine(text, self._place)
        if flags or runs is not text:
            self._known[_digest(text)] = _Known(flags, _digest(runs))
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]
        return runs


def libraries_as_written(reply: bytes) -> bytes:
    """The reply to FUNCTION LIST."""

    def field(name: bytes, head: bytes, value: bytes) -> bytes:
        return head + (_as_written(value) if name == b"library_code" else value)

    return change_elements(reply, lambda place, library: change_pairs(library, field))


def _as_written(reply: bytes) -> bytes:
    return change_text(reply, lua.as_written)


def _flags_of(text: bytes) -> list[bytes]:
    found = _FLAGS.match(text)
    said = found[1].split(b",") if found else []
    return [flag for flag in (b"no-cluster", b"no-writes") if flag in said]


def _digest(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def _with_digest(theirs: bytes, ours: bytes, reply: bytes) -> bytes:
    """It stands in errors, and is the reply to SCRIPT LOAD."""
    return reply.replace(ours, theirs) if reply[:1] == b"-" or reply == encode_bulk(ours) else reply
