"""The table of the commands that the engine must not get as they were typed.

Each row gives a rule's commands, action (the class of the row, see rule.py), reason and examples, and the
entry points that need no check. The entry points take their commands, conditions, Lua and messages from here.
tests/engine/test_command_rules.py sends every example through every entry point.

Left out: commands and options that are not supported at all (protocol/command_table.py), and search commands,
which the node parses itself (search/queries).
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Final

from azimuth.cluster.front.native.core import Rule
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.rules import (
    effect_guards,
    filter_guards,
    json_guards,
    valkey_json_guards,
    write_guards,
)
from azimuth.cluster.front.rules.rule import (
    CommandRule,
    EffectLimit,
    EntryPoint,
    Example,
    Refusal,
    Replacement,
)
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.bloom import BLOOM_ID, EXPANSION_1_REFUSAL
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX, EXPIRING_FIELD_REFUSAL, HASH_NAME_BYTES_MAX
from azimuth.cluster.types import MARK_PREFIX

RESTORES: Final = ("restore", "restore-asking")

_lua: Final = partial(
    load_lua,
    __file__,
    BLOOM_ID=b"".join(b"\\%d" % byte for byte in BLOOM_ID),
    FIELD_BYTES_MAX=EXPIRING_FIELD_BYTES_MAX,
    FILTER_BYTES_MAX=filter_guards.FILTER_BYTES_MAX,
    FILTER_MB_MAX=filter_guards.FILTER_BYTES_MAX >> 20,
    HASH_NAME_BYTES_MAX=HASH_NAME_BYTES_MAX,
    LONG_HASH_NAME=effect_guards.LONG_HASH_NAME,
    MARK_PREFIX=MARK_PREFIX,
    PATH_PARTS_MAX=json_guards.PATH_PARTS_MAX,
)


# -- engines -----------------------------------------------------------------------------------------------


def _has_field_expiry(table: CommandTable) -> bool:
    return "hexpire" in table.specs


def _version(table: CommandTable, product: str) -> tuple[int, ...]:
    """Return the numbers of the engine's version, or () if the engine is not `product`."""
    return _numbers(table.engine_version, product)


def _numbers(engine_version: str, product: str) -> tuple[int, ...]:
    name, _, number = engine_version.partition(" ")
    return tuple(map(int, re.findall(r"[0-9]+", number))) if name == product else ()


def needs_long_name_expiry(table: CommandTable) -> bool:
    """Return whether the engine logs the name of the hash for each expired field, and the node can delete
    such fields in groups instead (shard/long_name_expiry.py)."""
    return _has_field_expiry(table) and _version(table, "Redis") >= (8,)


def limits_hash_names(table: CommandTable) -> bool:
    """Return whether the engine logs the name of the hash for each expired field, and cannot show those
    fields to the node. A long name would then stop every primary."""
    return _has_field_expiry(table) and () < _version(table, "Redis") < (8,)


def _expires_fields_of_any_hash(table: CommandTable) -> bool:
    return _has_field_expiry(table) and not limits_hash_names(table)


def _overwrites_expired_fields_silently(table: CommandTable) -> bool:
    """Return whether the engine overwrites an expired hash field without logging its deletion
    (valkey#3060)."""
    return _has_field_expiry(table) and () < _version(table, "Valkey") < (9, 0, 2)


def _logs_overwritten_fields(table: CommandTable) -> bool:
    return _has_field_expiry(table) and not _overwrites_expired_fields_silently(table)


def _logs_float_increment_as_hset(table: CommandTable) -> bool:
    """Return whether the effect of HINCRBYFLOAT removes the field's expiry time (redis#14218,
    valkey#3060)."""
    return _has_field_expiry(table) and replicates_expiring_fields_wrongly(table.engine_version)


def replicates_expiring_fields_wrongly(engine_version: str) -> bool:
    """Return whether an engine such as "Redis 8.0.2" can give its replicas a wrong value or expiry time for
    a hash field that expires. All these versions do so for HINCRBYFLOAT."""
    redis, valkey = _numbers(engine_version, "Redis"), _numbers(engine_version, "Valkey")
    return (7, 3) < redis < (7, 4, 6) or (7, 5) < redis < (8, 2) or (8, 1, 240) <= valkey < (9, 0, 2)


def _stays_in_destination_database(table: CommandTable) -> bool:
    """Return whether a connection stays in the destination's database after MOVE or COPY. That happens if a
    module gets keyspace events, as the search modules do (valkey#4024)."""
    has_databases = "copy" in table.specs and table.specs["copy"].together
    return has_databases and "ft.search" in table.specs and (8, 1) <= _version(table, "Valkey") < (9, 1, 1)


def _is_cluster(table: CommandTable) -> bool:
    return not table.specs["quit"].together  # every table has QUIT


def _has_redis_json(table: CommandTable) -> bool:
    return "json.numpowby" in table.specs


def _has_valkey_json(table: CommandTable) -> bool:
    return not _has_redis_json(table)


def _has_redis_bloom(table: CommandTable) -> bool:
    return "bf.debug" in table.specs


def _checks_first_key_only(name: str, table: CommandTable) -> bool:
    return table.specs[name].is_corrected


# -- exemptions --------------------------------------------------------------------------------------------

_ABOUT_CALLS: Final = {EntryPoint.FILE: "a file holds values, and the rule is about the call"}
_ABOUT_READS: Final = {**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "a server does not replicate reads"}
_ABOUT_EXPIRED_FIELDS: Final = {
    **_ABOUT_CALLS,
    EntryPoint.FOLLOWED_SERVER: "expired hash fields count as present while a shard follows",
}
_ABOUT_NEW_NAMES: Final = {
    EntryPoint.FILE: "stored data must open",
    EntryPoint.FOLLOWED_SERVER: "Redis lacks `import-mode`, so it cannot follow a server",
}
_ABOUT_SCRIPTS: Final = {
    **_ABOUT_CALLS,
    EntryPoint.PYTHON: "the node answers or refuses a client's call, or coordinates it with slot moves",
    EntryPoint.NATIVE: "C leaves the same calls to Python as without this rule",
    EntryPoint.FOLLOWED_SERVER: "command_filter.py and stream_parser.py check databases and flushes",
}
_ABOUT_EFFECTS: Final = {
    **_ABOUT_CALLS,
    EntryPoint.SCRIPT: "the effects of a script are known only afterwards, when shard/batcher.py checks them",
    EntryPoint.FOLLOWED_SERVER: "a server replicates the effects of this command, in small parts",
}

# -- examples ----------------------------------------------------------------------------------------------

_HASH: Final = ("HSET k a 1 b 2",)
_LONG_FIELD: Final = f"<x*{EXPIRING_FIELD_BYTES_MAX + 1}>"
_EXPIRING_FIELD: Final = (*_HASH, "HEXPIRE k 9000 FIELDS 1 a")
_SORTED_SET: Final = ("ZADD k 1 a 2 b",)
_STREAM: Final = ("XADD k 1 a 1", "XGROUP CREATE k g 0")
_DOCUMENT: Final = ('JSON.SET k $ {"a":[{"a":[1]}]}',)
_long_field: Final = partial(Example, given=(f"HSET k {_LONG_FIELD} 1",), error=EXPIRING_FIELD_REFUSAL)
_LONG_NAME: Final = f"{{k}}<x*{HASH_NAME_BYTES_MAX - 2}>"
_long_name: Final = partial(Example, given=_EXPIRING_FIELD, error=effect_guards.LONG_HASH_NAME)
_huge_index: Final = partial(Example, given=_DOCUMENT, error="array index out of range")
_nested_matches: Final = partial(Example, given=_DOCUMENT, error="may lie inside each other")
_ENDLESS: Final = "$.a[0:1:4294967296]"
_huge_step: Final = partial(Example, given=_DOCUMENT, error="step of a slice")
_huge_filter: Final = partial(Example, error="would allocate")

# -- rules that need several rows, because C or Python recognizes their commands differently ---------------

_other_database: Final = partial(
    Refusal,
    reason="Other clients of the connection, and the replicas, would go on in the destination's database.",
    message="MOVE and COPY with DB are refused, because this version of Valkey mixes up databases when a "
    "search module is loaded; upgrade it to 9.1.1 or newer",
    exempt=_ABOUT_CALLS,
    engine=_stays_in_destination_database,
    applies=write_guards.names_database,
    lua=_lua("lua/refusals/other_database.lua"),
)
_several_fields: Final = partial(
    Replacement,
    reason="A field that is expired but not yet removed counts on a replica. Only live fields are logged.",
    exempt=_ABOUT_EXPIRED_FIELDS,
    engine=_has_field_expiry,
    applies=write_guards.has_several_fields,
    no_op=write_guards.with_absent_field,
    lua=_lua("lua/rewrites/hash_fields.lua"),
    uses_helpers=False,
)
_range_by_encoding: Final = partial(
    Replacement,
    reason="BYLEX with unequal scores and negative offsets depend on the encoding. The members are logged.",
    exempt=_ABOUT_CALLS,
    lua=_lua("lua/rewrites/lex_range.lua"),
)
_new_filter: Final = partial(
    Replacement,
    reason="RedisBloom allocates any size, and may not load a filter with expansion 1, which becomes 2.",
    exempt=_ABOUT_CALLS,
    engine=_has_redis_bloom,
    lua=_lua("lua/rewrites/new_filter.lua"),
)
_valkey_json_step: Final = partial(
    Replacement,
    reason="valkey-json may never finish a slice with a huge step, so that is refused.",
    applies=valkey_json_guards.may_have_huge_step,
    lua=_lua("lua/rewrites/valkey_json_steps.lua"),
    native=Rule.VALKEY_JSON_STEP,
)

RULES: Final[tuple[CommandRule, ...]] = (
    # -- commands that only a node may send --
    Refusal(
        name="SPUBLISH of a time mark",
        commands=("spublish",),
        reason="The archive would take the message for the primary's clock and for its own position.",
        message=f"channels whose names begin with {MARK_PREFIX} are reserved for the nodes; use another name",
        exempt={**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "command_filter.py drops the source's marks"},
        applies=lambda args: len(args) > 1 and args[1].startswith(MARK_PREFIX.encode()),
        lua=_lua("lua/refusals/time_mark.lua"),
        native=Rule.SPUBLISH,
        examples=(Example(f"SPUBLISH {MARK_PREFIX}c1 1", error="reserved for the nodes"),),
    ),
    # -- calls with which a script could lose writes --
    Refusal(
        name="another database in a script",
        commands=("select", "move", "swapdb", "copy"),
        reason="Neither clients nor slot moves would reach the keys in that database.",
        message="SELECT, MOVE, SWAPDB and COPY with DB are refused: a cluster has only database 0, unless it "
        "is started with --plain",
        exempt=_ABOUT_SCRIPTS,
        engine=_is_cluster,
        applies=None,
        lua=_lua("lua/refusals/hidden_database.lua"),
        examples=(
            Example("SELECT 1", error="only database 0"),
            Example("MOVE k 1", _HASH, error="only database 0"),
            Example("SWAPDB 0 1", _HASH, error="only database 0"),
            Example("COPY k {k}2 DB 0 REPLACE db 1", _HASH, error="only database 0"),
        ),
    ),
    Refusal(
        name="flush in a script",
        commands=("flushall", "flushdb"),
        reason="It would also delete the keys that another shard is moving to this one.",
        message="FLUSHALL and FLUSHDB are refused in scripts, because they could delete keys that are moving "
        "to this shard; send them as commands",
        exempt=_ABOUT_SCRIPTS,
        engine=_is_cluster,
        applies=None,
        lua=b"local function applies() return true end",
        examples=(Example("FLUSHALL|FLUSHDB SYNC", _HASH, error="refused in scripts"),),
    ),
    # -- commands that some engines execute wrongly --
    _other_database(
        name="MOVE beside a search module",
        commands=("move",),
        examples=(Example("MOVE k 1", _HASH, error="mixes up databases"),),
    ),
    _other_database(
        name="COPY with DB beside a search module",
        commands=("copy",),
        native_options=(b"db",),
        examples=(Example("COPY k {k}2 REPLACE DB 1", _HASH, error="mixes up databases"),),
    ),
    Refusal(
        name="SET with GET and an invalid digest",
        commands=("set",),
        reason="Redis sends two replies, and another client of the connection would get the second.",
        message="the digest must be exactly 16 hexadecimal characters",
        exempt={
            **_ABOUT_CALLS,
            EntryPoint.SCRIPT: "a script has one reply, whatever its calls return",
            EntryPoint.FOLLOWED_SERVER: "a server does not replicate a command that has failed",
        },
        engine=lambda table: _version(table, "Redis") >= (8, 4),
        applies=write_guards.gets_with_invalid_digest,
        lua=b"",
        native_options=(b"ifdeq", b"ifdne"),
        examples=(Example("SET k 2 IFDNE 5 GET", ("SET k 1",), error="16 hexadecimal characters"),),
    ),
    # -- values that the cluster must not hold --
    Refusal(
        name="long name of an expiring field",
        commands=("hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex"),
        reason="The engine later logs up to 1,024 expired fields as one HDEL, which must fit into an entry.",
        message=f"{EXPIRING_FIELD_REFUSAL}; the command was not executed",
        exempt={},
        engine=_has_field_expiry,
        applies=effect_guards.expires_long_field,
        lua=_lua("lua/refusals/long_field.lua"),
        native=Rule.NONE,  # C leaves any command with so long a word after FIELDS to Python
        examples=(
            _long_field(f"HEXPIRE|HPEXPIRE k 9000000 FIELDS 1 {_LONG_FIELD}"),
            _long_field(f"HEXPIREAT|HPEXPIREAT k <9*13> NX FIELDS 2 a {_LONG_FIELD}"),
            _long_field(f"HGETEX k EX 9000 FIELDS 1 {_LONG_FIELD}"),
            _long_field(f"HSETEX k PX 9000000 FIELDS 2 a 1 {_LONG_FIELD} 2"),
        ),
    ),
    Refusal(
        name="long name of an expiring field in a payload",
        commands=RESTORES,
        reason="The later HDEL of the expired fields must fit into an entry, as for HEXPIRE.",
        message=f"{EXPIRING_FIELD_REFUSAL}; the command was not executed",
        exempt={},
        engine=_has_field_expiry,
        applies=None,  # rdb/values.py decides, while the payload is converted
        lua=_lua("lua/refusals/long_restored_field.lua"),
        examples=(
            Example(
                "RESTORE|RESTORE-ASKING {k}2 0 <dump>",
                given=(f"HSETEX k EX 9000 FIELDS 1 {_LONG_FIELD} 1",),
                error=EXPIRING_FIELD_REFUSAL,
            ),
        ),
    ),
    Refusal(
        name="long name of a hash with expiring fields",
        commands=("hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex", *RESTORES),
        reason="Redis 7.4 logs the name for each of the 16,000 fields that it expires at a time.",
        message=effect_guards.LONG_HASH_NAME,
        exempt=_ABOUT_NEW_NAMES,
        engine=limits_hash_names,
        applies=effect_guards.expires_in_long_hash,
        lua=_lua("lua/refusals/long_hash_name.lua"),
        native=Rule.NONE,
        limits_names=True,
        examples=(
            _long_name(f"HEXPIRE|HPEXPIRE {_LONG_NAME} 9000000 FIELDS 1 a"),
            _long_name(f"HEXPIREAT|HPEXPIREAT {_LONG_NAME} <9*13> NX FIELDS 2 a b"),
            _long_name(f"HGETEX {_LONG_NAME} EX 9000 FIELDS 1 a"),
            _long_name(f"HSETEX {_LONG_NAME} PX 9000000 FIELDS 1 a 1"),
            _long_name(f"RESTORE|RESTORE-ASKING {_LONG_NAME} 0 <dump>"),
        ),
    ),
    Replacement(
        name="RENAME to a long name",
        commands=("rename", "renamenx"),
        reason="A hash with expiring fields must not get a long name, as for HEXPIRE. It is refused.",
        exempt=_ABOUT_NEW_NAMES,
        engine=limits_hash_names,
        applies=effect_guards.has_long_destination,
        no_op=write_guards.with_same_name,
        lua=_lua("lua/rewrites/rename_hash.lua"),
        native=Rule.NONE,
        limits_names=True,
        examples=(
            _long_name(f"RENAME|RENAMENX k {_LONG_NAME}"),
            Example(f"RENAME|RENAMENX k {_LONG_NAME}", _HASH, runs="dump"),
        ),
    ),
    Refusal(
        name="Bloom filter with expansion 1 in a payload",
        commands=RESTORES,
        reason="RedisBloom cannot load a filter with 1,000 sub-filters, which would stop snapshots.",
        message=EXPANSION_1_REFUSAL,
        exempt={},
        engine=_has_redis_bloom,
        applies=None,  # rdb/bloom.py decides, for `CommandTable.lookup` and for the RDB parser
        lua=_lua("lua/refusals/restored_bloom.lua"),
        examples=(
            Example(
                "RESTORE|RESTORE-ASKING {k}2 0 <dump>",
                given=("BF.RESERVE k 0.01 100 EXPANSION 1",),
                error=EXPANSION_1_REFUSAL,
            ),
        ),
    ),
    # -- effects that may not fit into a log entry --
    EffectLimit(
        name="XREADGROUP",
        commands=("xreadgroup",),
        reason="Each entry is logged as an XCLAIM. COUNT is lowered, and the next call gets the rest.",
        exempt=_ABOUT_EFFECTS,
        limit=effect_guards.limit_xreadgroup,
        native=Rule.XREADGROUP,
        examples=(Example("XREADGROUP GROUP g c COUNT <9*9> STREAMS k >", _STREAM),),
    ),
    EffectLimit(
        name="XAUTOCLAIM",
        commands=("xautoclaim",),
        reason="Each entry is logged as an XCLAIM. COUNT is lowered, and the cursor leads to the rest.",
        exempt=_ABOUT_EFFECTS,
        limit=effect_guards.limit_xautoclaim,
        examples=(Example("XAUTOCLAIM k g c 0 0 COUNT <9*6>", _STREAM),),
    ),
    EffectLimit(
        name="XCLAIM",
        commands=("xclaim",),
        reason="Each ID is logged as an XCLAIM of its own. Too many IDs are refused.",
        exempt=_ABOUT_EFFECTS,
        limit=effect_guards.limit_xclaim,
        examples=(Example("XCLAIM k g <c*30000> 0 <1 *2000>", _STREAM, error="XCLAIM would write more"),),
    ),
    EffectLimit(
        name="SPOP",
        commands=("spop",),
        reason="The removed members are logged. Their size is estimated first, and too much is refused.",
        exempt=_ABOUT_EFFECTS,
        limit=None,
        native=Rule.SPOP,
        examples=(
            Example(
                "SPOP k 50",
                given=tuple(f"SADD k {number}<x*1048576>" for number in range(51)),
                error="SPOP would write more",
            ),
        ),
    ),
    # -- writes that a replica would execute differently --
    _several_fields(
        name="HDEL of several fields",
        commands=("hdel",),
        safe_arity=3,
        native=Rule.HDEL,
        examples=(Example("HDEL k a b", _HASH, runs="hexists"),),
    ),
    _several_fields(
        name="HGETDEL or HPERSIST of several fields",
        commands=("hgetdel", "hpersist"),
        safe_arity=5,
        native=Rule.FIELDS,
        examples=(Example("HGETDEL|HPERSIST k FIELDS 2 a b", _HASH, runs="hexists"),),
    ),
    _several_fields(
        name="expiry of several fields",
        commands=("hexpire", "hexpireat", "hpexpire", "hpexpireat"),
        safe_arity=6,
        lua=_lua("lua/rewrites/field_expiry.lua"),
        native=Rule.FIELD_EXPIRY,
        examples=(
            Example("HEXPIRE|HEXPIREAT|HPEXPIRE|HPEXPIREAT k <9*13> FIELDS 2 a b", _HASH, runs="hexists"),
        ),
    ),
    Replacement(
        name="HSETEX with KEEPTTL",
        commands=("hsetex",),
        reason="If all fields are expired, a replica loses the key's expiry time. So that is logged again.",
        exempt=_ABOUT_EXPIRED_FIELDS,
        engine=_logs_overwritten_fields,
        applies=write_guards.keeps_ttl,
        no_op=write_guards.with_contradicting_options,
        lua=_lua("lua/rewrites/keep_ttl.lua"),
        native_options=(b"keepttl",),
        examples=(Example("HSETEX k KEEPTTL FIELDS 1 a 2", _HASH, runs="hlen"),),
    ),
    Replacement(
        name="COPY of a hash",
        commands=("copy",),
        reason="A replica also copies expired fields. If there are any, the copy's fields are logged.",
        exempt=_ABOUT_EXPIRED_FIELDS,
        engine=_expires_fields_of_any_hash,
        no_op=write_guards.with_syntax_error,
        lua=_lua("lua/rewrites/copy.lua"),
        native=Rule.LUA,
        examples=(Example("COPY k {k}2", _HASH, runs="hkeys"),),
    ),
    Replacement(
        name="COPY of a hash on Redis 7.4",
        commands=("copy",),
        reason="The same, but a long name is also refused for a hash with expiring fields, as for RENAME.",
        exempt={**_ABOUT_EXPIRED_FIELDS, **_ABOUT_NEW_NAMES},
        engine=limits_hash_names,
        no_op=write_guards.with_syntax_error,
        lua=_lua("lua/rewrites/copy_named_hash.lua"),
        native=Rule.LUA,
        examples=(Example("COPY k {k}2", _HASH, runs="hkeys"), _long_name(f"COPY k {_LONG_NAME}")),
    ),
    Replacement(
        name="SORT with STORE and a pattern",
        commands=("sort",),
        reason="`->` may read expired fields; BY with ALPHA orders ties by hash seed. The list is logged.",
        exempt=_ABOUT_CALLS,
        applies=write_guards.stores_by_pattern,
        no_op=write_guards.with_syntax_error,
        lua=_lua("lua/rewrites/sort.lua"),
        native_options=(b"by", b"get"),
        examples=(Example("SORT k BY {k}:* ALPHA STORE {k}2", _SORTED_SET, runs="rpush"),),
    ),
    _range_by_encoding(
        name="ZRANGESTORE with BYLEX or a negative offset",
        commands=("zrangestore",),
        applies=write_guards.stores_by_encoding,
        no_op=write_guards.with_syntax_error,
        safe_arity=5,
        native_options=(b"bylex", b"limit"),
        examples=(
            Example("ZRANGESTORE {k}2 k - + BYLEX", _SORTED_SET, runs="zscore"),
            Example("ZRANGESTORE {k}2 k 0 9 BYSCORE LIMIT -1 1", _SORTED_SET, runs="zrange"),
        ),
    ),
    _range_by_encoding(
        name="ZREMRANGEBYLEX",
        commands=("zremrangebylex",),
        no_op=write_guards.with_empty_range,
        native=Rule.LUA,
        examples=(Example("ZREMRANGEBYLEX k - +", _SORTED_SET, runs="zrem"),),
    ),
    Replacement(
        name="XREADGROUP of pending entries",
        commands=("xreadgroup",),
        reason="The engine counts these deliveries without logging them. Each count is logged as an XCLAIM.",
        exempt=_ABOUT_READS,
        applies=write_guards.reads_pending_entries,
        no_op=write_guards.with_invalid_count,
        lua=_lua("lua/rewrites/delivery_counts.lua"),
        uses_helpers=False,
        native=Rule.XREADGROUP,
        examples=(
            Example(
                "XREADGROUP GROUP g c STREAMS k 0",
                (*_STREAM, "XREADGROUP GROUP g c STREAMS k >"),
                runs="xclaim",
            ),
        ),
    ),
    # -- writes that only some engine versions log wrongly --
    Replacement(
        name="HINCRBYFLOAT on an engine that logs it as HSET",
        commands=("hincrbyfloat",),
        reason="A replica would lose the field's expiry time. So the value and the time are logged again.",
        exempt={**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "a server replicates it as HSET or HSETEX"},
        engine=_logs_float_increment_as_hset,
        no_op=write_guards.with_invalid_increment,
        lua=_lua("lua/rewrites/field_increment.lua"),
        examples=(Example("HINCRBYFLOAT k a 0.5", _EXPIRING_FIELD, runs="hpexpireat"),),
    ),
    Replacement(
        name="HINCRBY on Valkey before 9.0.2",
        commands=("hincrby",),
        reason="A replica would add to an expired field. So a new field is first set to 0.",
        exempt=_ABOUT_EXPIRED_FIELDS,
        engine=_overwrites_expired_fields_silently,
        no_op=write_guards.with_invalid_increment,
        lua=_lua("lua/rewrites/field_increment.lua"),
        examples=(
            Example("HINCRBY k a 1", _EXPIRING_FIELD, runs="hpexpireat"),
            Example("HINCRBY k new 1", _HASH, runs="hset"),
        ),
    ),
    Replacement(
        name="HSETEX with KEEPTTL or FNX on Valkey before 9.0.2",
        commands=("hsetex",),
        reason="A replica would keep an expired field, or its time. So the new fields are logged again.",
        exempt=_ABOUT_EXPIRED_FIELDS,
        engine=_overwrites_expired_fields_silently,
        applies=write_guards.depends_on_existing_fields,
        no_op=write_guards.with_invalid_field_count,
        lua=_lua("lua/rewrites/overwritten_fields.lua"),
        native_options=(b"keepttl", b"fnx"),
        examples=(
            Example("HSETEX k KEEPTTL FIELDS 2 a 2 new 1", _HASH, runs="hset"),
            Example("HSETEX k FNX EX 9000 FIELDS 1 new 1", _HASH, runs="hpexpireat"),
        ),
    ),
    # -- RedisJSON; json_guards.py describes the paths that crash it --
    Replacement(
        name="JSON.MGET",
        commands=("json.mget",),
        reason="The engine checks the rights to the first key only. An oversized path crashes the module.",
        exempt=_ABOUT_READS,
        engine=partial(_checks_first_key_only, "json.mget"),
        lua=_lua("lua/rewrites/json_mget.lua"),
        native=Rule.LUA,
        examples=(_huge_index("JSON.MGET k k $[<9*20>]"),),
    ),
    Replacement(
        name="JSON read with an oversized path",
        commands=(
            *("json.arrindex", "json.arrlen", "json.debug", "json.get", "json.objkeys", "json.objlen"),
            *("json.resp", "json.strlen", "json.type"),
        ),
        reason="The path would crash the module, and is refused.",
        exempt=_ABOUT_READS,
        engine=_has_redis_json,
        applies=json_guards.may_read_oversized_path,
        lua=_lua("lua/rewrites/json_reads.lua"),
        native=Rule.JSON_READ,
        examples=(
            _huge_index("JSON.ARRLEN|JSON.GET|JSON.OBJKEYS|JSON.OBJLEN|JSON.RESP|JSON.STRLEN k $[<9*20>]"),
            _huge_index("JSON.ARRINDEX k $[<9*20>] 1"),
            _huge_index("JSON.DEBUG MEMORY k $[<9*20>]"),
            Example("JSON.TYPE k $<.a*1001>", _DOCUMENT, error="steps and operators"),
        ),
    ),
    Replacement(
        name="JSON update in place with an unsafe path",
        commands=("json.arrappend", "json.clear", "json.del", "json.forget", "json.strappend", "json.toggle"),
        reason="The path would crash the module, and is refused.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_json,
        applies=json_guards.may_have_unsafe_path,
        lua=_lua("lua/rewrites/json_in_place_updates.lua"),
        native=Rule.JSON_UPDATE,
        examples=(
            _huge_index("JSON.CLEAR|JSON.DEL|JSON.FORGET|JSON.TOGGLE k $[<9*20>]"),
            _huge_index('JSON.ARRAPPEND|JSON.STRAPPEND k $[<9*20>] "a"'),
            Example("JSON.DEL k $[?(@.y)].y", ('JSON.SET k $ {"1":[],"x":{"y":1}}',), error="wrong member"),
        ),
    ),
    Replacement(
        name="JSON value at nested or overlapping paths",
        commands=("json.set", "json.merge", "json.mset"),
        reason="The paths would crash the module, and are refused.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_json,
        applies=json_guards.may_set_nested_values,
        lua=_lua("lua/rewrites/json_set.lua"),
        native=Rule.JSON_UPDATE,
        examples=(
            _nested_matches("JSON.SET|JSON.MERGE|JSON.MSET k $..a [1]"),
            Example("JSON.MSET k $ [1] k $.a 2", _DOCUMENT, error="may overlap"),
        ),
    ),
    Replacement(
        name="JSON update that may fail halfway",
        commands=(
            *("json.arrinsert", "json.arrpop", "json.arrtrim"),
            *("json.numincrby", "json.nummultby", "json.numpowby"),
        ),
        reason="The module does not log a failure after the first match, so the document is logged. Unsafe "
        "paths are refused, and so is FORMAT, which a replica rejects because its stream is RESP2.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_json,
        applies=json_guards.may_fail_halfway,
        lua=_lua("lua/rewrites/json_partial_updates.lua"),
        native=Rule.JSON_PATH,
        examples=(
            _nested_matches("JSON.ARRINSERT|JSON.ARRTRIM k $..a 0 0"),
            _huge_index("JSON.NUMINCRBY|JSON.NUMMULTBY|JSON.NUMPOWBY k $[<9*20>] 1"),
            Example("JSON.ARRPOP k FORMAT EXPAND $.a", _DOCUMENT, error="with FORMAT is refused"),
        ),
    ),
    Replacement(
        name="asynchronous flush with RedisJSON",
        commands=("flushall", "flushdb"),
        reason="RedisJSON corrupts the engine's memory if another thread frees documents, so SYNC is used.",
        exempt={**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "stream_parser.py drops the option"},
        engine=_has_redis_json,
        applies=write_guards.flushes_in_background,
        no_op=write_guards.rejected_flush,
        safe_arity=1,
        lua=_lua("lua/rewrites/synchronous_flush.lua"),
        uses_helpers=False,
        examples=(
            Example("FLUSHALL ASYNC", _DOCUMENT, runs="flushall"),
            Example("FLUSHDB async", _DOCUMENT, runs="flushdb"),
        ),
    ),
    # -- valkey-json; valkey_json_guards.py describes its defects --
    _valkey_json_step(
        name="valkey-json slice with a huge step",
        commands=(
            *("json.arrindex", "json.arrlen", "json.debug", "json.del", "json.forget", "json.get"),
            *("json.objkeys", "json.objlen", "json.resp", "json.strappend", "json.strlen", "json.toggle"),
            "json.type",
        ),
        exempt={**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "a server replicates only what it has finished"},
        engine=_has_valkey_json,
        examples=(
            _huge_step(f"JSON.ARRLEN|JSON.GET|JSON.OBJKEYS|JSON.OBJLEN|JSON.RESP|JSON.STRLEN k {_ENDLESS}"),
            _huge_step(f"JSON.DEL|JSON.FORGET|JSON.TOGGLE|JSON.TYPE k {_ENDLESS}"),
            _huge_step(f'JSON.ARRINDEX|JSON.STRAPPEND k {_ENDLESS} "a"'),
            _huge_step(f"JSON.DEBUG MEMORY k {_ENDLESS}"),
        ),
    ),
    _valkey_json_step(
        name="valkey-json MGET with a huge step",
        commands=("json.mget",),
        exempt=_ABOUT_READS,
        engine=lambda table: _has_valkey_json(table) and not _checks_first_key_only("json.mget", table),
        examples=(_huge_step(f"JSON.MGET k k {_ENDLESS}"),),
    ),
    Replacement(
        name="valkey-json update of arrays or numbers",
        commands=(
            *("json.arrappend", "json.arrinsert", "json.arrpop", "json.arrtrim", "json.clear"),
            *("json.numincrby", "json.nummultby"),
        ),
        reason="valkey-json does not log a failure halfway, uses freed memory for nested matches, and can "
        "store a document that it cannot load.",
        exempt=_ABOUT_CALLS,
        engine=_has_valkey_json,
        applies=valkey_json_guards.may_be_unsafe_update,
        lua=_lua("lua/rewrites/valkey_json_updates.lua"),
        native=Rule.VALKEY_JSON_UPDATE,
        examples=(
            _nested_matches("JSON.ARRINSERT k $..* 0 1"),
            _nested_matches("JSON.ARRAPPEND k $..* 1"),
            _nested_matches("JSON.ARRPOP|JSON.CLEAR k $..a"),
            _nested_matches("JSON.ARRTRIM k $..a 0 0"),
            _huge_step(f"JSON.ARRPOP|JSON.CLEAR k {_ENDLESS}"),
            Example("JSON.NUMINCRBY|JSON.NUMMULTBY k $.a[0].a[*] 2", _DOCUMENT, runs="pexpiretime"),
            Example("JSON.NUMINCRBY|JSON.NUMMULTBY k $.a[0].a[0] 2e308", _DOCUMENT, error="store a NaN"),
        ),
    ),
    Replacement(
        name="valkey-json value at overlapping or unusual paths",
        commands=("json.set", "json.mset"),
        reason="The paths would crash the module or make a document that it cannot load, and are refused.",
        exempt=_ABOUT_CALLS,
        engine=_has_valkey_json,
        applies=valkey_json_guards.may_be_unsafe_set,
        lua=_lua("lua/rewrites/valkey_json_set.lua"),
        native=Rule.VALKEY_JSON_SET,
        examples=(
            Example("JSON.MSET k $ [1] k $.a 2", _DOCUMENT, error="may overlap"),
            _huge_step(f"JSON.SET|JSON.MSET k {_ENDLESS} 1"),
        ),
    ),
    # -- valkey-bloom --
    Replacement(
        name="valkey-bloom insertion of several items",
        commands=("bf.madd", "bf.insert"),
        reason="A replica would also add the items that the primary rejects at the filter's memory limit.",
        exempt=_ABOUT_CALLS,
        engine=lambda table: not _has_redis_bloom(table),
        applies=lambda args: len(args) > 3,
        safe_arity=3,
        lua=_lua("lua/rewrites/valkey_bloom_items.lua"),
        uses_helpers=False,
        examples=(
            Example("BF.MADD k a b", ("BF.ADD k z",), runs="bf.info"),
            Example("BF.INSERT k NOCREATE ITEMS a b", ("BF.ADD k z",), runs="bf.info"),
        ),
    ),
    # -- RedisBloom; filter_guards.py describes the limits --
    _new_filter(
        name="size of a reserved filter",
        commands=("bf.reserve", "cf.reserve"),
        examples=(_huge_filter("BF.RESERVE k 0.01 <9*12>"), _huge_filter("CF.RESERVE k <9*12>")),
    ),
    _new_filter(
        name="size of a filter that an insert creates",
        commands=("bf.insert", "cf.insert", "cf.insertnx"),
        applies=filter_guards.has_unusual_options,
        examples=(_huge_filter("BF.INSERT|CF.INSERT|CF.INSERTNX k CAPACITY <9*12> ITEMS a"),),
    ),
    Replacement(
        name="size of a sketch",
        commands=("cms.initbydim", "cms.initbyprob"),
        reason="RedisBloom allocates any size.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_bloom,
        lua=_lua("lua/rewrites/new_sketch.lua"),
        examples=(_huge_filter("CMS.INITBYDIM k <9*9> 9"), _huge_filter("CMS.INITBYPROB k 1e-9 0.01")),
    ),
    Replacement(
        name="BF.LOADCHUNK",
        commands=("bf.loadchunk",),
        reason="RedisBloom allocates any size that a header names. The expansion 1 becomes 2.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_bloom,
        lua=_lua("lua/rewrites/bloom_header.lua"),
        examples=(Example("BF.LOADCHUNK k 1 <x*20>", error="1 to 900 sub-filters"),),
    ),
    Replacement(
        name="CF.LOADCHUNK",
        commands=("cf.loadchunk",),
        reason="RedisBloom allocates any size that a header names, and logs no other chunk. The filter is "
        "logged.",
        exempt=_ABOUT_CALLS,
        engine=_has_redis_bloom,
        lua=_lua("lua/rewrites/cuckoo_chunk.lua"),
        examples=(_huge_filter("CF.LOADCHUNK k 1 <x*38>"),),
    ),
    Replacement(
        name="CMS.MERGE",
        commands=("cms.merge",),
        reason="The engine checks the rights to the first key only.",
        exempt={**_ABOUT_CALLS, EntryPoint.FOLLOWED_SERVER: "the source has checked its client's rights"},
        engine=partial(_checks_first_key_only, "cms.merge"),
        lua=_lua("lua/rewrites/merge_sketches.lua"),
        native=Rule.LUA,
        examples=(Example("CMS.MERGE k 0 {k}2", error="wrong number of keys"),),
    ),
)


def by_command[Kind: CommandRule](kind: type[Kind], entry_point: EntryPoint) -> dict[str, list[Kind]]:
    """Return the rules of the class `kind` that hold at `entry_point`, by the name of each command."""
    found = defaultdict[str, list[Kind]](list)
    for rule in RULES:
        if isinstance(rule, kind) and rule.holds_at(entry_point):
            for name in rule.commands:
                found[name].append(rule)
    return dict(found)


def for_engine[Kind: CommandRule](
    rules: dict[str, list[Kind]], name: str, table: CommandTable
) -> Iterator[Kind]:
    """Yield those rules for the command `name`, in a result of `by_command`, that the engine needs. `table`
    has the engine's commands."""
    if name in table.specs:
        yield from (rule for rule in rules.get(name, ()) if rule.engine is None or rule.engine(table))
