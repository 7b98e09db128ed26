"""C finds the same slots as Python, and sends the engine the same bytes, for every real command."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import Kind, LostReplies, Rule
from azimuth.cluster.front.protocol.command_table import Disposition
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.front.session.effect_limits import limit_effects, pop_size_check
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT
from tests.native.scripted_front import ScriptedFront, encode
from tests.support.seeds import seeds

pytestmark = [
    pytest.mark.usefixtures("without_bulk_lane"),
    pytest.mark.quick,  # all tests share one engine
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

ROLE = encode("ROLE")
# `{a}…` and the numbers are served, and the other words are in slots of other shards.
SERVED = [b"{a}1", b"{a}2", b"1", b"2", b"0"]
WORDS = [
    *SERVED,
    *[b"{a}1", b"{a}2", b"1", b"2"] * 3,
    *b"b -1 01 999999999 > $ * #".split(),
    *b"STREAMS group COUNT noack FIELDS keepttl STORE storedist BY get ALPHA bylex LIMIT db".split(),
]
# What queue and lock libraries send, besides scripts.
COMMON = [
    "HDEL {a}1 f g h",
    "HEXPIRE {a}1 10 NX FIELDS 2 f g",
    "XREADGROUP GROUP g c COUNT 10 STREAMS {a}1 {a}2 > >",
    "XREADGROUP GROUP g c STREAMS {a}1 >",
    "XREADGROUP NOACK GROUP g streams STREAMS {a}1 >",
    "XREADGROUP COUNT 1 GROUP streams c STREAMS {a}1 >",
    "XREAD COUNT 1 STREAMS {a}1 0",
    "XGROUP CREATE {a}1 g $ MKSTREAM",
    "XINFO STREAM {a}1",
    "ZUNIONSTORE {a}1 2 {a}1 {a}2",
    "LMPOP 2 {a}1 {a}2 LEFT",
    "FCALL f 0",
    "SPOP {a}1",
    "COPY {a}1 {a}2",
    "TIME",
    "MGET " + "{a}1 " * 3_000,
]


@pytest.fixture(scope="module")
def front(table):
    front = ScriptedFront(table)
    front.core.own(sum({1 << key_slot(key) for key in SERVED}).to_bytes(SLOT_COUNT // 8, "little"))
    return front


def sent_by_c(front, args):
    """Return what C sends the engine for the command `args`, or None if it leaves the command to Python."""
    client = front.client()
    front.send(client, encode_command(args))
    lane = front.lanes[-1]
    if lane != front.shared:
        front.accept_dedicated()
    sent = front.sent(lane).removesuffix(ROLE)
    front.core.lose(LostReplies(b"", b""))
    front.core.close(client)
    front.core.serve()
    front.turn()
    front.shared = front.lanes[-1]
    return sent or None


def sent_by_python(table, args):
    """Return what Python sends the engine for `args`, or None if it does anything else first."""
    try:
        command = limit_effects(Command(args, encode_command(args)), table)
        spec = table.lookup(command.args)
        slot = spec.slot(command.args)
    except ReplyError:
        return None
    is_served = slot is None or slot in map(key_slot, SERVED)
    if spec.disposition is Disposition.REFUSED or not is_served:
        return None
    if spec.name == "spop" and pop_size_check(args):
        return None
    return determinism.as_script(args, spec, table) or command.raw


@pytest.mark.parametrize("text", COMMON, ids=lambda text: text[:30])
def test_common_command_stays_in_c(front, table, text):
    args = text.encode().split()
    assert sent_by_c(front, args) == sent_by_python(table, args) is not None


@pytest.mark.parametrize("seed", seeds(1, 10))
def test_whatever_c_sends_is_what_python_would_send(front, table, seed):
    rng, taken = random.Random(seed), set()
    commands = [command for command in native_commands(table) if command.kind is Kind.DATA]
    for command in commands:
        is_plain = command.rule is Rule.NONE and not command.python_options and command.arity > 0
        for _ in range(3 if is_plain else 25):
            args = command.name.encode().split(b"|")
            count = abs(command.arity) + (command.arity < 0) * rng.choice((0, 0, 1, 2, 4, 6))
            args += rng.choices(rng.choice((WORDS, SERVED[:2])), k=count - len(args))
            if (sent := sent_by_c(front, args)) is not None:
                assert sent == sent_by_python(table, args), args
                taken.add(command.name)
    assert len(taken) > len(commands) * 3 // 4


@pytest.mark.parametrize(
    "text",
    [
        "XREADGROUP GROUP g c COUNT 999999999 STREAMS {a}1 {a}2 > >",
        "XREADGROUP COUNT 0 GROUP noack count BLOCK 5 STREAMS {a}1 >",
        "XREADGROUP GROUP g c COUNT 5 COUNT -1 STREAMS {a}1 >",
        "XREADGROUP GROUP g c NOACK STREAMS {a}1 >",
        "XAUTOCLAIM {a}1 g c 0 0 COUNT 999999999",
        "XCLAIM {a}1 " + "g" * 30_000 + " c 0" + " 1" * 2_000,
        "SPOP {a}1 2",
    ],
    ids=lambda text: text[:50],
)
def test_effects_are_limited_as_in_python(front, table, text):
    args = text.encode().split()
    assert sent_by_c(front, args) == (sent_by_python(table, args) if args[0] == b"XREADGROUP" else None)


@pytest.mark.parametrize(
    "text",
    [
        "SCAN 0",
        "HSCAN {a}1 0",
        "SSCAN {a}1 0 COUNT 100",
        "ZSCAN {a}1 0",
        "XAUTOCLAIM {a}1 g c 0 0 COUNT 25",
        "XCLAIM {a}1 g c 0 1-1 2-1",
        "RESTORE {a}1 0 payload",
    ],
)
def test_command_whose_rule_exists_only_in_python_is_handed_off_unchanged(table, text):
    front = ScriptedFront(table)
    client = front.client()
    front.send(client, text)
    assert (front.sent(front.shared), front.unread[client]) == (b"", encode(text))
