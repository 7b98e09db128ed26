"""Applies the corrections of front/protocol/module_commands.py to the replies that describe commands.

Cluster clients route by the keys that COMMAND and COMMAND GETKEYS report, and choose a replica by the flags.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache, partial
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_elements
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.key_spec import KeySpec
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_integer,
    encode_map,
    encode_set,
    encode_simple,
)

DESCRIBING: Final = frozenset(
    {"acl|cat", "command", "command|getkeys", "command|getkeysandflags", "command|info"}
)


def corrected_reply(name: str, args: Sequence[bytes], table: CommandTable, protocol: int) -> Rewrite | None:
    """Return the function that corrects the engine's reply to `args`, a command whose full name `name` is in
    `DESCRIBING`. Returns None if the reply needs no correction."""
    if not any(spec.family for spec in table.added_specs):
        return None
    if name == "acl|cat":
        return partial(_category_reply, args[2:], table)
    if name in ("command", "command|info"):
        return lambda reply: _entries(bytes(reply), table, protocol)
    spec = table.specs.get(args[2].decode("ascii", "replace").lower())
    if spec is None or not spec.is_corrected:
        return None
    return partial(_keys_reply, spec, args[2:], protocol, with_flags=name == "command|getkeysandflags")


def _is_engines_own_error(reply: bytes) -> bool:
    """Return whether the engine refused to run the command, as with NOPERM, BUSY or LOADING."""
    return reply[:1] == b"-" and not reply.startswith(b"-ERR ")


@lru_cache(8)  # every cluster client sends COMMAND when it starts, and correcting the reply takes 20 ms
def _entries(reply: bytes, table: CommandTable, protocol: int) -> bytes:
    return change_elements(reply, lambda place, entry: _entry(entry, table, protocol))


def _entry(entry: bytes, table: CommandTable, protocol: int) -> bytes:
    """Correct one element of the reply to COMMAND."""
    if entry[:1] != b"*" or entry[1:2] == b"-":
        return entry
    spec = table.specs.get(entry.split(b"\r\n", 3)[2].decode("ascii", "replace").lower())
    if spec is None or not spec.family:
        return entry
    fields = {6: _words(sorted(spec.categories), protocol)}
    if spec.is_corrected:
        is_movable = len(spec.key_specs) > 1
        first, last, step = (1, 1, 1) if is_movable else (spec.first_key, spec.last_key, spec.key_step)
        key_specs = [
            _key_spec(keys, _key_flags(spec, is_first=place == 0), protocol)
            for place, keys in enumerate(spec.key_specs)
        ]
        fields |= {
            2: _words(sorted(spec.flags | ({"movablekeys"} if is_movable else set())), protocol),
            3: encode_integer(first),
            4: encode_integer(last),
            5: encode_integer(step if first else 0),
            8: encode_set(key_specs, protocol),
        }
    return change_elements(entry, fields.get)


def _words(words: Iterable[str], protocol: int) -> bytes:
    return encode_set([encode_simple(word) for word in words], protocol)


def _key_flags(spec: CommandSpec, *, is_first: bool) -> tuple[str, ...]:
    """Return the flags of a key. Every corrected command writes at most its first key."""
    return ("RW", "access", "update") if spec.is_write and is_first else ("RO", "access")


def _key_spec(keys: KeySpec, flags: Sequence[str], protocol: int) -> bytes:
    def fields(**values: bytes) -> bytes:
        return encode_map([(encode_bulk(name.encode()), value) for name, value in values.items()], protocol)

    def search(kind: bytes, **numbers: int) -> bytes:
        encoded = {name: encode_integer(number) for name, number in numbers.items()}
        return fields(type=encode_bulk(kind), spec=fields(**encoded))

    if keys.counted:
        find = search(b"keynum", keynumidx=keys.count_at, firstkey=keys.first_at, keystep=keys.step)
    else:
        find = search(b"range", lastkey=keys.last_key, keystep=keys.step, limit=keys.limit)
    return fields(
        flags=_words(flags, protocol), begin_search=search(b"index", index=keys.begin), find_keys=find
    )


def _keys_reply(
    spec: CommandSpec, args: Sequence[bytes], protocol: int, reply: bytes, *, with_flags: bool
) -> bytes:
    """Replace the reply to COMMAND GETKEYS or GETKEYSANDFLAGS about the command `args`."""
    if _is_engines_own_error(reply):
        return reply
    if spec.is_keyless:
        return Err("The command has no key arguments").resp()
    keys = [encode_bulk(key) for key in spec.keys(args)] if len(args) > 1 else []
    if not keys:
        return Err("Invalid arguments specified for command").resp()
    if with_flags:
        flags = (_words(_key_flags(spec, is_first=place == 0), protocol) for place in range(len(keys)))
        keys = [encode_array(pair) for pair in zip(keys, flags, strict=True)]
    return encode_array(keys)


def _category_reply(asked: Sequence[bytes], table: CommandTable, reply: bytes) -> bytes:
    """Add the modules' categories, or their commands in the category `asked`, to the reply to ACL CAT."""
    if _is_engines_own_error(reply) or len(asked) > 1:
        return reply
    specs = [spec for spec in table.added_specs if spec.family]
    category = "@" + b"".join(asked).decode("ascii", "replace").lower()
    if asked:
        replaced = {spec.full_name for spec in specs}
        names = [spec.full_name for spec in specs if category in spec.categories]
    else:
        replaced = {spec.family for spec in specs}
        names = sorted(replaced)
    if reply[:1] == b"-" and not names:
        return reply
    listed = reply.split(b"\r\n")[2:-1:2] if reply[:1] == b"*" else []
    kept = [name for name in listed if name.decode("ascii", "replace").lower() not in replaced]
    return encode_array([encode_bulk(name) for name in (*kept, *map(str.encode, names))])
