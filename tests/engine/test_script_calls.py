"""A script's calls are checked when they run, however its text reaches them. The engines are real."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.front.clients.work_budget import LARGE_BYTES
from azimuth.cluster.front.commands.script_cache import digest_of
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.lua import TEXT_BYTES_MAX
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules.key_guard import computes_commands, guarded
from azimuth.cluster.front.session.translation import translated
from tests.engine.replica_pair import replica_pair
from tests.engine.rewriting_front import Front, raw_reply
from tests.support.stock_engine import redis8_binary, redis_binary, valkey_binary

pytestmark = pytest.mark.process

# In each of these, FIELD is a field of the `redis` table, and WORDS are the arguments for it.
CALLERS = [
    "return redis.FIELD(WORDS)",
    "return (redis or server).FIELD(WORDS)",
    "local function run(...) return redis.FIELD(...) end return run(WORDS)",
    "local run = redis.FIELD return run(WORDS)",
    "local api = redis return api . FIELD (WORDS)",
    "local helpers = {run = redis.FIELD} return helpers.run(WORDS)",
    "return redis[('FIELD'):lower()](WORDS)",
    "return rawget(_G.redis, 'FIELD')(WORDS)",
    "return select(2, pcall(redis.FIELD, WORDS))",
    "for name, run in pairs(redis) do if name == 'FIELD' then return run(WORDS) end end",
    "return loadstring('return redis.FIELD(...)')(WORDS)",
    "return getmetatable(redis).__index.FIELD(WORDS)",
    "-- a comment that ends at a carriage return\rreturn redis.FIELD(WORDS)",
    "local text = 'two \\\r\nlines' return redis.FIELD(WORDS), 'text'",
    'local text = "two \\\r\nlines" return redis.FIELD(WORDS), "text"',
    "return redis.FIELD(WORDS) --" + "x" * TEXT_BYTES_MAX,
]
FORBIDDEN = ["SELECT 1", "move k 1", "SwapDB 0 1", "COPY k c DB 1", "FLUSHALL", "flushdb ASYNC"]
BINARIES = {"valkey": valkey_binary, "redis7": redis_binary, "redis8": redis8_binary}


@pytest.fixture(scope="module", params=BINARIES)
def pair(request):
    if (binary := BINARIES[request.param]()) is None:
        pytest.skip("this engine is not installed")
    with replica_pair(binary) as pair:
        with pair.replica_lagging():
            pass
        yield pair


@pytest.fixture
def front(pair):
    pair.primary.call(b"FLUSHALL")
    return Front(pair.primary)


def run(front, way, body, *arguments):
    """Run the Lua `body` as a client's script or function, and return the reply."""
    text, tail = body.encode(), [b"0", *map(str.encode, arguments)]
    if way == "EVAL":
        return front("direct", [b"EVAL", text, *tail])
    if way == "EVALSHA":
        front("direct", [b"SCRIPT", b"LOAD", text])
        return front("direct", [b"EVALSHA", digest_of(text), *tail])
    library = b"#!lua name=calls\nredis.register_function('run', function(KEYS, ARGV) %b\nend)" % text
    edited = front.scripts.library_for_engine(library)
    assert lua.as_written(edited) == library
    assert front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", edited) == b"calls"
    return front.engine.call(b"FCALL", b"run", *tail)


def filled(caller, field, words):
    return caller.replace("FIELD", field).replace("WORDS", words)


@pytest.mark.parametrize("way", ["EVAL", "EVALSHA", "FCALL"])
@pytest.mark.parametrize("field", ["call", "pcall"])
def test_forbidden_call_changes_nothing_however_it_is_reached(front, way, field):
    front.engine.call(b"SET", b"k", b"kept")
    for caller in CALLERS:
        for command in FORBIDDEN if len(caller) < TEXT_BYTES_MAX else FORBIDDEN[:1]:
            for words in ("unpack(ARGV)", ", ".join(map(repr, command.split()))):
                reply = run(front, way, filled(caller, field, words), *command.split())
                assert "refused" in str(reply) or "getmetatable" in caller, (caller[:90], command)
                assert isinstance(reply, Exception | bytes) and reply != b"OK", (caller[:90], command)
                assert front.engine.call(b"GET", b"k") == b"kept"
                assert b"db1:" not in front.engine.call(b"INFO", b"keyspace")


@pytest.mark.parametrize("way", ["EVAL", "EVALSHA", "FCALL"])
def test_write_after_set_repl_reaches_the_replica(pair, front, way):
    for number, caller in enumerate(CALLERS):
        hide = filled(caller, "set_repl", "redis.REPL_NONE")
        body = f"pcall(function() {hide}\nend) return redis.call('SET', 'k{number}', 'new')"
        assert run(front, way, body) == b"OK", caller[:90]
    pair.wait_for_replica()
    assert pair.replica.call(b"DBSIZE") == len(CALLERS)


def test_library_that_keeps_the_table_of_its_loading_cannot_hide_a_write(pair, front):
    library = b"""#!lua name=calls
        local api = redis
        api.register_function('run', function(_, args)
            pcall(function() api[args[1]](0) end)
            pcall(function() api[args[2]]('SELECT', 1) end)
            return redis.call('SET', 'k', 'new')
        end)"""
    assert front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", front.scripts.library_for_engine(library))
    assert front.engine.call(b"FCALL", b"run", b"0", b"set_repl", b"call") == b"OK"
    pair.wait_for_replica()
    assert pair.replica.call(b"GET", b"k") == b"new"


def test_set_repl_still_checks_its_argument(front):
    assert run(front, "EVAL", "redis.set_repl(redis.REPL_NONE) return 1") == 1
    assert "Invalid replication flags" in str(run(front, "EVAL", "redis.set_repl(99)"))


def test_database_0_and_calls_that_do_not_run_are_allowed(front):
    body = """redis.call('SELECT', 0) redis.call('SET', 'db', 1)
        if ARGV[1] == 'never' then redis.call('FLUSHALL') end
        return redis.call('COPY', 'db', 'copy', 'DB', 0)"""
    assert run(front, "EVAL", body) == 1


@pytest.mark.parametrize("command", FORBIDDEN)
def test_plain_cluster_allows_other_databases_and_flushes(pair, command):
    pair.primary.call(b"SET", b"k", b"1")
    assert not isinstance(Front(pair.primary, plain=True)("hidden call", command), Exception)


def test_ordinary_script_is_not_edited(front):
    script = (
        b"local n = redis.call('INCR', KEYS[1]) redis.call('SET', KEYS[2], 'select') return n -- set_repl"
    )
    assert guarded(script, front.table) == script


def test_library_with_an_earlier_release_s_edits_gets_the_checks(front):
    stored = (
        b"#!lua name=calls\n"
        + lua.prelude(b"local function azimuth_keys(f) return f end local azimuth_calls = azimuth_keys")
        + b"azimuth_calls(redis.register_function)('run', function(_, args) "
        + b"return azimuth_keys(redis.call%b)(unpack(args)) end)" % lua.HERE
    )
    assert front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", front.scripts.library_for_engine(stored))
    assert "only database 0" in str(front.engine.call(b"FCALL", b"run", b"0", b"SELECT", b"1"))


def declared(count):
    return "".join(f"local v{number} = {number}\n" for number in range(count))


@pytest.mark.parametrize("call", ["redis.call", "redis['ca' .. 'll']"])
def test_code_with_200_local_variables_gets_the_checks(front, call):
    body = f"redis.call('INFO') return {call}(unpack(ARGV)) -- the end"
    assert "only database 0" in str(run(front, "EVAL", declared(200) + body, "SELECT", "1"))
    callback = f"function(_, ARGV) {body}\nend"
    library = f"#!lua name=calls\n{declared(200)}redis.register_function('run', {callback})"
    edited = front.scripts.library_for_engine(library.encode())
    assert lua.as_written(edited) == library.encode()
    assert Front(front.engine).scripts.library_for_engine(edited) == edited
    assert front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", edited) == b"calls"
    assert "only database 0" in str(front.engine.call(b"FCALL", b"run", b"0", b"SELECT", b"1"))
    assert front.engine.call(b"FCALL", b"run", b"0", b"SET", b"k", b"1") == b"OK"


NAMES = ", ".join(f"v{number}" for number in range(60))
NUMBERS, SUM, TOTAL = NAMES.replace("v", ""), NAMES.replace(",", " +"), sum(range(60))
# Each of these is at a limit of Lua and returns TOTAL. It makes a checked call at CALL.
AT_A_LIMIT = [
    f"{declared(60)} local function f() CALL return {SUM} end return f()",
    f"local {NAMES} = {NUMBERS};return (function()CALL return (function() CALL return {SUM} end)() end)()",
    f"local function f({NAMES})return function() CALL return {SUM} end end return f({NUMBERS})()",
    f"{declared(60)} local function f() v0 = v0 + 1 do local v0 = 9 CALL end return {SUM} end "
    "v0 = -2 f() return f() + ({v0 = v0, [v0] = 1}).v0",
    f"{declared(60)} local t = {{}} for v0 = 0, 1 do t[v0] = function() CALL return {SUM} end end "
    "return t[0]()",
    f"{declared(60)} local function v0(n) CALL return n and v0() or {SUM[5:]} end return v0(1)",
    f"{declared(60)} local v0 = {{}} function v0:f() CALL return #v0 + #self + {SUM[5:]} end return v0:f()",
    f"{declared(60)} repeat local v0 = v0 until (function() CALL return {SUM} end)() == {TOTAL} return {SUM}",
    f"{declared(60)} if not v0 then local v0 else return (function() CALL return {SUM} end)() end",
    f"{declared(60)} return (function() CALL local w = {SUM} "
    f"return (function() CALL return w + 0 * ({SUM[5:]}) end)() end)()",
]


@pytest.mark.parametrize("way", ["EVAL", "FCALL"])
@pytest.mark.parametrize(
    "call", ["redis.call(", "redis.call('INFO') redis.call(", "local _ = _G, load, redis['ca' .. 'll']("]
)
def test_function_with_60_upvalues_gets_the_checks(front, way, call):
    for body in AT_A_LIMIT:
        allowed, forbidden = (body.replace("CALL", f"{call}'SELECT', {number})") for number in (0, 1))
        assert front.engine.call(b"EVAL", allowed.encode(), b"0") == TOTAL, body[-150:]
        assert run(front, way, allowed) == TOTAL, body[-150:]
        assert "only database 0" in str(run(front, way, forbidden)), body[-150:]


def padding(size):
    """Return at least `size` bytes of Lua code with many variables, of which most is a comment."""
    return "for _ = 1, 0 do local a, b = 1, 2 end " * 100 + f"--[[{' ' * size}]] "


@pytest.mark.parametrize("way", ["EVAL", "FCALL"])
@pytest.mark.parametrize("size", [100 << 10, 600 << 10])
def test_long_code_with_60_upvalues_gets_the_checks(front, way, size):
    for body in AT_A_LIMIT[0], AT_A_LIMIT[2]:
        script = f"--[[{' ' * size}]] " + body.replace("CALL", "redis.call('SELECT', ARGV[1])")
        if way == "FCALL":  # there ARGV would be one more upvalue
            script = script.replace("ARGV[1]", "redis.call('GET', 'database')")
        for database, expected in ("0", str(TOTAL)), ("1", "only database 0"):
            front.engine.call(b"SET", b"database", database.encode())
            assert expected in str(run(front, way, script, database))


def test_library_with_200_local_variables_may_have_a_function_with_varargs(front):
    callback = "function(_, ...) return redis.call(unpack((...))) end"
    library = f"#!lua name=calls\n{declared(200)}redis.register_function('run', {callback})".encode()
    edited = front.scripts.library_for_engine(library)
    assert front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", edited) == b"calls"
    assert "only database 0" in str(front.engine.call(b"FCALL", b"run", b"0", b"SELECT", b"1"))


def test_only_code_at_a_limit_is_parsed_and_the_parse_is_announced(front, monkeypatch):
    announced, parsed, parse = [], [], lua.Scopes
    monkeypatch.setattr(lua, "Scopes", lambda bare, names: parsed.append(len(bare)) or parse(bare, names))
    scripts = Scripts(dict, lambda: front.table, expect_work=announced.append)
    ordinary = declared(150) + "".join(
        f"v{n % 150} = function(a) for i = 1, #a do redis.call(a[i], v{n % 149} .. -i) end end\n"
        for n in range(1000)
    )
    scripts.edit_for_engine(ordinary.encode(), is_loaded=False)
    assert not any(parsed) and max(announced) < LARGE_BYTES
    at_a_limit = f"{ordinary} return function() redis.call('SELECT', 0) return {SUM} end"
    scripts.edit_for_engine(at_a_limit.encode(), is_loaded=False)
    assert any(parsed) and max(announced) > LARGE_BYTES


@pytest.mark.parametrize("padding_bytes", [0, 100 << 10, 600 << 10])
@pytest.mark.parametrize(
    "body",
    [
        lambda size: f"return {'(' * size}redis.call('SELECT', ARGV[1]){')' * size}",
        lambda size: f"{'do ' * size}return redis.call('SELECT', ARGV[1]){' end' * size}",
        lambda size: f"return {'"" .. ' * size}redis.call('SELECT', ARGV[1]).ok",
        lambda size: f"return {'not ' * size}redis.call('SELECT', ARGV[1])",
        lambda size: f"redis.call('SELECT', ARGV[1]) return redis.call('RPUSH', 'k'{', 1' * size})",
    ],
    ids=["parentheses", "blocks", "concatenations", "negations", "registers"],
)
def test_largest_script_that_the_engine_compiles_gets_the_checks(front, body, padding_bytes):
    def compiles(size):
        return not isinstance(front.engine.call(b"EVAL", body(size).encode(), b"0", b"0"), Exception)

    largest = padding(padding_bytes) + body(next(filter(compiles, range(260, 0, -1))))
    assert not isinstance(run(front, "EVAL", largest, "0"), Exception)
    assert "only database 0" in str(run(front, "EVAL", largest, "1"))
    edited = front.scripts.edit_for_engine(largest.encode(), is_loaded=False)[0]
    assert lua.as_written(edited) == largest.encode()


PUSH = "local function push(key, name) redis.call(name, 'c', 'm') end "
PUBLISHERS = [
    "redis.call('PUB' .. 'LISH', 'c', 'm')",
    "redis.call('\\112ublish', 'c', 'm')",
    "redis.call(cjson.decode(ARGV[2]), 'c', 'm')",
    "redis.call(unpack{NAME, 'c', 'm'})",
    "redis['call'](NAME, 'c', 'm')",
    "pcall(redis.call, NAME, 'c', 'm')",
    "ARGV[1] = NAME redis.call(ARGV[1], 'c', 'm')",
    "local ARGV = {NAME} redis.call(ARGV[1], 'c', 'm')",
    "local t = {NAME} redis.call(t[1], 'c', 'm')",
    "local name = NAME or 1 and 'GET' or 'SET' redis.call(name, 'c', 'm')",
    "local a, name = 1, 'GET' a, name = unpack{1, NAME} redis.call(name, 'c', 'm')",
    "local name = 'GET' local function f() name = NAME end f() redis.call(name, 'c', 'm')",
    "local name = NAME do local name = 'GET' end redis.call(name, 'c', 'm')",
    "local name = 'GET' for _, name in ipairs{NAME} do redis.call(name, 'c', 'm') end",
    PUSH + "if false then push(1, 'SET') end push(1, NAME)",
    PUSH + "if false then push(1, 'SET') end pcall(push, 1, NAME)",
    PUSH + "push(unpack{1, NAME})",
]


def test_every_script_that_publishes_is_known_to_compute_its_commands(front):
    for body in (one.replace("NAME", "ARGV[1]:reverse()") for one in PUBLISHERS):
        front.engine.call(b"CONFIG", b"RESETSTAT")
        assert run(front, "EVAL", body, "hsilbup", '"\\u0070ublish"') is None, body
        assert b"cmdstat_publish:" in front.engine.call(b"INFO", b"commandstats"), body
        assert computes_commands(body.encode()), body


@pytest.mark.parametrize(
    "body",
    [
        "return redis.call('GET', KEYS[1] .. 'x')",
        "local rcall = redis.call return rcall(ARGV[1], KEYS[1])",
        "local name if #ARGV > 1 then name = 'LLEN' else name = 'SCARD' end redis.call(name, KEYS[1])",
        "local function f() return function() end end " + PUSH + "push(f(), 'RPUSH') push(1, ARGV[2])",
        PUSH + "local name = cjson.decode(ARGV[1])['lifo'] == 1 and 'RPUSH' or 'LPUSH' push(KEYS[1], name)",
    ],
)
def test_names_that_come_from_literals_and_arguments_are_not_computed(body):
    assert not computes_commands(body.encode())


def test_disabled_library_keeps_its_code_and_runs_none_of_it(front):
    callback = f"function(_, args) return redis.call(unpack(args)), {SUM} end"
    library = f"#!lua name=calls\n{declared(200)}redis.register_function('run', {callback})".encode()
    library += b" -- uses a reserved name, azimuth_here"  # code with the node's own names is not rearranged
    load = b"FUNCTION", b"LOAD", b"REPLACE"
    assert front.engine.call(*load, library) == b"calls"
    refusal = front.engine.call(*load, front.scripts.library_for_engine(library))
    assert "Error compiling function" in str(refusal) and "60 upvalues" in str(refusal)
    disabled = lua.disabled_library(library, [b"run", b"other"])
    assert (lua.as_written(disabled), front.scripts.library_for_engine(disabled)) == (library, disabled)
    assert front.engine.call(*load, disabled) == b"calls"
    for command in (b"FCALL", b"FCALL_RO"):
        assert "library is disabled" in str(front.engine.call(command, b"run", b"0", b"SET", b"k", b"1"))


def test_library_that_a_transaction_restores_is_checked_in_that_transaction(front):
    call = front.engine.call
    library = (
        b"#!lua name=calls\nredis.register_function('run', function(_, a) return redis.call(unpack(a)) end)"
    )
    assert call(b"FUNCTION", b"LOAD", b"REPLACE", library + b" " * 500) == b"calls"  # the dump is compressed
    dump, state = call(b"FUNCTION", b"DUMP"), Mock(scripts=front.scripts)
    for payload, expected in (dump, b"+OK"), (dump[:-1] + bytes([dump[-1] ^ 1]), b"-ERR"):
        words = [b"FUNCTION", b"RESTORE", payload, b"FLUSH"]
        raw, _ = translated(
            Command(words, encode_command(words)), front.table.lookup(words), Mock(), state, 2
        )
        assert raw_reply(front.engine, raw).startswith(expected)
        assert "only database 0" in str(call(b"FCALL", b"run", b"0", b"SELECT", b"1"))
