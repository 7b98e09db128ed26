"""Every write leaves a replica with the primary's data. A rewritten command acts like the engine's own."""

import random
import re
from collections.abc import Iterator

import hiredis
import pytest

from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import Disposition
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.front.rules.key_guard import guarded
from tests.engine.random_writes import EXPIRE_FIELDS, GROUPS, KEYS, SETUP, expand
from tests.engine.replica_pair import ReplicaPair, let_a_millisecond_expire, replica_pair, value_of
from tests.engine.rewriting_front import LIBRARY, WAYS, Front
from tests.support.seeds import seeds
from tests.support.stock_engine import Connection, StockEngine, redis_binary, stock_engine, valkey_binary

pytestmark = pytest.mark.process

# Each differs between a stock primary and its replica, if the field `a` is expired and not yet removed.
DIVERGING = [
    "HDEL @h:a a b", "HGETDEL @h:a FIELDS 2 a b", "HPERSIST @h:a FIELDS 2 a b",
    "HEXPIRE @h:a 1000 FIELDS 2 a b", "HPEXPIRE @h:a 900000 XX FIELDS 2 a b",
    "HEXPIREAT @h:a 99999999999 FIELDS 2 b a", "HPEXPIREAT @h:a 99999999999999 FIELDS 2 a b",
    "COPY @h:a @out", "SORT @set BY @none:* ALPHA STORE @out",
    "SORT @zset BY @none:* ALPHA LIMIT 0 5 STORE @zset", "SORT @set ALPHA GET @h:*->a STORE @out",
    "SORT @set BY @h:*->a DESC STORE @out", "ZREMRANGEBYLEX @zset (c (p",
    "ZRANGESTORE @out @zset (c (p BYLEX", "ZRANGESTORE @zset @zset (j (k BYLEX",
    "ZRANGESTORE @set @zset 9 0 BYSCORE REV LIMIT -1 1", "HSETEX @h:old KEEPTTL FIELDS 1 a 2",
]  # fmt: skip


def fill(engine: Connection, prefix: str) -> None:
    """Create the keys of DIVERGING, and let the field `a` expire in a millisecond."""
    members = "abcdefghijklmnopqrst"
    scored = " ".join(f"{number * 7 % 10} {member}" for number, member in enumerate(members))
    for command in (
        f"SADD @set {' '.join(members)} {'x' * 100}", f"ZADD @zset {scored}",
        "HSET @h:a a 1 b 2 c 3", "PEXPIREAT @h:a 99999999999999", "HPEXPIREAT @h:a 88888888888888 FIELDS 1 b",
        "HPEXPIRE @h:a 1 FIELDS 1 a", "HSET @h:old a 1", "PEXPIREAT @h:old 99999999999999",
        "HPEXPIRE @h:old 1 FIELDS 1 a",
    ):  # fmt: skip
        engine.call(*command.replace("@", prefix).encode().split())


@pytest.fixture
def pair() -> Iterator[ReplicaPair]:
    with replica_pair(valkey_binary()) as pair:
        pair.primary.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"0")
        yield pair


@pytest.fixture(scope="module")
def engine() -> Iterator[StockEngine]:
    """An engine that keeps expired hash fields."""
    with stock_engine(valkey_binary(), "--enable-debug-command", "yes") as engine:
        with engine.connect() as connection:
            connection.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"0")
        yield engine


@pytest.fixture
def front(engine: StockEngine) -> Iterator[Front]:
    with engine.connect() as connection:
        connection.call(b"FLUSHALL")
        yield Front(connection)


def test_the_generator_covers_every_write_command(front: Front) -> None:
    templates = [*KEYS, *(template for group in GROUPS.values() for template in group)]
    generated = {front.table.name_of(template.encode().split()) for template in templates}
    offered = [spec for spec in front.table.all_specs() if spec.disposition is not Disposition.REFUSED]
    writes = {spec.full_name for spec in offered if "write" in spec.flags and not spec.is_keyless}
    assert writes - generated == set()


@pytest.mark.parametrize("seed", seeds(1, 8))
@pytest.mark.parametrize("server", ["valkey", pytest.param("redis", marks=pytest.mark.nightly)])
def test_random_writes_leave_the_replica_equal_to_the_primary(server: str, seed: int) -> None:
    binary = valkey_binary() if server == "valkey" else redis_binary()
    if binary is None:
        pytest.skip("redis-server is not installed")
    rng = random.Random(seed)
    groups = [*GROUPS, "hashes", "hashes", "sorting", "sorted sets"]
    cases = {f"{number}:": GROUPS[rng.choice(groups)] for number in range(200)}
    history: dict[str, list[object]] = {prefix: [] for prefix in cases}
    with replica_pair(binary) as pair:
        front = Front(pair.primary)
        for prefix in cases:
            for template in SETUP:
                pair.primary.call(*expand(template, prefix, rng))
        with pair.replica_lagging():
            for step in range(10):
                pair.primary.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"%d" % (step == 5))
                for prefix, group in cases.items():
                    template = rng.choice(KEYS if rng.random() < 0.2 else group)
                    words = expand(EXPIRE_FIELDS if step % 6 == 0 else template, prefix, rng)
                    if words[0].lower().decode() not in front.table.specs:
                        continue
                    if b"<dump>" in words:
                        dumped = pair.primary.call(b"DUMP", *expand("<key>", prefix, rng))
                        words[words.index(b"<dump>")] = dumped or b""
                    way = "direct" if words[0] == b"MOVE" else rng.choice(WAYS)
                    history[prefix].append((way, words, front(way, words)))
                let_a_millisecond_expire(pair.primary)
        for key, values in pair.differences().items():
            pytest.fail(f"{key!r} is {values} after {history[key.decode().partition(':')[0] + ':']}")


def diverging_cases(pair: ReplicaPair, way: str | None) -> set[str]:
    """Run each of DIVERGING on keys of its own, and return those after which the replica differs.

    `way` None sends the commands as they are."""
    front = Front(pair.primary)
    with pair.replica_lagging():
        for number in range(len(DIVERGING)):
            fill(pair.primary, f"{number}:")
        let_a_millisecond_expire(pair.primary)
        for number, command in enumerate(DIVERGING):
            words = command.replace("@", f"{number}:").encode().split()
            reply = pair.primary.call(*words) if way is None else front(way, words)
            assert not isinstance(reply, hiredis.ReplyError), command
    return {DIVERGING[int(key.partition(b":")[0])] for key in pair.differences()}


@pytest.mark.parametrize("way", WAYS)
def test_commands_that_depend_on_the_process_give_the_replica_the_same_data(
    pair: ReplicaPair, way: str
) -> None:
    assert diverging_cases(pair, way) == set()


def test_the_same_commands_diverge_without_the_rewrite(pair: ReplicaPair) -> None:
    by_chance = {command for command in DIVERGING if "LEX" in command}  # a skip list is built at random
    assert diverging_cases(pair, None) | by_chance == set(DIVERGING)


def visible(engine: Connection, prefix: str) -> object:
    """Return the values of the keys of `fill`, and which of them expire."""
    keys = [f"{prefix}{name}".encode() for name in ("set", "zset", "out", "h:a", "h:old")]
    values = repr([(engine.call(b"PEXPIRETIME", key), value_of(engine, key)) for key in keys])
    return re.sub(r"\b1\d{12}\b", "soon", values)


@pytest.mark.parametrize("protocol", [b"2", b"3"])
@pytest.mark.parametrize("way", WAYS)
def test_rewritten_commands_reply_and_write_like_the_engine(
    engine: StockEngine, front: Front, way: str, protocol: bytes
) -> None:
    commands = [
        *DIVERGING, "HDEL @set a b", "HDEL @none a b", "HGETDEL @h:a FIELDS 4 b x b c", "COPY @h:a @h:a",
        "HGETDEL @h:a FIELDS 2 c x", "HGETDEL @h:a FIELDS 3 a b", "HGETDEL @h:a NAMES 2 a b",
        "COPY @h:a @set", "HEXPIRE @h:a 0 FIELDS 3 a b c", "HEXPIRE @h:a x FIELDS 2 a b",
        "HEXPIRE @h:a 1 NX XX FIELDS 2 a b", "HEXPIRE @h:a FIELDS 3 a b c", "COPY @set @out",
        "COPY @h:a @set REPLACE", "COPY @h:a @out WRONG", "SORT @none BY x* ALPHA STORE @set",
        "SORT @h:a BY x* ALPHA STORE @set", "SORT @set BY x* STORE ALPHA",
        "SORT @set BY x* ALPHA STORE @out LIMIT 0", "SORT @set GET @h:*->b ALPHA LIMIT 0 0 STORE @zset",
        "SORT @set GET @h:*->b STORE @out", "SORT @set ALPHA GET @none:*->b STORE @set STORE @out",
        "ZREMRANGEBYLEX @zset - +", "ZREMRANGEBYLEX @zset a b", "ZREMRANGEBYLEX @set - +",
        "ZREMRANGEBYLEX @none - +", "ZRANGESTORE @set @none - + BYLEX", "ZRANGESTORE @set @zset + - BYLEX",
        "ZRANGESTORE @out @zset + - BYLEX REV LIMIT 1 3", "ZRANGESTORE @set @zset a b BYLEX",
        "ZRANGESTORE @set @zset 20 30 BYSCORE WITHSCORES LIMIT -1 1", "HSETEX @set KEEPTTL FIELDS 1 a 2",
        "HSETEX @h:a KEEPTTL FIELDS 2 a 2 b 3", "HSETEX @h:old FXX KEEPTTL FIELDS 1 a 2",
    ]  # fmt: skip
    stock_library = LIBRARY.replace(b"lib", b"stock").replace(b"'f'", b"'g'")
    front.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", stock_library)

    def reply_bytes(words: list[bytes]) -> bytes:
        with engine.connect() as connection:
            connection.call(b"HELLO", protocol)
            connection.send(encode_command(words) + b"QUIT\r\n")
            return re.sub(rb"script: \w{40}", b"script", connection.receive_all())

    for number in range(len(commands)):
        fill(front.engine, f"{number}:stock:")
        fill(front.engine, f"{number}:ours:")
    let_a_millisecond_expire(front.engine)
    for number, command in enumerate(commands):
        stock, ours = f"{number}:stock:", f"{number}:ours:"
        typed = front.as_typed(way, command.replace("@", stock).encode().split())
        expected = reply_bytes([b"FCALL", b"g", *typed[2:]] if way == "function" else typed)
        assert reply_bytes(front.rewritten(way, command.replace("@", ours).encode().split())) == expected, (
            command
        )
        if "@none:* ALPHA" not in command:  # the order of ties is not specified
            assert visible(front.engine, ours) == visible(front.engine, stock), command


def test_copy_to_another_database_works_alone_and_fails_in_a_script(pair: ReplicaPair) -> None:
    front = Front(pair.primary, plain=True)
    with pair.replica_lagging():
        fill(pair.primary, "")
        let_a_millisecond_expire(pair.primary)
        assert str(front("script", "COPY h:a out DB 1")).startswith("ERR The hash has expired")
        assert front("direct", "COPY h:a h:a DB 1") == 1
        assert pair.primary.call(b"DBSIZE") == 4
    assert pair.differences() == {}


def test_more_fields_and_members_than_lua_can_unpack(front: Front) -> None:
    names = [b"%d" % number for number in range(10_000)]
    front.engine.call(b"HSET", b"h", *(word for name in names for word in (name, name)))
    pairs = [word for name in names for word in (name, name)]
    assert front("direct", [b"HSETEX", b"kept", b"KEEPTTL", b"FIELDS", b"3900", *pairs[:7800]]) == 1
    assert "at most 3900" in str(
        front("direct", [b"HSETEX", b"kept", b"KEEPTTL", b"FIELDS", b"10000", *pairs])
    )
    front.engine.call(b"ZADD", b"z", *(word for name in names for word in (name, name)))
    assert front("direct", [b"HGETDEL", b"h", b"FIELDS", b"9001", b"x", *names[:9000]]) == [
        None,
        *names[:9000],
    ]
    assert front("direct", [b"HDEL", b"h", *names]) == 1000
    assert (
        front("direct", "SORT z BY none* ALPHA STORE list") == front.engine.call(b"LLEN", b"list") == 10_000
    )
    assert front("direct", "ZRANGESTORE out z - + BYLEX") == front.engine.call(b"ZCARD", b"out") == 10_000
    assert front("direct", "ZREMRANGEBYLEX z - +") == 10_000
    assert front.engine.call(b"EXISTS", b"h", b"z") == 0


def test_a_result_too_large_for_the_log_is_refused_and_changes_nothing(front: Front) -> None:
    front.engine.call(b"RPUSH", b"list", *[b"1"] * (determinism.LOGGED_BYTES_MAX >> 20))
    front.engine.call(b"HSET", b"h1", b"f", bytes(1 << 20))
    front.engine.call(b"SET", b"out", b"old")
    assert "larger than 64 MB: store it in parts" in str(front("direct", "SORT list GET h*->f STORE out"))
    assert front.engine.call(b"GET", b"out") == b"old"


def log_in(front: Front, *rules: str) -> None:
    rules = ("reset", "on", "nopass", "+multi", "+exec", *rules, *determinism.ACL_RULES)
    assert front.engine.call(b"ACL", b"SETUSER", b"app", *map(str.encode, rules)) == b"OK"
    assert front.engine.call(b"AUTH", b"app", b"any") == b"OK"


@pytest.mark.parametrize("command", DIVERGING)
def test_a_user_needs_no_right_to_scripts_or_dangerous_commands(front: Front, command: str) -> None:
    fill(front.engine, "")
    let_a_millisecond_expire(front.engine)
    log_in(front, "~*", "+@read", "+@write", "-@dangerous", "+sort")
    assert not isinstance(front("direct", command.replace("@", "")), hiredis.ReplyError)
    assert str(front.engine.call(b"EVAL", b"return 1", b"0")).startswith("NOPERM")


def test_a_user_who_may_not_read_changes_fields_one_by_one(pair: ReplicaPair) -> None:
    front = Front(pair.primary)
    with pair.replica_lagging():
        fill(pair.primary, "")
        let_a_millisecond_expire(pair.primary)
        log_in(front, "%W~*", "+hdel")
        assert front("direct", "HDEL h:a a b c x") == 2
        pair.primary.call(b"AUTH", b"default", b"any")
    assert pair.differences() == {}


@pytest.mark.parametrize("rules", [("~*", "+@read"), ("~other", "+@all")])
@pytest.mark.parametrize("command", DIVERGING)
def test_a_forbidden_command_is_refused_alone_and_aborts_a_transaction(
    front: Front, command: str, rules: tuple[str, ...]
) -> None:
    fill(front.engine, "")
    before = changes(front.engine)
    log_in(front, *rules)
    assert str(front("direct", command.replace("@", ""))).startswith("NOPERM")
    front.engine.call(b"MULTI")
    front.engine.call(*probe_of(front, command))
    assert str(front.engine.call(b"EXEC")).startswith("EXECABORT")
    front.engine.call(b"AUTH", b"default", b"any")
    assert changes(front.engine) == before


def test_a_missing_right_of_the_rewrite_is_named_and_nothing_changes(front: Front) -> None:
    fill(front.engine, "")
    log_in(front, "~*", "+@all", "-rpush")
    assert "grant the user +rpush" in str(front("direct", "SORT set BY none:* ALPHA STORE out"))
    assert "grant the user +rpush" in str(front("script", "SORT set BY none:* ALPHA STORE out"))
    assert front.engine.call(b"EXISTS", b"out") == 0


def changes(engine: Connection) -> bytes:
    return engine.call(b"INFO", b"persistence").partition(b"rdb_changes_since_last_save:")[2].split()[0]


@pytest.mark.parametrize("command", DIVERGING)
def test_a_probe_changes_nothing(front: Front, command: str) -> None:
    fill(front.engine, "")
    before = changes(front.engine)
    front.engine.call(*probe_of(front, command))
    assert changes(front.engine) == before


def probe_of(front: Front, command: str) -> list[bytes]:
    words, reader = command.replace("@", "").encode().split(), hiredis.Reader()
    reader.feed(determinism.probe(words, front.table.lookup(words), front.table))
    return reader.gets()


@pytest.mark.parametrize(
    ("call", "is_edited"),
    [
        ("'hdel', KEYS[1], ARGV[1]", False),
        ("'HDEL', KEYS[1] .. ':x', 'a, b'", False),
        ("'hpersist', KEYS[1], 'FIELDS', 1, ARGV[1]", False),
        ("'hset', KEYS[1], unpack(ARGV)", False),
        ("'hdel', KEYS[1], 'a', 'b'", True),
        ("'hdel', KEYS[1], unpack(ARGV)", True),
        ("'hdel', KEYS[1], ...", True),
        ("'copy', KEYS[1], KEYS[2]", True),
        ("ARGV[1], KEYS[1]", True),
    ],
)
def test_a_script_is_edited_only_if_a_call_may_need_it(front: Front, call: str, is_edited: bool) -> None:
    script = f"return redis.call({call})".encode()
    edited = guarded(script, front.table, keys=False)
    assert (edited != script) == is_edited
    assert lua.as_written(edited) == script
