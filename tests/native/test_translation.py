"""For random calls of every Valkey command, C either leaves the call to Python or sends the engine exactly
what Python would: with the same slot check, effect limits and deterministic replacements."""

import random
from collections import Counter

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import Policy
from tests.front.protocol.engine_table import read_table
from tests.native.stepped_core import SteppedCore
from tests.native.translation import SERVED_SLOT, run_in_c, run_in_python
from tests.support.seeds import seeds
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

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
    "HSCAN {a}1 0",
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


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_c_sends_the_engine_what_python_would(table, seed):
    core, taken = SteppedCore(), Counter()
    for command in native_commands(table):
        core.learn(command)
    core.own((1 << SERVED_SLOT).to_bytes(2048, "little"))
    core.set_policy(Policy())
    for args in random_calls(table, random.Random(seed)):
        if args[0] not in (b"WATCH", b"UNWATCH") and (in_c := run_in_c(core, args)):
            assert in_c == run_in_python(table, args), args
            taken[args[0]] += 1
    assert len(taken) > 150 and {b"XREADGROUP", b"HDEL", b"BLMPOP", b"SORT"} <= taken.keys()
