"""The rules for engine versions that log a command wrongly, or corrupt data with some parameter."""

import hiredis
import pytest

from azimuth.cluster.front.commands import config
from azimuth.cluster.front.commands.parameters import complete
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.node.parameters import Parameters
from tests.engine.replica_pair import let_a_millisecond_expire, value_of
from tests.engine.rewriting_front import WAYS, Front
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

COMMANDS = [
    *(
        f"{name} k {field} {step}"
        for name in ("HINCRBY", "HINCRBYFLOAT")
        for field in ("plain", "expiring", "stale", "text", "new")
        for step in ("-3", "0.5", "007", "x")
    ),
    "HINCRBY absent f 1", "HINCRBY absent f x", "HINCRBY string f 1", "HINCRBYFLOAT string f 1",
    "HSETEX k KEEPTTL FIELDS 4 plain 7 expiring 7 stale 7 new 7", "HSETEX k FXX KEEPTTL FIELDS 1 stale 7",
    "HSETEX k FNX PXAT 77777777777777 FIELDS 1 stale 7", "HSETEX k FNX FIELDS 2 stale 7 plain 7",
    "HSETEX k FNX PXAT 1 FIELDS 1 new 7", "HSETEX string KEEPTTL FIELDS 1 a 1",
    "HSETEX k KEEPTTL FIELDS 2 a 1",
]  # fmt: skip


@pytest.fixture(scope="module")
def front():
    """An engine that keeps expired fields, behind the rules for Valkey 9.0.1."""
    with stock_engine(valkey_binary(), "--enable-debug-command", "yes") as engine, engine.connect() as client:
        client.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"0")
        yield Front(client, "Valkey 9.0.1")


def prepare(engine):
    for command in (
        "FLUSHALL", "SET string 1", "HSET k plain 1 expiring 2 stale old text a",
        "PEXPIREAT k 99999999999999",
        "HPEXPIREAT k 88888888888888 FIELDS 2 expiring text", "HPEXPIRE k 1 FIELDS 1 stale",
    ):  # fmt: skip
        engine.call(*command.encode().split())
    let_a_millisecond_expire(engine)


def data_of(engine):
    return {
        key: (engine.call(b"PEXPIRETIME", key), value_of(engine, key)) for key in engine.call(b"KEYS", b"*")
    }


@pytest.mark.parametrize("way", WAYS)
def test_rewritten_command_has_the_reply_and_the_result_of_the_original(front, way):
    for command in COMMANDS:
        words, outcomes = command.encode().split(), []
        for sent in (front.as_typed(way, words), front.rewritten(way, words)):
            prepare(front.engine)
            reply = front.engine.call(*sent)
            reply = str(reply).partition(" script: ")[0] if isinstance(reply, Exception) else reply
            outcomes.append((reply, data_of(front.engine)))
        assert outcomes[0] == outcomes[1], command


@pytest.mark.parametrize("step", [2**53, -(2**53), 2**53 - 1])
def test_increment_whose_reply_would_be_rounded_is_refused(front, step):
    prepare(front.engine)
    assert "upgrade the engine" in str(front("direct", f"HINCRBY k plain {step}"))
    assert front("direct", f"HINCRBY k plain {2**53 - 2}") == 2**53 - 1


@pytest.mark.parametrize("command", ["HINCRBY a f 1", "HINCRBYFLOAT a f 1", "HSETEX a FNX FIELDS 1 f 1"])
def test_probe_for_a_transaction_changes_nothing(front, command):
    words, reader = command.encode().split(), hiredis.Reader()
    reader.feed(determinism.probe(words, front.table.lookup(words), front.table))
    assert isinstance(front.engine.call(*reader.gets()), Exception)
    assert front.engine.call(b"EXISTS", b"a") == 0


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        *((refused, None) for refused in ("1", "4095", "1KB", "4k", "0" * 40 + "1", "-1", "x")),
        *(("0", "0"), ("4096", "4096"), ("1mb", "1048576")),
    ],
)
def test_client_cannot_give_the_engine_small_stream_nodes(value, sent):
    parameters = Parameters(None)
    parameters.read(complete({}), {})
    words = [b"CONFIG", b"SET", b"STREAM-node-max-bytes"]
    raw, rewrite = config.for_engine([*words, value.encode()], parameters)
    if sent is None:
        assert words[2] not in raw and rewrite(b"+OK\r\n").startswith(b"-ERR CONFIG SET failed")
    else:
        assert raw == encode_command([*words, sent.encode()])
