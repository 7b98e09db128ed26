"""Makes scripts behave as in a cluster, although the engine that runs them is a standalone server.

* The flags in a script's first line apply to EVALSHA as well as EVAL, so the relevant ones are remembered.
* A script is edited if it calls INFO (front/protocol/lua.py), or may scan or access keys of other shards
  (key_guard.py). The engine then knows it by another digest, which clients never see.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands.script_cache import EVALUATED_MAX, LOADED_MAX, digest_of
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_elements, change_pairs, change_text
from azimuth.cluster.front.native.core import NativeScript
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.lua import TEXT_BYTES_MAX
from azimuth.cluster.front.protocol.resp import Command, encode_bulk, encode_command, strict_integer
from azimuth.cluster.front.rules.key_guard import computes_commands, guarded, slots_for_scripts

KNOWN_MAX: Final = LOADED_MAX + EVALUATED_MAX  # so that one command can refer to the whole script cache
_KEPT_MAX: Final = 256  # cached edited texts, for clients that send EVAL each time
_NO_SCRIPT: Final = b"0" * 40
_SLOTS_MARK: Final = b"azimuth.slots "
_ALL_SLOTS: Final = "0-16383"
_TEXT_AT: Final = {"eval": 1, "eval_ro": 1, "script|load": 2}
_DIGESTS_AT: Final = {
    "evalsha": slice(1, 2),
    "evalsha_ro": slice(1, 2),
    "script|exists": slice(2, None),
    "script|show": slice(2, None),
}
ABOUT_SCRIPTS: Final = frozenset({*_TEXT_AT, *_DIGESTS_AT})
_FLAGS: Final = re.compile(rb"#![^\n]*\bflags=(\S*)")
MENTIONS_PUBLISH: Final = re.compile(rb"publish", re.IGNORECASE)


class _Known(NamedTuple):
    flags: list[bytes]
    digest: bytes  # of the text that the engine runs
    takes_slots: bool  # expects the slots and the cursor mark as a last argument
    lacks_guard: bool  # has no key guard, because it was loaded while there was one shard
    may_publish: bool
    mentions_publish: bool


class Scripts:
    def __init__(
        self,
        place: Callable[[], Mapping[str, object]],
        table: Callable[[], CommandTable | None] = lambda: None,
        slots: Callable[[], Sequence[SlotRange] | None] = lambda: None,
        *,
        plain: bool = False,
        on_translated: Callable[[NativeScript], None] | None = None,
        expect_work: Callable[[int], object] = int,
    ) -> None:
        """Create the editor that adapts clients' Lua scripts to the cluster.

        `place` returns the INFO fields that the node overrides when a script calls INFO. `slots` returns this
        shard's slots, or None if there is no other shard. `plain` means that cluster mode is disabled.
        `on_translated` receives the translation of each EVAL and EVALSHA, for the native path to repeat.
        """
        self._place = place
        self._table = table
        self._slots = slots
        self._encoded_slots: tuple[object, str] = None, _ALL_SLOTS  # the last result of `slots`, and its text
        self._plain = plain
        self._on_translated = on_translated
        self._within_limits = partial(lua.within_limits, expect_work=expect_work)
        self._edit_again = lru_cache(_KEPT_MAX)(self._edit)
        self._edited_libraries: set[tuple[bytes, bool]] = set()  # by digest, and whether keys are checked
        # By the client's digest; only scripts with flags or edits. As in the engine, EVAL never evicts a
        # loaded script.
        self._loaded: dict[bytes, _Known] = {}
        self._evaluated: dict[bytes, _Known] = {}
        # Set once an unguarded script is evicted here. The engine may still have it, so from then on all
        # scripts are remembered.
        self._forgot_unguarded = False

    def forget_edits(self) -> None:
        """Edit each script again when it is next sent or loaded, because the engine has new commands."""
        self._edit_again.cache_clear()
        self._edited_libraries.clear()

    def may_write(self, command: Command, spec: CommandSpec) -> bool:
        """Return whether a command may write, taking a script's `no-writes` flag into account. Raises Err for
        a `no-cluster` script in a cluster."""
        if not spec.name.startswith("eval"):
            return spec.is_write
        if spec.name in _TEXT_AT:
            flags = _flags_of(command.args[1])
        else:
            known = self._find(command.args[1].lower())
            flags = known.flags if known else []
        if b"no-cluster" in flags and not spec.together:
            raise Err(lua.NO_CLUSTER)
        return spec.is_write and b"no-writes" not in flags

    def may_publish(self, command: Command, spec: CommandSpec, *, or_computed: bool = True) -> bool:
        """Return whether a command is EVAL or EVALSHA, and may call PUBLISH. It must have been translated.
        Without `or_computed`, its script or an argument must mention that command."""
        if spec.name not in ("eval", "evalsha"):
            return False
        known = self._find(digest_of(command.args[1]) if spec.name == "eval" else command.args[1].lower())
        is_suspect = known and (known.may_publish if or_computed else known.mentions_publish)
        return bool(is_suspect or MENTIONS_PUBLISH.search(command.raw))

    def for_engine(
        self, command: Command, spec: CommandSpec, mark: int, *, is_primary: bool = True
    ) -> tuple[bytes, Rewrite | None]:
        """Translate a client's script command, such as EVAL or SCRIPT EXISTS, for the engine.

        Returns the encoded command, and a function that rewrites the reply (or None). The command must be in
        `ABOUT_SCRIPTS`. `mark` identifies the engine process. It is embedded in the script's SCAN cursors, so
        that a cursor from before a failover can be detected.
        """
        args, slots = list(command.args), self._slots()
        known: _Known | None
        if at := _TEXT_AT.get(spec.full_name):
            theirs, args[at], known = self._learn(args[at], is_loaded=spec.name == "script")
        else:
            digests = _DIGESTS_AT[spec.full_name]
            theirs = args[digests][0].lower()
            known = self._find(theirs)
            args[digests] = [self._engines(digest, slots is not None) for digest in args[digests]]
        last_argument = b""
        if known and known.takes_slots and spec.name != "script":
            if slots is not self._encoded_slots[0]:
                self._encoded_slots = slots, _ALL_SLOTS if slots is None else slots_for_scripts(slots)
            ranges = self._encoded_slots[1]
            last_argument = b"%b%b %d %b" % (_SLOTS_MARK, theirs, mark, ranges.encode())
        if self._on_translated is not None and spec.name != "script" and args[1] != _NO_SCRIPT:
            ours, writes = (known.digest, b"no-writes" not in known.flags) if known else (theirs, True)
            script = NativeScript(spec.name, command.args[1], args[1], last_argument, theirs, ours, writes)
            may_publish = bool(known and known.may_publish) and not spec.name.endswith("_ro")
            self._on_translated(script._replace(may_publish=may_publish))
        if args == command.args:
            return command.raw, None
        if spec.full_name == "script|show":
            return encode_command(args), _as_written
        if known and known.may_publish and not is_primary:  # for check_publish.lua
            last_argument = last_argument.replace(theirs, theirs + b" replica", 1)
        # If one key is missing, the engine would take the added argument for that key.
        if last_argument and strict_integer(args[2]) != len(args) - 2:
            args.append(last_argument)
        return encode_command(args), partial(_with_digest, theirs, known.digest) if known else None

    def edit_for_engine(self, text: bytes, *, is_loaded: bool) -> tuple[bytes, bytes]:
        """Add the node's `redis.call` wrappers to a client's Lua script. Returns the edited text and its
        SHA-1 digest."""
        _, runs, known = self._learn(text, is_loaded=is_loaded)
        return runs, known.digest

    def engine_digest(self, digest: bytes) -> bytes:
        """Translate a client's script digest to the digest by which the engine knows the script. The two
        differ if the node has edited the script."""
        return self._engines(digest, self._slots() is not None)

    def _learn(self, text: bytes, *, is_loaded: bool) -> tuple[bytes, bytes, _Known]:
        """Add the node's `redis.call` wrappers to a client's Lua script, and remember the result for later
        EVALSHA calls. Returns the original digest, the edited text, and a record with the script's flags and
        new digest."""
        edit = self._edit_again if len(text) <= TEXT_BYTES_MAX else self._edit
        theirs, runs, known = edit(text, self._slots() is not None)
        is_special = known.flags or known.lacks_guard or known.may_publish or known.digest != theirs
        if is_special or self._forgot_unguarded or self._find(theirs) is not None:
            self._remember(theirs, known, is_loaded=is_loaded)
        return theirs, runs, known

    def library_editor(self) -> Callable[[bytes], bytes] | None:
        """Return a function that adds the node's `redis.call` wrappers to a Lua library, for FUNCTION LOAD.
        Returns None if the engine has no FUNCTION support."""
        table = self._table()
        return self.library_for_engine if table is not None and "fcall" in table.specs else None

    def library_for_engine(self, text: bytes) -> bytes:
        keys = self._slots() is not None
        if (digest_of(text), keys) in self._edited_libraries:
            return text
        guard = partial(self._guarded, keys=keys, library=True)
        edited = self._within_limits(
            lua.library_for_engine(text, cluster_enabled=not self._plain, guard=guard)
        )
        if len(self._edited_libraries) >= KNOWN_MAX:
            self._edited_libraries.clear()
        if self._table() is not None:
            self._edited_libraries.add((digest_of(edited), keys))
        return edited

    def _guarded(self, text: bytes, *, keys: bool, library: bool = False) -> bytes:
        table = self._table()
        return text if table is None else guarded(text, table, library=library, keys=keys)

    def _find(self, digest: bytes) -> _Known | None:
        return self._loaded.get(digest) or self._evaluated.get(digest)

    def _engines(self, digest: bytes, guards: bool) -> bytes:
        known = self._find(digest.lower())
        if guards and (known.lacks_guard if known else self._forgot_unguarded):
            return _NO_SCRIPT  # loaded while there was one shard: the client has to send it again
        return known.digest if known else digest

    def _edit(self, text: bytes, guards: bool) -> tuple[bytes, bytes, _Known]:
        """Add the node's `redis.call` wrappers to a client's Lua script. With `guards`, the wrappers also
        reject keys of other shards. Returns the original digest, the edited text, and a record with the
        script's flags and new digest."""
        edited = self._guarded(text, keys=guards)
        lacks_guard = not (guards or self._plain) and (
            edited != text or self._guarded(text, keys=True) != text
        )
        runs = self._within_limits(lua.script_for_engine(edited, self._place))
        flags = _flags_of(text)
        may_publish = b"no-writes" not in flags and may_call_publish(text)
        mentions_publish = may_publish and MENTIONS_PUBLISH.search(text) is not None
        known = _Known(flags, digest_of(runs), edited != text, lacks_guard, may_publish, mentions_publish)
        return digest_of(text), runs, known

    def _remember(self, digest: bytes, known: _Known, *, is_loaded: bool) -> None:
        among = self._loaded if is_loaded or digest in self._loaded else self._evaluated
        among[digest] = known
        if len(among) > KNOWN_MAX:
            self._forgot_unguarded |= among.pop(next(iter(among))).lacks_guard


def may_call_publish(text: bytes) -> bool:
    """Return whether a script or library may call PUBLISH, although no argument mentions that command."""
    return MENTIONS_PUBLISH.search(text) is not None or computes_commands(text)


def text_in(command: Command, spec: CommandSpec) -> bytes | None:
    """Return the Lua source in an EVAL, EVAL_RO or SCRIPT LOAD command, or None for other commands."""
    at = _TEXT_AT.get(spec.full_name)
    return None if at is None else command.args[at]


def digests_in(command: Command, spec: CommandSpec) -> list[bytes]:
    """Return the script digests in a command such as EVALSHA or SCRIPT EXISTS, in lower case."""
    at = _DIGESTS_AT.get(spec.full_name)
    return [] if at is None else [digest.lower() for digest in command.args[at]]


def without_slots(args: list[bytes]) -> list[bytes]:
    """Undo the node's changes to an EVAL or EVALSHA command, for display in SLOWLOG.

    The node appends the shard's slots as an extra argument; that argument is removed. The edited script is
    replaced with the digest of the client's original.
    """
    if len(args) < 4 or not (args[0].lower().startswith(b"eval") and args[-1].startswith(_SLOTS_MARK)):
        return args
    return [args[0], args[-1].removeprefix(_SLOTS_MARK).partition(b" ")[0], *args[2:-1]]


def libraries_as_written(reply: bytes) -> bytes:
    """Remove the node's Lua wrappers from the library code in a reply to FUNCTION LIST, so that clients see
    the code as they loaded it."""

    def field(name: bytes, head: bytes, value: bytes) -> bytes:
        return head + (_as_written(value) if name == b"library_code" else value)

    return change_elements(reply, lambda place, library: change_pairs(library, field))


def _as_written(reply: bytes) -> bytes:
    return change_text(reply, lua.as_written)


def _flags_of(text: bytes) -> list[bytes]:
    found = _FLAGS.match(text)
    declared = found[1].split(b",") if found else []
    return [flag for flag in (b"no-cluster", b"no-writes") if flag in declared]


def _with_digest(theirs: bytes, ours: bytes, reply: bytes) -> bytes:
    """Replace a script digest in the engine's reply with the digest that the client knows.

    The node edits scripts, so the engine reports the edited script's digest (`ours`) instead of the
    original's (`theirs`). Only errors and the reply to SCRIPT LOAD are changed.
    """
    return reply.replace(ours, theirs) if reply[:1] == b"-" or reply == encode_bulk(ours) else reply
