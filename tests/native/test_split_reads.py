"""The C parser executes and hands back the same bytes however they are split into reads."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import Flag, LostReplies, NativeCommand
from azimuth.cluster.front.protocol.resp import encode_command
from tests.front import fuzz
from tests.native.stepped_core import SteppedCore
from tests.support.command_streams import TINY, parse_reads, random_reads, random_values
from tests.support.seeds import seeds

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")
ROLE = encode_command([b"ROLE"])


def run_core(reads: list[bytes]) -> tuple[bytes, bytes]:
    """Return the commands that the core sends to the engine, and the bytes that it leaves to Python."""
    core = SteppedCore(TINY.command_bytes_max)
    for name in ("rpush", "del", "get", "set"):
        core.learn(NativeCommand(name, -2, Flag.MAY_WRITE))
    core.own(b"\xff" * 2048)
    core.serve()
    core.attach(core.take_wanted_lanes()[0].id)
    client = core.adopt()
    for read in reads:
        core.receive(client, read)
    core.end(client)
    _, for_lanes, events = core.turn(0)
    executed = b"".join(for_lanes.values())
    core.lose(LostReplies(b"", b""))  # the client is handed back when nothing is in flight
    events += core.turn(0).clients
    return executed.removesuffix(ROLE), b"".join(unread or b"" for _, _, unread in events)


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_the_core_executes_whole_commands_up_to_the_first_that_is_too_large(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        commands = [encode_command([b"RPUSH", b"k", *random_values(rng)]) for _ in range(5)]
        first = next((at for at, raw in enumerate(commands) if len(raw) > TINY.command_bytes_max), 5)
        expected = b"".join(commands[:first]), b"".join(commands[first:])
        assert run_core(random_reads(b"".join(commands), rng)) == expected


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_a_split_stream_with_errors_is_read_as_python_reads_the_unsplit_stream(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(300):
        stream = b"".join(fuzz.an_input(rng))
        executed, unread = run_core(random_reads(stream, rng))
        assert (executed, unread) == run_core([stream])
        assert executed + unread == stream
        commands, ends_between_commands = parse_reads([executed], TINY)
        assert ends_between_commands and b"".join(map(encode_command, commands)) == executed
