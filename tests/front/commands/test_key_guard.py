"""Scripts that use undeclared keys, compared with a stock Valkey cluster node that owns half of the slots."""

import hashlib
import random
from collections.abc import Iterator
from contextlib import ExitStack

import hiredis
import pytest

from azimuth.cluster.access.acl_rules import with_rule_in_selectors
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.front.commands import cursors
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.lua import TEXT_BYTES_MAX
from azimuth.cluster.front.protocol.resp import CommandParser, encode_bulk, encode_command
from azimuth.cluster.front.rules.key_guard import guarded, slots_for_scripts
from azimuth.cluster.shard.routing.slots import SlotRange, key_slot, parse_slot_range
from azimuth.cluster.slot_moves.foreign_keys import NO_FOREIGN_SLOTS, acl_rules_for
from tests.support.stock_engine import StockEngine, redis_binary, stock_engine, valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

OURS, ALSO_OURS, THEIRS = "b", "c", "a"
NON_LOCAL = b"-ERR Attempted to access a non local key in a cluster node"
GET = "return redis.call('get', ARGV[1])"


class Server:
    def __init__(self, engine: StockEngine, slots: str | None) -> None:
        self.engine, self.slots = engine, slots
        with engine.connect() as connection:
            self.table = CommandTable.from_engine(connection.call(b"COMMAND"))
            self.mark = cursors.mark_of(str(connection.call(b"INFO")).partition("run_id:")[2])
        self.scripts = Scripts(dict, lambda: self.table, self._ranges)

    def _ranges(self) -> list[SlotRange] | None:
        return [parse_slot_range(one) for one in self.slots.split(",")] if self.slots else None

    def __call__(self, *words: str, user: bytes = b"default") -> bytes:
        parser = CommandParser()
        parser.feed(encode_command([word.encode() for word in words]))
        command = parser.next()
        assert command is not None
        raw, rewrite = command.raw, None
        if words[0].startswith(("EVAL", "SCRIPT")):
            raw, rewrite = self.scripts.for_engine(command, self.table.lookup(command.args), self.mark)
        elif words[0] == "FUNCTION":
            text = self.scripts.library_for_engine(command.args[-1])
            assert lua.as_written(text) == command.args[-1]
            assert self.scripts.library_for_engine(text) == text
            raw = encode_command([*command.args[:-1], text])
        with self.engine.connect() as connection:
            connection.call(b"AUTH", user, b"any")
            connection.send(raw + b"QUIT\r\n")
            return (rewrite or bytes)(connection.receive_all().removesuffix(b"+OK\r\n"))

    def load(self, body: str, flags: str = "'allow-cross-slot-keys'") -> None:
        fields = f"function_name = 'f', flags = {{{flags}}}, callback = function(KEYS, ARGV) {body}\nend"
        text = f"#!lua name=lib\nredis.register_function{{{fields}}}"
        assert self("FUNCTION", "LOAD", "REPLACE", text) == encode_bulk(b"lib")


@pytest.fixture(scope="module")
def ours() -> Iterator[Server]:
    place = lua.place_text({"slots": "0-99,100-8191"})
    with stock_engine(valkey_binary(), f"--{lua.PLACE_SETTING}", place) as engine:
        yield Server(engine, "0-99,100-8191")


@pytest.fixture(scope="module")
def stock() -> Iterator[Server]:
    """Yield a stock cluster node that owns the first half of the slots. A second node owns the rest."""
    base = free_base_port(2, 2, DEFAULT_AZS)
    with ExitStack() as stack:
        servers = []
        for port, slots in ((base, ("0", "8191")), (base + 2, ("8192", "16383"))):
            options = f"--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {port + 1}"
            servers.append(Server(stack.enter_context(stock_engine(valkey_binary(), *options.split())), None))
            servers[-1]("CLUSTER", "ADDSLOTSRANGE", *slots)
        servers[1]("CLUSTER", "MEET", "127.0.0.1", str(base), str(base + 1))
        wait_until(lambda: b"cluster_state:ok" in servers[0]("CLUSTER", "INFO"), "they know each other")
        yield servers[0]


COMMANDS = [
    "'GET', k", "'lpop', k", "'set', k, 'a'", "'hget', '{' .. k .. '}:1', 'a'", "'mget', k, k",
    "'mset', k, 'a', k, 'a'", "'zunion', 1, k, 'withscores'", "'zunionstore', k, 1, k, 'weights', 1",
    "'blpop', k, 1", "'xread', 'count', 1, 'streams', k, 0", "'object', 'encoding', k", "'bitop', 'or', k, k",
    "'sort', k, 'by', 'nosort', 'get', '#'", "'sort', 'b', 'by', '{' .. k .. '}*'", "'sort', k, 'get', 'w*'",
    "'georadius', k, 1, 1, 1, 'km'", "'echo', k", "'nothing', k", "'get', {}", "'get', 1", "'get', 2",
]  # fmt: skip
SCRIPTS = [
    *(f"local k = ARGV[1]\nreturn redis.call({words})" for words in COMMANDS),
    *(f"local k = ARGV[1]\n\nreturn server.pcall(unpack{{{words}}})" for words in COMMANDS),
    "local rcall = redis.call\nrcall('set', ARGV[1], 'x')\nrcall('incr',\nARGV[1])",
    "local rcall = redis.call;\nrcall('info')\nredis.setresp(3) return {rcall('get', ARGV[1]), #ARGV}",
    "do local c = redis.call c('ping') end local c = redis.call\nreturn c('get', ARGV[1])",
    "local r = redis\nreturn 'x'..r . call('exists', ARGV[1]) -- redis.call('get', k)",
    "return {pcall(redis.call, 'get', ARGV[1])}",
    "local t = {run = redis.pcall, n = 1}\nreturn t.run('get', ARGV[1])",
    "local call = redis.pcall\nlocal function f(call) return call('get', ARGV[1]) end return f(call)",
    "return redis['call']([[get]], ARGV[1])",
    "KEYS[1] = ARGV[1] return redis.call('get', KEYS[1])",
    "table.insert(KEYS, 1, ARGV[1]) return redis.call('get', KEYS[1])",
    "local function f(KEYS) return redis.call('get', KEYS[1]) end return f(ARGV)",
    "return redis.call('get', KEYS[9] or ARGV[1])",
    "local server = {} function server.call(_, k) return k end server[1] = 2 return server.call('get', 'a')",
    "(function() end)() redis.call('get', ARGV[1])\nerror('no')",
    "return _G.redis.call('get', ARGV[1])",
    "local t = {redis.call, n = 1} return t[1]('get', ARGV[1])",
    "local t = {redis, _G} t[#KEYS + 1].new = 1",
    "return rawget(_G._G, 'ser' .. 'ver').pcall('get', ARGV[1])",
    "local function f(api) return api.call('get', ARGV[1]) end return f(redis)",
    "local r = redis local t = {r} return t[1].call('get', ARGV[1])",
    "local names = {'call'} return redis[names[1]]('get', ARGV[1])",
    "return loadstring([[return redis.pcall('get', ...) -- no line end]])(ARGV[1]) or {loadstring('(')}",
    "local t = {'.pcall(...)', 'return redis'} "
    "return load(function() return table.remove(t) end)('get', ARGV[1])",
    "local azimuth_keys = 'azimuth_calls(redis.register_function)' return redis.call('get', ARGV[1])",
    pytest.param(f"{GET} --{'x' * TEXT_BYTES_MAX}", id="long"),
]


@pytest.mark.parametrize("script", SCRIPTS)
def test_replies_are_those_of_cluster_mode(ours: Server, stock: Server, script: str) -> None:
    digest = hashlib.sha1(script.encode()).hexdigest()
    for server in (ours, stock):
        server("FLUSHALL")
        server.load(script)
    for command in (("EVAL", script), ("EVALSHA", digest), ("FCALL", "f")):
        for keys in (("0",), ("1", OURS)):
            for key in (OURS, ALSO_OURS, THEIRS):
                assert ours(*command, *keys, key) == stock(*command, *keys, key), (command[0], keys, key)
    assert ours("EVAL", script, "1") == stock("EVAL", script, "1")
    assert ours("SCRIPT", "SHOW", digest) == encode_bulk(script.encode())


def test_slots_are_computed_as_valkey_does(ours: Server, stock: Server) -> None:
    rng = random.Random(1)
    keys = ["".join(rng.choices("{}ab\0é%", k=rng.randrange(12))) for _ in range(2000)]
    script = "for at, key in ipairs(ARGV) do ARGV[at] = redis.pcall('exists', key) == 0 end return ARGV"
    for server in (ours, stock):
        server("FLUSHALL")
    assert ours("EVAL", script, "0", *keys) == stock("EVAL", script, "0", *keys)


@pytest.mark.parametrize("words", ["'mget', KEYS[1], 'a'", "'rename', KEYS[1], 'a'", "'zdiff', 2, 'b', 'a'"])
def test_every_key_of_a_command_is_checked(ours: Server, words: str) -> None:
    assert ours("EVAL", f"return redis.call({words})", "1", OURS).startswith(NON_LOCAL)


def test_script_that_uses_only_declared_keys_is_not_edited(ours: Server) -> None:
    body = b"""local rcall = redis.call
    for i = 1, #KEYS do rcall('SET', KEYS[i], ARGV[1]) end redis.call('time') redis.call('publish', 'c', 'm')
    redis.call('lmove', KEYS[1], KEYS[2], 'left', 'left') return redis.pcall("del", KEYS[1], KEYS[2])"""
    assert guarded(body, ours.table) == body
    library = b"""#!lua name=lib\nlocal function f(KEYS, ARGV) %b end redis.register_function('f', f)
    redis.register_function('g', function(keys) return redis.call('get', keys[1]) end)"""
    assert guarded(library % body, ours.table, library=True) == library % body


def test_guard_neither_needs_nor_grants_extra_permissions(ours: Server, stock: Server) -> None:
    for server in (ours, stock):
        server("FLUSHALL")
        server("ACL", "SETUSER", "app", "on", "nopass", "~?", "+get", "+@scripting")
        server.load(GET, flags="")
    for command in (("EVAL", GET), ("FCALL", "f")):
        assert ours(*command, "1", OURS, THEIRS, user=b"app").startswith(NON_LOCAL)
        for key in (OURS, "{b}secret"):
            assert ours(*command, "1", OURS, key, user=b"app") == stock(*command, "1", OURS, key, user=b"app")
    assert b"info\r\n" not in ours("ACL", "LOG").replace(b"client-info", b"")


def test_guard_follows_changes_in_the_number_of_shards(ours: Server) -> None:
    server, digest = Server(ours.engine, None), hashlib.sha1(GET.encode()).hexdigest()
    assert server("EVAL", GET, "0", THEIRS) == server("EVALSHA", digest, "0", THEIRS) == b"$-1\r\n"
    server.slots = "0-8191"
    assert server("EVALSHA", digest, "0", THEIRS).startswith(b"-NOSCRIPT")
    assert server("SCRIPT", "LOAD", GET) == encode_bulk(digest.encode())
    assert server("EVALSHA", digest, "0", THEIRS).startswith(NON_LOCAL)
    server.slots = None
    assert server("EVALSHA", digest, "0", THEIRS) == b"$-1\r\n"


def test_eval_evicts_no_loaded_script(ours: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("azimuth.cluster.front.commands.scripts.KNOWN_MAX", 2)
    server = Server(ours.engine, "0-8191")
    digest = server("SCRIPT", "LOAD", GET).split()[1].decode()
    for number in range(3):
        server("EVAL", f"{GET} -- {number}", "0", OURS)
    assert server("EVALSHA", digest, "0", THEIRS).startswith(NON_LOCAL)


def test_library_on_a_standalone_server_may_access_all_keys() -> None:
    with stock_engine(valkey_binary()) as engine:
        server = Server(engine, "0-8191")
        server.load(GET, flags="")
        assert server("FCALL", "f", "1", OURS, THEIRS) == b"$-1\r\n"


def test_evicted_script_does_not_run_unguarded(ours: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("azimuth.cluster.front.commands.scripts.KNOWN_MAX", 1)
    server = Server(ours.engine, None)
    digest = server("SCRIPT", "LOAD", GET).split()[1].decode()
    server("SCRIPT", "LOAD", f"{GET} -- another")
    server.slots = "0-8191"
    assert server("EVALSHA", digest, "0", THEIRS).startswith(b"-NOSCRIPT")
    assert server("EVALSHA", server("SCRIPT", "LOAD", "return 1").split()[1].decode(), "0") == b":1\r\n"


@pytest.fixture(scope="module", params=["valkey", "redis"])
def pair(request: pytest.FixtureRequest) -> Iterator[list[Server]]:
    """Yield the engines of two nodes of one shard."""
    binary, options = redis_binary(), []
    if request.param == "valkey":
        binary, options = valkey_binary(), [f"--{lua.PLACE_SETTING}", lua.place_text({"slots": "0-8191"})]
    if binary is None:
        pytest.skip("no redis-server")
    with stock_engine(binary, *options) as one, stock_engine(binary, *options) as other:
        servers = [Server(one, "0-8191"), Server(other, "0-8191")]
        for server in servers:
            server("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all", "-@dangerous")
        yield servers


DELETE_ALL = """local cursor, count = 0, 0
repeat
  local page = redis.call('scan', cursor, 'match', '*', 'count', 2)
  for _, key in ipairs(page[2]) do count = count + redis.call('del', key) + redis.call('exists', key) end
  cursor = tonumber(page[1])
until cursor == 0
return count"""


@pytest.mark.parametrize("user", [b"default", b"app"])
def test_function_without_keys_may_access_only_local_keys(pair: list[Server], user: bytes) -> None:
    server = pair[0]
    server.slots = "0-8191"
    server("FLUSHALL")
    for number in range(50):
        server("MSET", f"{{{OURS}}}{number}", "x", f"{{{ALSO_OURS}}}{number}", "x")
    server.load(DELETE_ALL)
    assert server("FCALL", "f", "0", user=user) == b":100\r\n"
    ways = ["redis", "_G.redis"]
    if server("EVAL", "return rawget(_G, 'getfenv') ~= nil", "0") == b":1\r\n":
        ways += ["getfenv().redis", "getfenv(0).redis"]
    for way in ways:
        server.load(GET.replace("redis", way))
        assert server("FCALL", "f", "0", THEIRS, user=user).startswith(NON_LOCAL), way
        assert server("FCALL", "f", "1", OURS, f"{{{OURS}}}new", user=user) == b"$-1\r\n"


@pytest.mark.parametrize("rights", ["+@all", "+@all -info", "+@all -info (~x +@admin)"])
def test_scripts_and_functions_see_no_foreign_key(pair: list[Server], rights: str) -> None:
    server = pair[0]
    server.slots = "0-8191"  # outdated, like the slots in INFO
    server("FLUSHALL")
    keys = [OURS, ALSO_OURS, *(f"{{{ALSO_OURS}}}{number}" for number in range(500))]
    server("MSET", *(word for key in keys for word in (key, "v")))
    rules = with_rule_in_selectors(["reset", "on", "nopass", "~*", *rights.split()], NO_FOREIGN_SLOTS)
    foreign = range(key_slot(OURS.encode()) + 1, 8000)
    assert server("ACL", "SETUSER", "mover", *rules, *acl_rules_for(foreign)) == b"+OK\r\n"
    only_ours = encode_command([OURS.encode()])
    for script, expected in {
        f"return redis.call('del', '{ALSO_OURS}')": NON_LOCAL,
        f"return redis.call('get', '{OURS}')": encode_bulk(b"v"),
        "return redis.call('KEYS', '*')": only_ours,
        "return _G.redis.pcall('keys', '*')": only_ours,
        "return redis.call('scan', 0, 'count', 5000)[2]": only_ours,
        "return redis.pcall('scan', 'x')": b"-ERR invalid cursor",
        "return {redis.call('randomkey')}": only_ours,
        "return redis.call('dbsize')": b":1\r\n",
    }.items():
        server.load(script)
        for command in (("EVAL", script), ("FCALL", "f")):
            assert server(*command, "0", user=b"mover").startswith(expected), (command, script)
    server("ACL", "SETUSER", "mover", *acl_rules_for(()))
    assert server("FCALL", "f", "0", user=b"mover") == b":502\r\n"
    server("FLUSHALL")


def test_scripts_use_their_own_slots_if_the_foreign_ones_are_scattered(pair: list[Server]) -> None:
    server, rules = pair[0], acl_rules_for(range(8193, 16384, 2))
    assert len(rules) == 3
    server.slots = "0-8191"
    server("FLUSHALL")
    server("MSET", OURS, "v", THEIRS, "v")
    server("ACL", "SETUSER", "mover", "reset", "on", "nopass", "~*", "+@all", "-info", *rules)
    listed = server("EVAL", "return redis.call('keys', '*')", "0", user=b"mover")
    assert listed == encode_command([OURS.encode()])
    server.load(GET)
    assert server("FCALL", "f", "0", THEIRS, user=b"mover").startswith(NON_LOCAL)
    server("FLUSHALL")


PAGES = [
    "return redis.call('SSCAN', KEYS[1], ARGV[1])",
    "local page = redis.pcall('sscan', KEYS[1], ARGV[1] + 0) return {cjson.encode(page[1] + 0), page[2]}",
    "redis.setresp(3) return redis.call(ARGV[2], KEYS[1], ARGV[1])",
    "return _G.redis.call(ARGV[2], KEYS[1], ARGV[1])",
]


@pytest.mark.parametrize("slots", [None, "0-8191"])
@pytest.mark.parametrize("script", PAGES)
def test_a_scan_by_a_script_misses_nothing_on_another_engine(
    pair: list[Server], script: str, slots: str | None
) -> None:
    members = [f"m{number}" for number in range(300)]
    for server in pair:
        server.slots = slots
        server("SADD", OURS, *members)
    reader = hiredis.Reader(encoding="ascii")
    for *command, user in (("EVAL", script, "app"), ("FCALL", "f", "app"), ("FCALL", "f", "default")):
        cursor, seen = "0", []
        for server in pair:
            server.load(script)
        for page in range(60):
            reader.feed(pair[page >= 10](*command, "1", OURS, cursor, "sscan", user=user.encode()))
            cursor, found = reader.gets()
            seen += found
            if cursor == "0":
                break
        assert cursor == "0" and set(seen) == set(members), (command, user)
    marked = cursors.for_client(pair[0]("SSCAN", OURS, "0"), pair[0].mark)
    for words in (("EVAL", script), ("FCALL", "f")):
        assert pair[0](*words, "1", OURS, "0", "sscan") == marked, "the client may go on without the script"


@pytest.mark.parametrize("name", ["'PUBLIsH'", "ARGV[1]"])
def test_script_cannot_spell_publish_like_a_relayed_message(ours: Server, name: str) -> None:
    with ours.engine.connect() as monitor:
        monitor.call(b"MONITOR")
        assert ours("EVAL", f"return redis.call({name}, 'c', 'm')", "0", "PUBLIsH") == b":0\r\n"
        monitor.send(b"QUIT\r\n")
        assert b'lua] "PUBLISH" "c" "m"' in monitor.receive_all()


@pytest.mark.parametrize("in_library", [False, True])
def test_many_slot_ranges_are_passed_as_a_bitmap(in_library: bool) -> None:
    ranges = [SlotRange(slot, slot) for slot in range(0, 16384, 3)]
    place = lua.place_text({"slots": "", "slot_bitmap": slots_for_scripts(ranges)})
    with stock_engine(valkey_binary(), f"--{lua.PLACE_SETTING}", place) as engine:
        server = Server(engine, ",".join(map(str, ranges)))
        server.load(GET)
        for key in ("", "39296", *"abcdefghijklmnop"):  # the first two have the first and the last slot
            reply = server("FCALL", "f", "0", key) if in_library else server("EVAL", GET, "0", key)
            assert reply.startswith(b"$-1" if key_slot(key.encode()) % 3 == 0 else NON_LOCAL), key
    assert len(slots_for_scripts(ranges)) == 1 + 16384 // 4
