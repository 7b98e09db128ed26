"""Valkey 9.1's COMMAND table, in short form, for the commands that the model engine supports.

Each line is one command: `name; arity; flags; first last step; ACL categories; tips; flags of its key spec`.
Every command here has at most one key spec, which follows from first, last and step. `req:` and `resp:`
abbreviate `request_policy:` and `response_policy:`. Subcommands have their full name (`client|id`).

`COMMAND_TABLE` is the long form, as hiredis parses the real reply (lists, bytes, ints).
tests/sim/model/test_engine.py compares it with Valkey's, entry by entry. `NEWER_COMMAND_TABLE` also has the
command that only the model's newer version propagates.
"""

_ROWS = """
acl; -2; ; 0 0 0; @slow; ;
acl|deluser; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; req:all_nodes,resp:all_ok;
acl|dryrun; -4; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; ;
acl|setuser; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; req:all_nodes,resp:all_ok;
append; 3; write denyoom fast; 1 1 1; @write @string @fast; ; RW insert
auth; -2; noscript loading stale fast no_auth allow_busy; 0 0 0; @fast @connection; ;
blpop; -3; write blocking; 1 -2 1; @write @list @slow @blocking; ; RW access delete
client; -2; ; 0 0 0; @slow; ;
client|capa; -3; noscript loading stale allow_busy; 0 0 0; @slow @connection; ;
client|getname; 2; noscript loading stale allow_busy; 0 0 0; @slow @connection; ;
client|id; 2; noscript loading stale allow_busy; 0 0 0; @slow @connection; ;
client|import-source; 3; noscript loading stale; 0 0 0; @slow @connection; ;
client|kill; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous @connection; ;
client|list; -2; admin noscript loading stale; 0 0 0; @admin @slow @dangerous @connection; nondeterministic_output;
client|pause; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous @connection; ;
client|reply; 3; noscript loading stale no_multi allow_busy; 0 0 0; @slow @connection; ;
client|setinfo; 4; noscript loading stale allow_busy; 0 0 0; @slow @connection; req:all_nodes,resp:all_ok;
client|setname; 3; noscript loading stale allow_busy; 0 0 0; @slow @connection; req:all_nodes,resp:all_ok;
client|tracking; -3; noscript loading stale; 0 0 0; @slow @connection; ;
client|unblock; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous @connection; ;
client|unpause; 2; admin noscript loading stale; 0 0 0; @admin @slow @dangerous @connection; ;
command; -1; loading stale; 0 0 0; @slow @connection; nondeterministic_output_order;
command|count; 2; loading stale; 0 0 0; @slow @connection; ;
config; -2; ; 0 0 0; @slow; ;
config|get; -3; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; ;
config|set; -4; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; req:all_nodes,resp:all_ok;
dbsize; 1; readonly fast; 0 0 0; @keyspace @read @fast; req:all_shards,resp:agg_sum;
debug; -2; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; ;
decr; 2; write denyoom fast; 1 1 1; @write @string @fast; ; RW access update
decrby; 3; write denyoom fast; 1 1 1; @write @string @fast; ; RW access update
del; -2; write; 1 -1 1; @keyspace @write @slow; req:multi_shard,resp:agg_sum; RM delete
discard; 1; noscript loading stale fast allow_busy; 0 0 0; @fast @transaction; ;
dump; 2; readonly; 1 1 1; @keyspace @read @slow; nondeterministic_output; RO access
echo; 2; loading stale fast; 0 0 0; @fast @connection; ;
eval; -3; noscript stale skip_monitor no_mandatory_keys movablekeys; 0 0 0; @slow @scripting;;RW access update
eval_ro; -3; readonly noscript stale skip_monitor no_mandatory_keys movablekeys; 0 0 0; @slow @scripting; ; RO access
evalsha; -3; noscript stale skip_monitor no_mandatory_keys movablekeys; 0 0 0; @slow @scripting; ; RW access update
exec; 1; noscript loading stale skip_commandlog; 0 0 0; @slow @transaction; ;
exists; -2; readonly fast; 1 -1 1; @keyspace @read @fast; req:multi_shard,resp:agg_sum; RO
expire; -3; write fast; 1 1 1; @keyspace @write @fast; ; RW update
expireat; -3; write fast; 1 1 1; @keyspace @write @fast; ; RW update
flushall; -1; write; 0 0 0; @keyspace @write @slow @dangerous; req:all_shards,resp:all_ok;
flushdb; -1; write; 0 0 0; @keyspace @write @slow @dangerous; req:all_shards,resp:all_ok;
geoadd; -5; write denyoom; 1 1 1; @write @geo @slow; ; RW update
geopos; -2; readonly; 1 1 1; @read @geo @slow; ; RO access
geosearch; -7; readonly; 1 1 1; @read @geo @slow; ; RO access
get; 2; readonly fast; 1 1 1; @read @string @fast; ; RO access
getdel; 2; write fast; 1 1 1; @write @string @fast; ; RW access delete
getset; 3; write denyoom fast; 1 1 1; @write @string @fast; ; RW access update
hdel; -3; write fast; 1 1 1; @write @hash @fast; ; RW delete
hello; -1; noscript loading stale fast no_auth allow_busy; 0 0 0; @fast @connection; ;
hget; 3; readonly fast; 1 1 1; @read @hash @fast; ; RO access
hgetall; 2; readonly; 1 1 1; @read @hash @slow; nondeterministic_output_order; RO access
hincrby; 4; write denyoom fast; 1 1 1; @write @hash @fast; ; RW access update
hlen; 2; readonly fast; 1 1 1; @read @hash @fast; ; RO
hset; -4; write denyoom fast; 1 1 1; @write @hash @fast; ; RW update
incr; 2; write denyoom fast; 1 1 1; @write @string @fast; ; RW access update
incrby; 3; write denyoom fast; 1 1 1; @write @string @fast; ; RW access update
info; -1; loading stale; 0 0 0; @slow @dangerous; nondeterministic_output,req:all_shards,resp:special;
keys; 2; readonly; 0 0 0; @keyspace @read @slow @dangerous; req:all_shards,nondeterministic_output_order;
llen; 2; readonly fast; 1 1 1; @read @list @fast; ; RO
lpop; -2; write fast; 1 1 1; @write @list @fast; ; RW access delete
lpush; -3; write denyoom fast; 1 1 1; @write @list @fast; ; RW insert
lrange; 4; readonly; 1 1 1; @read @list @slow; ; RO access
memory; -2; ; 0 0 0; @slow; ;
memory|usage; -3; readonly; 2 2 1; @read @slow; ; RO
mget; -2; readonly fast; 1 -1 1; @read @string @fast; req:multi_shard; RO access
monitor; 1; admin noscript loading stale; 0 0 0; @admin @slow @dangerous; ;
mset; -3; write denyoom; 1 -1 2; @write @string @slow; req:multi_shard,resp:all_ok; OW update
multi; 1; noscript loading stale fast no_multi allow_busy; 0 0 0; @fast @transaction; ;
persist; 2; write fast; 1 1 1; @keyspace @write @fast; ; RW update
pexpire; -3; write fast; 1 1 1; @keyspace @write @fast; ; RW update
pexpireat; -3; write fast; 1 1 1; @keyspace @write @fast; ; RW update
pexpiretime; 2; readonly fast; 1 1 1; @keyspace @read @fast; ; RO access
ping; -1; fast; 0 0 0; @fast @connection; req:all_shards,resp:all_ok;
psync; -3; admin noscript no_async_loading no_multi; 0 0 0; @admin @slow @dangerous; ;
pttl; 2; readonly fast; 1 1 1; @keyspace @read @fast; nondeterministic_output; RO access
psubscribe; -2; pubsub noscript loading stale; 0 0 0; @pubsub @slow; ;
publish; 3; pubsub loading stale fast; 0 0 0; @pubsub @fast; ;
punsubscribe; -1; pubsub noscript loading stale; 0 0 0; @pubsub @slow; ;
readonly; 1; loading stale fast; 0 0 0; @fast @connection; ;
replconf; -1; admin noscript loading stale allow_busy; 0 0 0; @admin @slow @dangerous; ;
restore; -4; write denyoom; 1 1 1; @keyspace @write @slow @dangerous; ; OW update
role; 1; noscript loading stale fast; 0 0 0; @admin @fast @dangerous; ;
rpop; -2; write fast; 1 1 1; @write @list @fast; ; RW access delete
rpush; -3; write denyoom fast; 1 1 1; @write @list @fast; ; RW insert
sadd; -3; write denyoom fast; 1 1 1; @write @set @fast; ; RW insert
save; 1; admin noscript no_async_loading no_multi; 0 0 0; @admin @slow @dangerous; ;
scan; -2; readonly; 0 0 0; @keyspace @read @slow; nondeterministic_output,req:special,resp:special;
scard; 2; readonly fast; 1 1 1; @read @set @fast; ; RO
script; -2; ; 0 0 0; @slow; ;
script|exists; -3; noscript stale; 0 0 0; @slow @scripting; req:all_shards,resp:agg_logical_and;
script|flush; -2; noscript stale; 0 0 0; @slow @scripting; req:all_nodes,resp:all_ok;
script|load; 3; noscript stale; 0 0 0; @slow @scripting; req:all_nodes,resp:all_ok;
select; 2; loading stale fast allow_busy; 0 0 0; @fast @connection; ;
set; -3; write denyoom; 1 1 1; @write @string @slow; ; RW access update variable_flags
setnx; 3; write denyoom fast; 1 1 1; @write @string @fast; ; OW insert
sismember; 3; readonly fast; 1 1 1; @read @set @fast; ; RO
smembers; 2; readonly; 1 1 1; @read @set @slow; nondeterministic_output_order; RO access
spop; -2; write fast; 1 1 1; @write @set @fast; nondeterministic_output; RW access delete
spublish; 3; pubsub loading stale fast; 1 1 1; @pubsub @fast; ; not_key
srem; -3; write fast; 1 1 1; @write @set @fast; ; RW delete
ssubscribe; -2; pubsub noscript loading stale; 1 -1 1; @pubsub @slow; ; not_key
strlen; 2; readonly fast; 1 1 1; @read @string @fast; ; RO
subscribe; -2; pubsub noscript loading stale; 0 0 0; @pubsub @slow; ;
sunsubscribe; -1; pubsub noscript loading stale; 1 -1 1; @pubsub @slow; ; not_key
sync; 1; admin noscript no_async_loading no_multi; 0 0 0; @admin @slow @dangerous; ;
touch; -2; readonly fast; 1 -1 1; @keyspace @read @fast; req:multi_shard,resp:agg_sum; RO
ttl; 2; readonly fast; 1 1 1; @keyspace @read @fast; nondeterministic_output; RO access
type; 2; readonly fast; 1 1 1; @keyspace @read @fast; ; RO
unlink; -2; write fast; 1 -1 1; @keyspace @write @fast; req:multi_shard,resp:agg_sum; RM delete
unsubscribe; -1; pubsub noscript loading stale; 0 0 0; @pubsub @slow; ;
unwatch; 1; noscript loading stale fast allow_busy; 0 0 0; @fast @transaction; ;
watch; -2; noscript loading stale fast no_multi allow_busy; 1 -1 1; @fast @transaction; ; RO
xadd; -5; write denyoom fast; 1 1 1; @write @stream @fast; nondeterministic_output; RW update
xlen; 2; readonly fast; 1 1 1; @read @stream @fast; ; RO
xrange; -4; readonly; 1 1 1; @read @stream @slow; ; RO access
xrevrange; -4; readonly; 1 1 1; @read @stream @slow; ; RO access
zadd; -4; write denyoom fast; 1 1 1; @write @sortedset @fast; ; RW update
zcard; 2; readonly fast; 1 1 1; @read @sortedset @fast; ; RO
zincrby; 4; write denyoom fast; 1 1 1; @write @sortedset @fast; ; RW access update
zrange; -4; readonly; 1 1 1; @read @sortedset @slow; ; RO access
zrem; -3; write fast; 1 1 1; @write @sortedset @fast; ; RW delete
zscore; 3; readonly fast; 1 1 1; @read @sortedset @fast; ; RO access
"""

_FUNCTION_ROWS = """
fcall; -3; noscript stale skip_monitor no_mandatory_keys movablekeys; 0 0 0; @slow @scripting;;RW access update
function; -2; ; 0 0 0; @slow; ;
function|delete; 3; write noscript; 0 0 0; @write @slow @scripting; req:all_shards,resp:all_ok;
function|dump; 2; noscript; 0 0 0; @slow @scripting; ;
function|flush; -2; write noscript; 0 0 0; @write @slow @scripting; req:all_shards,resp:all_ok;
function|list; -2; noscript; 0 0 0; @slow @scripting; nondeterministic_output_order;
function|load; -3; write denyoom noscript; 0 0 0; @write @slow @scripting; req:all_shards,resp:all_ok;
function|restore; -3; write denyoom noscript; 0 0 0; @write @slow @scripting; req:all_shards,resp:all_ok;
"""

_NEWER_ROW = (
    "msetex; -4; write denyoom movablekeys; 0 0 0; @write @string @slow; req:multi_shard,resp:all_ok;"
    " OW update"
)

# The commands whose keys follow their number, each with the position of that number and the keys' distance.
_COUNTED_KEYS = {b"eval": (2, 1), b"eval_ro": (2, 1), b"evalsha": (2, 1), b"fcall": (2, 1), b"msetex": (1, 2)}
# The key specs that have notes.
_NOTES = {
    b"eval": b"We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
    b"eval_ro": b"We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
    b"fcall": b"We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
    b"set": b"RW and ACCESS due to the optional `GET` argument",
    b"xadd": b"UPDATE instead of INSERT because of the optional trimming feature",
}


def _key_specs(name: bytes, first: int, last: int, step: int, flags: str) -> list[object]:
    if not flags:
        return []
    spec: list[object] = [b"notes", _NOTES[name]] if name in _NOTES else []
    find = [b"lastkey", last - first if last >= 0 else last, b"keystep", step, b"limit", 0]
    spec += [b"flags", flags.encode().split()]
    kind = b"range"
    if name in _COUNTED_KEYS:
        first, step = _COUNTED_KEYS[name]
        kind, find = b"keynum", [b"keynumidx", 0, b"firstkey", 1, b"keystep", step]
    spec += [b"begin_search", [b"type", b"index", b"spec", [b"index", first]]]
    spec += [b"find_keys", [b"type", kind, b"spec", find]]
    return [spec]


def _long_tip(tip: str) -> bytes:
    for short, long in (
        ("req:", "request_policy:"),
        ("resp:", "response_policy:"),
        ("all_ok", "all_succeeded"),
    ):
        tip = tip.replace(short, long)
    return tip.encode()


def _entry(row: str) -> list[object]:
    name, arity, flags, keys, categories, tips, spec = (field.strip() for field in row.split(";"))
    first, last, step = (int(number) for number in keys.split())
    return [
        name.encode(),
        int(arity),
        flags.encode().split(),
        first,
        last,
        step,
        categories.encode().split(),
        [_long_tip(tip) for tip in tips.split(",") if tip],
        _key_specs(name.encode(), first, last, step, spec),
        [],
    ]


def _table(rows: str) -> list[list[object]]:
    """Build the COMMAND table from `rows`, nesting each subcommand in its parent, which must come first."""
    table: dict[bytes, list[object]] = {}
    for row in rows.strip().splitlines():
        entry = _entry(row)
        container, bar, _ = row.split(";")[0].partition("|")
        if bar:
            inner = table[container.encode()][9]
            assert isinstance(inner, list)
            inner.append(entry)
        else:
            table[container.encode()] = entry
    return list(table.values())


COMMAND_TABLE: list[list[object]] = _table(_ROWS)
FUNCTION_COMMANDS: list[list[object]] = _table(_FUNCTION_ROWS)  # only in an engine with `has_functions`
NEWER_COMMAND_TABLE: list[list[object]] = [*COMMAND_TABLE, _entry(_NEWER_ROW)]
