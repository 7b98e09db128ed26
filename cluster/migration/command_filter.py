"""Selects the part of a source's command that belongs to this shard.

| command | result |
|---|---|
| all keys are ours | kept |
| no key is ours | skipped, because another shard applies it |
| DEL, UNLINK, MSET, MSETEX, SMOVE, JSON.MSET with some of our keys | reduced to those keys |
| any other command with some of our keys | stops the migration |
| a key outside the source's slots | stops the migration, because slots of the source have moved |
| FUNCTION, PUBLISH, FT.CREATE and the like | kept by the first shard, which passes them on to the others |
| PEXPIREAT and the like, with a search module | kept, after the script of renewals.py |
| PING, REPLCONF, SCRIPT | skipped, because they change no data |
| a script, an unknown command, or a module's command that is not deterministic | stops the migration |

MULTI, EXEC, SELECT, FLUSHALL and FLUSHDB are handled by stream_parser.py.
"""

from collections.abc import Sequence
from typing import Final

import hiredis

from azimuth.cluster.errors import Err, ReplyError
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.rules.determinism import as_script
from azimuth.cluster.front.rules.rule import EffectLimit, EntryPoint, Refusal, Replacement
from azimuth.cluster.front.rules.rule_table import by_command
from azimuth.cluster.front.session.effect_limits import limit_effects
from azimuth.cluster.migration.completeness import AFTER_RESHARDING
from azimuth.cluster.migration.emulations import EMULATIONS
from azimuth.cluster.migration.errors import CannotFollow, describe
from azimuth.cluster.migration.indexes import CHANGING_NAMES, Indexes, records_definitions
from azimuth.cluster.migration.libraries import Libraries
from azimuth.cluster.migration.link import Links
from azimuth.cluster.migration.record import CHANNEL_PREFIX
from azimuth.cluster.migration.renewals import RENEWING_NAMES, command_to_reindex
from azimuth.cluster.migration.scope import OTHER_SOURCE, OURS, Scope
from azimuth.cluster.shard.publications import COPY
from azimuth.cluster.shard.rewrites import REWRITES, Words
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import MARK_PREFIX

VALUE_BYTES_MAX: Final = 64 << 20  # the engine closes a connection that sends a longer argument
_WITHOUT_EFFECT: Final = frozenset({b"ping", b"replconf", b"script"})
# The channels of an Azimuth source that itself follows another server, or that archives its log
_INTERNAL: Final = (CHANNEL_PREFIX, MARK_PREFIX.encode())
_RESHARDING: Final = frozenset({b"cluster", b"trimslots"})
_SCRIPTS: Final = frozenset({b"eval", b"evalsha", b"fcall"})
_REPLACED: Final = frozenset(by_command(Replacement, EntryPoint.FOLLOWED_SERVER))
_LIMITED: Final = frozenset(by_command(Refusal, EntryPoint.FOLLOWED_SERVER)).union(
    by_command(EffectLimit, EntryPoint.FOLLOWED_SERVER)
)
_SLOTS_MOVED: Final = f"Slots of the source have moved: {AFTER_RESHARDING}"


def pack(words: Sequence[bytes]) -> bytes:
    """Encode a command for the engine. Raises CannotFollow if an argument is too long."""
    raw: bytes = hiredis.pack_command(tuple(words))  # type: ignore[arg-type]
    if len(raw) > VALUE_BYTES_MAX:
        _check_value_size(words)
    return raw


def _check_limits(words: Words, raw: bytes, keys: Sequence[bytes], table: CommandTable) -> None:
    """Raise CannotFollow if the node would refuse the command from a client."""
    _check_value_size(words)
    try:
        limit_effects(Command(words, raw), table)
    except Err as error:
        raise CannotFollow(f"{describe(words[0], keys)} exceeds a limit: {error}") from None


def _check_value_size(words: Sequence[bytes]) -> None:
    if max(map(len, words)) > VALUE_BYTES_MAX:
        raise CannotFollow(
            f"{describe(words[0], words[1:2])} has a value of more than {VALUE_BYTES_MAX >> 20} MB"
        )


class CommandFilter:
    def __init__(
        self,
        scope: Scope,
        table: CommandTable,
        links: Links,
        libraries: Libraries,
        *,
        publishes: bool,
        indexes: Indexes | None = None,
    ) -> None:
        """Create the filter for one source. `publishes` is whether to keep its PUBLISH commands. Only one
        source's are kept, because every shard of an Azimuth cluster has all of them. `indexes` is None
        unless this shard applies the source's index definitions."""
        self.libraries = libraries
        self.indexes = indexes
        self.has_keys = False  # a command with keys was seen, whether ours or not
        self._scope = scope
        self._table = table
        self._links = links
        self._publishes = publishes

    def select(self, name: bytes, words: Words, raw: bytes, database: int) -> Sequence[bytes]:
        """Return the encoded commands that this shard executes for the source's command `words`.

        `name` is the command's name in lower case, `raw` its encoding, and `database` the selected database.
        Raises CannotFollow if the command cannot be applied.
        """
        if name in _SPECIAL:
            return [pack(command) for command in self._select_special(name, words)]
        if name in REWRITES and (rewritten := REWRITES[name](words)) is not words:
            words, raw = rewritten, pack(rewritten)
        if name in CHANGING_NAMES and records_definitions(self._table):  # the engine may have another name
            return [pack(command) for command in self.indexes.apply(words)] if self.indexes else ()
        if name in EMULATIONS and (steps := EMULATIONS[name](words)) is not None:
            return [it for step in steps for it in self._select_data(name, step, pack(step), database)]
        return self._select_data(name, words, raw, database)

    def _select_data(self, name: bytes, words: Words, raw: bytes, database: int) -> Sequence[bytes]:
        """Return our part of the engine's command `words`. `name` is the source's name for it."""
        try:
            spec = self._table.lookup(words)
        except Err:
            raise CannotFollow(
                f"{describe(name, words[1:2])} is a command that this cluster's engine does not have"
                + (" with these arguments" if self._table.name_of(words) or name in _REBUILT else "")
            ) from None
        keys = spec.keys(words)
        if not keys:
            return self._select_keyless(spec, words, raw)
        self.has_keys = True
        if not self._scope.has_all_slots:
            kinds = [self._scope.kinds[key_slot(key)] for key in keys]
            if OTHER_SOURCE in kinds and spec.name not in ("del", "unlink"):
                raise CannotFollow(f"{describe(name, keys)} is outside the source's slots. {_SLOTS_MOVED}")
            if OURS not in kinds:
                return ()
            if kinds.count(OURS) < len(kinds):
                self._check_database(name, keys, database)
                return [pack(self._split(spec, words, keys))]
        if database:
            self._check_database(name, keys, database)
        if spec.name in _LIMITED or len(raw) > VALUE_BYTES_MAX:
            _check_limits(words, raw, keys, self._table)
        if spec.name in RENEWING_NAMES and records_definitions(self._table):
            return pack(command_to_reindex(spec.name, keys[0])), raw
        if spec.name in _ADAPTED or spec.family:
            return self._adapt(spec, words, raw)
        return (raw,)

    def _select_special(self, name: bytes, words: Words) -> list[Words]:
        if name == b"function":
            return self.libraries.apply(words) if self._scope.is_first_shard else []
        if name == b"publish":
            words = [COPY.upper(), *words[1:]] if words[0] == COPY else words
            return [words] if self._publishes else []
        if name == b"spublish":
            is_ours = len(words) > 1 and self._scope.owns(words[1]) and not words[1].startswith(_INTERNAL)
            return [words] if is_ours else []
        if name in _SCRIPTS:
            count = int(words[2]) if len(words) > 2 and words[2].isdigit() else 0
            raise CannotFollow(
                f"{describe(name, words[3 : 3 + count])} is a script, and only the effects of scripts can be "
                "followed. Set `lua-replicate-commands yes` on the source, or upgrade it to Redis 5"
            )
        if name in _RESHARDING:
            raise CannotFollow(f"{describe(b' '.join(words[:2]), [])} is in the stream. {_SLOTS_MOVED}")
        return []

    def _select_keyless(self, spec: CommandSpec, words: Words, raw: bytes) -> Sequence[bytes]:
        name = describe(words[0], [])
        if spec.name != "swapdb" and not spec.family:
            raise CannotFollow(f"{name} has no keys, and is not known to be safe to apply")
        if not self._scope.has_all_slots:
            raise CannotFollow(f"{name} concerns all keys, so it cannot be split over shards")
        for number in words[1:] if spec.name == "swapdb" else ():
            self._check_database(words[0], [], int(number))
        return (raw,)

    def _check_database(self, name: bytes, keys: Sequence[bytes], database: int) -> None:
        if database >= self._scope.databases:
            raise CannotFollow(missing_database(describe(name, keys), database, self._scope.databases))

    def _split(self, spec: CommandSpec, words: Words, keys: Sequence[bytes]) -> Words:
        """Return the part of a command that concerns our keys, when it also has keys of other shards."""
        owns = self._scope.owns
        match spec.name:
            case "del" | "unlink":
                return [words[0], *filter(owns, keys)]
            case "mset":
                return [words[0], *_pairs(words[1:], self._scope)]
            case "msetex":
                end = 2 + 2 * len(keys)
                pairs = _pairs(words[2:end], self._scope)
                options = [word for word in words[end:] if word.lower() not in (b"nx", b"xx")]
                return [words[0], b"%d" % (len(pairs) // 2), *pairs, *options]
            case "json.mset":
                triples = (words[at : at + 3] for at in range(1, len(words), 3))
                return [words[0], *(word for triple in triples if owns(triple[0]) for word in triple)]
            case "smove":
                return [b"SREM", words[1], words[3]] if owns(words[1]) else [b"SADD", words[2], words[3]]
            case _:
                raise CannotFollow(
                    f"{describe(words[0], keys)} has keys in different shards, and cannot be split. Give the "
                    "keys a common hash tag, or migrate into one shard"
                )

    def _adapt(self, spec: CommandSpec, words: Words, raw: bytes) -> Sequence[bytes]:
        """Return the encoded commands for a module's command or one of `_ADAPTED`, whose keys are ours."""
        name = describe(words[0], spec.keys(words))
        if spec.family and spec.disposition is Disposition.REFUSED:
            raise CannotFollow(f"{name} cannot be applied: {spec.refusal}")
        if spec.name == "restore":
            try:
                return [pack(command) for command in self._links.convert_restore(words)]
            except ValueError as error:
                raise CannotFollow(f"{name} cannot be converted: {error}") from None
        if (target := _target_database(spec.name, words)) is not None:
            self._check_database(words[0], spec.keys(words), target)
            if not self._scope.is_only_source:  # a FLUSHDB in the same transaction would miss the key
                raise CannotFollow(f"{name} to another database is not supported with several sources")
        if spec.name == "sort" and not self._scope.has_all_slots and _has_pattern(words):
            try:
                spec.slot(words)
            except ReplyError:
                raise CannotFollow(f"{name} has a pattern for keys that may be in other shards") from None
        script = as_script(words, spec, self._table) if spec.name in _REPLACED else None
        return (script or raw,)


_SPECIAL: Final = frozenset({b"function", b"publish", b"spublish", *_RESHARDING, *_SCRIPTS, *_WITHOUT_EFFECT})
_REBUILT: Final = frozenset({*EMULATIONS, *REWRITES})
_ADAPTED: Final = frozenset({"restore", "move", "copy", *_REPLACED})


def missing_database(what: str, database: int, databases: int) -> str:
    """Return the message for a command or key `what` in a database that this cluster does not have."""
    if databases == 1:
        return f"{what} is in database {database}, and only a plain cluster (`up --plain`) has more than one"
    return f"{what} is in database {database}, and this cluster has databases 0 to {databases - 1}"


def _pairs(words: Words, scope: Scope) -> Words:
    """Return those of the alternating keys and values in `words` that belong to this shard."""
    return [
        word for pair in zip(words[::2], words[1::2], strict=False) if scope.owns(pair[0]) for word in pair
    ]


def _target_database(name: str, words: Words) -> int | None:
    """Return the database that MOVE or COPY … DB writes to, or None for any other command."""
    if name == "move":
        return int(words[2])
    options = [word.lower() for word in words[3:-1]] if name == "copy" else []
    return int(words[4 + options.index(b"db")]) if b"db" in options else None


def _has_pattern(words: Words) -> bool:
    return any(b"*" in word for word in words[2:])
