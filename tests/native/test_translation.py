"""For random calls of every Valkey command, C either leaves the call to Python or sends the engine exactly
what Python would: with the same slot check, effect limits, deterministic replacements and scan cursors."""

import random
from collections import Counter

import pytest

from azimuth.cluster import native
from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.commands.determinism import as_script
from azimuth.cluster.front.engine import cursors
from azimuth.cluster.front.engine.native_commands import native_commands
from azimuth.cluster.front.engine.native_core import LostReplies, Policy
from azimuth.cluster.front.protocol.command_table import Disposition
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.effect_limits import limit_effects, pop_size_check
from azimuth.cluster.shard.routing.slots import key_slot
from tests.front.protocol.test_command_table import read_table
from tests.support.seeds import seeds
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

ROLE = encode_command([b"ROLE"])
MARK, OTHER_MARK = 1234567890123, 1999999999999
SERVED_SLOT = key_slot(b"a")
WORDS = [b"{a}1", b"{a}2"] * 8 + [
    b"{b}",
    b"0",
    b"1",
    b"2",
    b"-1",
    b"01",
    b"+1",
    b"",
    b"999999999",
    b">",
    b"$",
]
WORDS += (
    b"STREAMS COUNT BLOCK NOACK GROUP FIELDS STORE STOREDIST BY GET ALPHA DB BYLEX LIMIT KEEPTTL x->y".split()
)
# Calls that random words would rarely form. Each is also tried with a few words changed.
EXAMPLES = (
    "XREADGROUP GROUP g c STREAMS {a}1 {a}2 > 0",
    "XREADGROUP GROUP g c COUNT 999999999 BLOCK 1 STREAMS {a}1 >",
    "XREADGROUP GROUP g c COUNT 2 NOACK STREAMS {a}1 >",
    "XREAD COUNT 1 STREAMS {a}1 {a}2 0 0",
    "XAUTOCLAIM {a}1 g c 0 0 COUNT 999999999",
    "HDEL {a}1 f g",
    "HEXPIRE {a}1 1 NX FIELDS 2 f g",
    "HSETEX {a}1 KEEPTTL FIELDS 1 f v",
    "SORT {a}1 LIMIT 0 1 STORE {a}2",
    "GEORADIUS {a}1 0 0 1 km STORE {a}2",
    "ZUNIONSTORE {a}1 2 {a}2 {a}3",
    "BLMPOP 0 2 {a}1 {a}2 LEFT",
    "SPOP {a}1 2",
    *(f"HSCAN {{a}}1 {cursors._marked(17, mark).decode()}" for mark in (MARK, OTHER_MARK)),
)


@pytest.fixture(scope="module")
def table():
    with stock_engine(valkey_binary()) as engine:
        return read_table(engine)


def random_calls(table, rng):
    for _, spec in sorted(table.specs.items()):  # each engine process lists them in another order
        for each in sorted(spec.subcommands.values(), key=lambda it: it.full_name) or [spec]:
            name = each.full_name.upper().encode().split(b"|")
            for _ in range(10):
                count = (
                    abs(each.arity) - len(name) + rng.choice((0, 1, 2, 4) if each.arity < 0 else (0, 0, 0, 1))
                )
                yield name + rng.choices(WORDS, k=count)
    for example in EXAMPLES:
        for changes in (0, *[1, 2] * 20):
            args = example.encode().split()
            for _ in range(changes):
                at = rng.randrange(1, len(args) + 1)
                args[at : at + rng.randint(0, 1)] = rng.choices(WORDS, k=rng.randint(0, 1))
            yield args


def run_in_c(core, args):
    """Return what C sends to the engine for `args`, and the error after that is lost. Returns None if C
    leaves the command to Python."""
    core.serve()
    client = core.adopt()
    core.receive(client, encode_command(args))
    for lane in core.take_wanted_lanes():
        core.attach(lane.id)
        if lane.is_dedicated:
            core.turn(0)
            core.receive_from_engine(lane.id, b":7\r\n", 0)  # the reply to CLIENT ID
    sent = b"".join(core.turn(0).for_lanes.values())
    core.lose(LostReplies(b"in doubt", b"try again"))
    error = b"".join(output.replies for output in core.turn(0).clients)
    core.close(client)
    return (sent.removesuffix(ROLE), error) if sent else None


def run_in_python(table, args):
    """Return the same as `run_in_c`, or the reason why the command must not go straight to the engine."""
    try:
        spec = table.lookup(args)
        slot = spec.slot(args)
        command = limit_effects(Command(args, encode_command(args)))
    except ReplyError as error:
        return error
    if spec.disposition not in (Disposition.PLAIN, Disposition.BLOCKING) or slot not in (None, SERVED_SLOT):
        return spec.disposition, slot
    if spec.name == "spop" and pop_size_check(args):
        return "its size must be checked"
    if spec.name in cursors.CURSOR_AT:
        return cursors.for_engine(args, cursors.CURSOR_AT[spec.name], MARK), b"try again"
    return as_script(args, spec, table) or command.raw, b"in doubt" if spec.is_write else b"try again"


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_c_sends_the_engine_what_python_would(table, seed):
    core, taken = native.make_core(), Counter()
    for command in native_commands(table):
        core.learn(command)
    core.own((1 << SERVED_SLOT).to_bytes(2048, "little"))
    core.set_policy(Policy(cursor_mark=MARK))
    for args in random_calls(table, random.Random(seed)):
        if args[0] not in (b"WATCH", b"UNWATCH") and (in_c := run_in_c(core, args)):
            assert in_c == run_in_python(table, args), args
            taken[args[0]] += 1
    assert len(taken) > 150 and {b"XREADGROUP", b"HDEL", b"HSCAN", b"BLMPOP", b"SORT"} <= taken.keys()
