"""A cluster client's cache does not stay stale, even if its library ignores null invalidations."""

import pytest

from azimuth.cluster.front.commands.tracking_redirect import INVALIDATE_ALL
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model.replies import OK
from tests.node.sharded_world import SECOND, with_shards
from tests.support.node_world import Client, Member, World

pytestmark = pytest.mark.ci


def caching_client(world: World, member: Member, options: str) -> Client:
    client = world.client(member)
    for line in ["HELLO 3", "READONLY", f"CLIENT TRACKING ON {options}", "GET k"]:
        client.call(*line.split())
    world.run(2 * SECOND)
    client.replies.clear()
    return client


def write_while_the_engine_restarts(world: World, member: Member, *words: str) -> None:
    member.engine.crash("killed by the test")
    world.client(world.primary(but=member.id)).call(*words)
    world.run(4 * SECOND)


@pytest.mark.parametrize("options", ["", "BCAST"])
@pytest.mark.parametrize("is_primary", [True, False])
def test_connection_is_closed_after_the_tracking_was_lost(options, is_primary):
    world = with_shards(1)
    member = next(one for one in world.members.values() if one.node.is_primary == is_primary)
    client = caching_client(world, member, options)
    assert not client.session.tracking.needs_python
    write_while_the_engine_restarts(world, member, "SET", "k", "new")
    assert client.replies[0] == [b"invalidate", None] and client.closed


@pytest.mark.parametrize("command", ["WATCH k", "MULTI", "BLPOP list 0"])
def test_connection_that_is_never_idle_is_closed_after_a_slot_move(command):
    world = with_shards(1)
    client = caching_client(world, world.primary(), "")
    client.send(*command.split())
    world.run(SECOND)
    client.session.on_slots_migrated(frozenset())
    world.run(SECOND)
    assert not client.closed
    world.run(2 * SECOND)
    assert client.closed


@pytest.mark.parametrize(
    ("lines", "are_keys_known"),
    [
        (["CLIENT TRACKING ON OPTIN", "GET k"], True),
        (["CLIENT TRACKING ON", "GET k", "CLIENT TRACKING ON OPTIN"], False),
    ],
)
def test_client_with_optin_stays_connected_only_if_all_its_keys_are_known(lines, are_keys_known, monkeypatch):
    others = connection_commands.HANDLERS[b"client"]

    def accept(engine, lane, argv):  # the model lacks OPTIN
        return OK if argv[1].lower() == b"tracking" else others(engine, lane, argv)

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", accept)
    world = with_shards(1)
    member = world.primary()
    client = world.client(member)
    for line in ["HELLO 3", *lines]:
        client.call(*line.split())
    write_while_the_engine_restarts(world, member, "SET", "k", "new")
    assert client.closed != are_keys_known


def test_flush_closes_no_connection_whose_tracking_was_not_lost():
    world = with_shards(1)
    client = caching_client(world, world.primary(), "BCAST")
    world.client(world.primary()).call("FLUSHALL")
    client.session.deliver(INVALIDATE_ALL, 0)  # as Valkey does, unlike the model
    world.run(3 * SECOND)
    assert [b"invalidate", None] in client.replies and not client.closed
