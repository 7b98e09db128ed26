"""The counts of commands that leave the native path, in INFO."""

import re
from pathlib import Path

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.commands.info import Answered, Replication, as_node
from azimuth.cluster.front.native.fallbacks import FallbackReason
from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.node.clients.fallback_reasons import BY_HANDOFF
from tests.native.native_world import NativePlainWorld, NativeWorld, fallbacks, pipeline, replies
from tests.support.node_world import World

needs_native = pytest.mark.skipif(native.core is None, reason="the native path is not built")


@needs_native
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([["SET k v", "GET k"]], {}),
        ([["PING"], ["CLUSTER MYID"], ["FLUSHALL"]], {"control": 3}),
        ([["PING", "GET k", "GET k"], ["GET k"]], {"control": 1, "pipeline": 2}),
        ([["PING"], ["PING", "GET k", "PING"], ["PING"]], {"control": 1}),
        ([["MSET a 1 b 2"]], {"redirect": 1}),
        ([["GET"], ["NO SUCH"]], {"command": 2}),
        ([["SCAN 0"], ["GET k"]], {"command": 1}),
        ([["SET k " + "v" * 70_000]], {}),
        ([["RESTORE k 0 " + "v" * 70_000]], {"command": 1}),
        ([["RPUSH k FIELDS " + "f" * 70_000]], {"size": 1}),  # C takes it for a long field name
        ([["EVALSHA " + "0" * 40 + " 0"]], {"script": 1}),
        ([["CLIENT REPLY SKIP", "GET k", "PING"]], {"control": 2, "client_state": 1}),
        ([["CLIENT PAUSE 10000 WRITE"], ["GET k"]], {"control": 1, "unavailable": 1}),
    ],
)
def test_each_command_that_python_handles_is_counted_once_with_its_reason(steps, expected) -> None:
    world = NativeWorld()
    client = world.client(world.primary())
    for commands in steps:
        pipeline(client, *commands)
        world.run(20_000)
    assert fallbacks(world.primary()) == expected
    facts = world.primary().node.clients.facts()
    assert facts["native_commands"] == sum(map(len, steps)) - sum(expected.values())


@needs_native
def test_first_command_at_a_plain_follower_opens_the_connection_to_the_leader() -> None:
    world = NativePlainWorld()
    follower = world.followers()[0]
    client = world.client(follower)
    for _ in range(4):
        client.call("INCR", "n")
    assert fallbacks(follower) == {"connecting": 1}
    assert follower.node.clients.facts()["native_fallback_percent"] == "25.00"


def test_node_without_a_native_path_counts_every_command_until_the_statistics_are_reset() -> None:
    world = World()
    client, clients = world.client(world.primary()), world.primary().node.clients
    pipeline(client, "SET k v", "PING")
    replies(client, 2)
    assert (clients.facts()["native_fallbacks_disabled"], clients.facts()["native_commands"]) == (2, 0)
    clients.info.reset()
    assert (clients.facts()["native_fallbacks"], clients.facts()["native_commands"]) == (0, 0)
    assert fallbacks(world.primary()) == {"disabled": 2}, "the metric is not reset"


def test_fields_are_appended_to_the_stats_section_only() -> None:
    def info(body: bytes) -> bytes:
        return as_node(encode_bulk(body), Replication(), {"native_commands": 7}, {}, Answered())

    rest = b"\r\n# CPU\r\nb:2\r\n"
    assert info(b"# Stats\r\na:1\r\n" + rest) == encode_bulk(
        b"# Stats\r\na:1\r\nnative_commands:7\r\n" + rest
    )
    assert info(rest) == encode_bulk(rest)


@needs_native
def test_every_handoff_reason_has_a_fallback_reason() -> None:
    assert BY_HANDOFF.keys() == set(native.core.HANDOFF_REASONS.values())


def test_every_reason_is_documented() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference" / "metrics.md").read_text()
    section = page.partition("## The native path")[2].partition("\n## ")[0]
    assert re.findall(r"(?m)^\| `(\w+)` \|", section) == list(FallbackReason)
