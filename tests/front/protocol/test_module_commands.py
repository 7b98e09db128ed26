"""The commands of modules have the right keys, flags and rights, in Python, in C, in scripts and in
replies."""

import random

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.access import acl_rules
from azimuth.cluster.errors import ConfigError, CrossSlot
from azimuth.cluster.front.commands import command_info
from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import Policy
from azimuth.cluster.front.protocol import module_commands
from azimuth.cluster.front.protocol.command_table import CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.front.rules.key_guard import guarded
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.allowed_commands import allowed_commands
from tests.engine.module_inputs import COMMON, CRASHING, DEEP_PATHS, HUGE_INDEXES, OVERSIZED
from tests.engine.module_writes import random_command
from tests.engine.rewriting_front import WAYS, Front, raw_reply
from tests.native.stepped_core import SteppedCore
from tests.native.translation import SERVED_SLOT, run_in_c, run_in_python
from tests.support.modules import ALL, needs_modules
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.process, needs_modules]
UNKNOWN = [  # entries of the reply to COMMAND
    [name, -2, [flag, b"module"], 1, 1, 1, [], [], [], []]
    for name, flag in ((b"ts.add", b"write"), (b"ts.del", b"write"), (b"ts.get", b"readonly"))
]


@pytest.fixture(scope="module")
def server():
    options = [word for path in ALL for word in ("--loadmodule", path)]
    with stock_engine(valkey_binary(), *options) as started:
        yield started


@pytest.fixture
def engine(server):
    with server.connect() as connection:
        connection.call(b"FLUSHALL")
        yield connection


@pytest.fixture(scope="module")
def command_reply(server):
    with server.connect() as connection:
        return connection.call(b"COMMAND") + UNKNOWN


@pytest.fixture(scope="module")
def table(command_reply):
    return CommandTable.from_engine(command_reply)


def words_of(text):
    return text.encode().split()


def test_every_command_of_the_known_modules_is_classified(table):
    assert [spec.name for spec in table.added_specs if spec.is_unknown] == ["ts.add", "ts.del", "ts.get"]
    assert table.specs.keys() >= module_commands.SUPPORTED
    for name in module_commands.CORRECTIONS:
        assert table.specs[name].is_corrected, f"the module now reports {name} correctly"


@pytest.mark.parametrize(
    ("command", "keys", "writes"),
    [
        ("JSON.GET a $", "a", False),
        ("JSON.MGET a b c $", "a b c", False),
        ("JSON.MSET a $ 1 b $ 2", "a b", True),
        ("JSON.DEBUG MEMORY a", "a", False),
        ("JSON.DEBUG HELP", "", False),
        ("CMS.MERGE a 2 b c WEIGHTS 1 2", "a b c", True),
        ("CF.COMPACT a", "a", True),
        ("FT.SEARCH index *", "", False),
        ("FT.ALIASADD alias index", "", True),
        ("FT.SUGADD a word 1", "a", True),
    ],
)
@pytest.mark.parametrize("protocol", [2, 3])
def test_keys_and_flags_are_corrected_also_for_clients(engine, table, command, keys, writes, protocol):
    def corrected(name, *args):
        reply = raw_reply(engine, encode_command(args))
        reader = hiredis.Reader()
        reader.feed((command_info.corrected_reply(name, args, table, protocol) or bytes)(reply))
        return reader.gets()

    engine.call(b"HELLO", b"%d" % protocol)
    args, keys = words_of(command), words_of(keys)
    spec = table.lookup(args)
    assert (spec.keys(args), spec.is_write) == (keys, writes)
    if len(keys) > 1:
        with pytest.raises(CrossSlot):
            spec.slot(args)
    (entry,) = corrected("command|info", b"COMMAND", b"INFO", args[0])
    assert (b"write" in entry[2], b"@write" in entry[6], b"@read" in entry[6]) == (writes, writes, not writes)
    entry[0] = b"frobnicate"  # so that the entry is not corrected again
    assert CommandTable.from_engine([entry]).specs["frobnicate"].keys(args) == keys
    if keys:
        assert corrected("command|getkeys", b"COMMAND", b"GETKEYS", *args) == keys
        with_flags = corrected("command|getkeysandflags", b"COMMAND", b"GETKEYSANDFLAGS", *args)
        assert [key for key, _ in with_flags] == keys
    assert b"json" in corrected("acl|cat", b"ACL", b"CAT")
    assert (args[0].lower() in corrected("acl|cat", b"ACL", b"CAT", b"WRITE")) == writes


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("TOPK.ADD k a", "decays at random"),
        ("tdigest.quantile k 0.5", "compresses"),
        ("FT.CREATE i skipinitialscan SCHEMA t TEXT", "indexes the old keys"),
        ("FT._CREATEIFNX i SCHEMA t TEXT", "use FT.CREATE"),
        ("TS.ADD k 1 1", "`azimuth commands allow TS.ADD`"),
    ],
)
def test_refusal_gives_the_reason(table, command, reason):
    spec = table.lookup(words_of(command))
    assert spec.disposition is Disposition.REFUSED and reason in spec.refusal


@pytest.mark.skipif(native.core is None, reason="the native path is not built")
def test_c_sends_the_engine_what_python_would(table):
    core, rng, taken = SteppedCore(), random.Random(1), set()
    for command in native_commands(table):
        core.learn(command)
    core.own((1 << SERVED_SLOT).to_bytes(2048, "little"))
    core.set_policy(Policy())
    tag = next(b"{%d}" % number for number in range(1 << 20) if key_slot(b"%d" % number) == SERVED_SLOT)
    special = ["JSON.ARRPOP {m} format EXPAND", "BF.INSERT {m} Ex 1 ITEMS a", "JSON.MGET {m} other $"]
    special += ["BF.INSERT {m} E 4294967297 I a", "CMS.MERGE {m} 1 other", "TOPK.ADD {m} a", "TS.ADD {m} 1 1"]
    guarded_commands = (*CRASHING, *HUGE_INDEXES, *DEEP_PATHS, *COMMON, *OVERSIZED)
    special += [command.replace(" k ", " {m} ").replace(" k ", " {m} ") for command in guarded_commands]
    for typed in [*map(words_of, special), *(random_command(rng) for _ in range(1500))]:
        args = [word.replace(b"{m}", tag) for word in typed]
        if in_c := run_in_c(core, args):
            assert in_c == run_in_python(table, args), args
            taken.add(table.lookup(args).name)
    assert taken >= {name for name in module_commands.SUPPORTED if name.startswith("json.arr")} - {
        "json.arrindex", "json.arrlen",
    } | {"json.set", "json.mset", "json.mget", "bf.add", "cf.add", "cms.merge"}  # fmt: skip


@pytest.mark.parametrize("call", ["'JSON.MGET'", "'json.' .. 'mget'"])
def test_script_cannot_reach_keys_of_other_shards(engine, table, call):
    def run(arguments):
        script = guarded(f"return redis.call({arguments})".encode(), table)
        slot = key_slot(b"a")
        return engine.call(b"EVAL", script, b"1", b"a", b"x 0 %d-%d" % (slot, slot))

    assert run(f"{call}, KEYS[1], '{{a}}2', '$'") == [None, None]
    for arguments in (
        f"{call}, KEYS[1], 'b', '$'",
        "'JSON.MSET', KEYS[1], '$', 1, 'b', '$', 2",
        "'CMS.MERGE', KEYS[1], 2, KEYS[1], 'b'",
        "'BF.ADD', 'b', 1",
    ):
        assert "non local key" in str(run(arguments)), arguments


def test_script_that_uses_only_declared_keys_is_not_edited(table):
    script = b"redis.call('BF.ADD', KEYS[1], ARGV[1]) return redis.call('bf.add', KEYS[2], 1)"
    assert guarded(script, table) == script


# -- rights ------------------------------------------------------------------------------------------------

COMMANDS = {
    "get": "JSON.GET my:j", "set": "JSON.SET my:j $ 1", "exists": "BF.EXISTS my:b a", "add": "CF.ADD my:c a",
    "compact": "CF.COMPACT my:c", "mget": "JSON.MGET my:j my:j $", "mget-other": "JSON.MGET my:j other $",
    "mset-other": "JSON.MSET my:j $ 1 other $ 1", "merge": "CMS.MERGE my:s 1 my:s",
    "merge-other": "CMS.MERGE my:s 2 my:s other:s", "get-other": "JSON.GET other",
}  # fmt: skip
READS, WRITES = "get exists mget", "set add compact merge"


@pytest.mark.parametrize(
    ("access", "allowed"),
    [
        ("~my:* +@read", READS),
        ("~my:* +@write", WRITES),
        ("~my:* +@all -@write", READS),
        ("~my:* allcommands -@dangerous", f"{READS} {WRITES}"),
        ("~my:* +@JSON", "get set mget"),
        ("~my:* +@all -@json +json.get", "get exists add compact merge"),
        ("~my:* +@bloom +@cuckoo +@cms -@read", "add compact merge"),
        ("~my:* +@read +@write -json.set -@fast", "get mget add merge"),
        ("~my:* +@read nocommands", ""),
        ("%R~my:* +@all", READS),
        ("~my:* %R~other* +@all", f"{READS} {WRITES} mget-other merge-other get-other"),
        ("%R~* resetkeys ~my:* +@read", READS),
        ("~my:* +@write (~other +@json -@write)", f"{WRITES} get-other"),
        ("( %R~my:* +@read )", READS),
        ("(~* +@all) clearselectors", ""),
    ],
)
def test_access_string_means_what_it_does_for_other_commands(engine, access, allowed):
    front = Front(engine)
    for command in ("JSON.SET other $ 1", "CMS.INITBYDIM my:s 2 2", "CMS.INITBYDIM other:s 2 2"):
        front("direct", command)
    rules = acl_rules.rules_for_engine(f"{access} (~* +eval +fcall)", front.table)
    rules += ["+auth", *determinism.ACL_RULES]
    assert engine.call(*words_of("ACL SETUSER user reset on nopass"), *map(str.encode, rules)) == b"OK"
    engine.call(b"AUTH", b"user", b"any")
    for way in WAYS:
        replies = {name: str(front(way, command)) for name, command in COMMANDS.items()}
        found = {name for name, reply in replies.items() if "permissions" not in reply.lower()}
        assert found == set(allowed.split()), (way, replies)


def test_rules_are_unchanged_without_modules():
    with stock_engine(valkey_binary()) as server, server.connect() as engine:
        table = CommandTable.from_engine(engine.call(b"COMMAND"))
    access = "%R~a:* +@read ( ~b +@json )"
    assert acl_rules.rules_for_engine(access, table) == access.split()
    assert acl_rules.denials_for_everyone(table) == []


# -- commands that are allowed by name ---------------------------------------------------------------------


def test_only_unknown_data_commands_can_be_allowed(command_reply):
    names = {"ts.add", "ts.get", "topk.add", "debug", "ft._createifnx"}
    extra = [
        [b"takeover", 1, [b"admin"], 0, 0, 0, [], [], [], []],
        [b"hidden", -2, [b"write", b"movablekeys"], 1, 1, 1, [], [], [], []],
        [b"unflagged", 2, [], 1, 1, 1, [], [], [], []],
        [b"waits", 2, [b"write", b"blocking"], 1, 1, 1, [], [], [], []],
    ]
    allowed = frozenset(names | {entry[0].decode() for entry in extra})
    specs = CommandTable.from_engine([*command_reply, *extra], allowed=allowed).specs
    running = {name for name in (*allowed, "ts.del") if specs[name].disposition is not Disposition.REFUSED}
    assert running == {"ts.add", "ts.get", "unflagged", "waits"}
    assert specs["unflagged"].is_write and not specs["ts.get"].is_write and specs["waits"].is_blocking
    assert "administers" in specs["takeover"].refusal and "where its keys are" in specs["hidden"].refusal


def test_names_are_accepted_in_any_letter_case():
    assert allowed_commands(["VAdd", " vadd ", "XINFO  New", "ts.ADD"]) == ("ts.add", "vadd", "xinfo|new")


@pytest.mark.parametrize(
    "name",
    ["DEBUG", "config rewrite", "Module|Load", "topk.add", "FT.HYBRID", "client|new", "ts.*", "", "a,b"],
)
def test_name_that_cannot_be_allowed_is_rejected(name):
    with pytest.raises(ConfigError, match=r"cannot be allowed|not the name"):
        allowed_commands([name])
