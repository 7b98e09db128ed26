"""A cluster client's cache does not stay stale, even if its library ignores null invalidations."""

import pytest

from azimuth.cluster.front.commands.tracking_redirect import INVALIDATE_ALL
from azimuth.cluster.node.clients import key_search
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
def test_changed_key_is_named_after_the_tracking_was_lost(options, is_primary):
    world = with_shards(1)
    member = next(one for one in world.members.values() if one.node.is_primary == is_primary)
    client = caching_client(world, member, options)
    write_while_the_engine_restarts(world, member, "SET", "k", "new")
    assert [b"invalidate", [b"k"]] in client.replies and not client.closed


@pytest.mark.parametrize("words", [("SET", "k", "new"), ("FLUSHALL",)])
def test_connection_is_closed_if_the_log_cannot_name_the_keys(words, monkeypatch):
    world = with_shards(1)
    monkeypatch.setattr(key_search, "SEARCH_BYTES_MAX", -1 if words[0] == "SET" else 1 << 20)
    member = world.primary()
    client = caching_client(world, member, "BCAST")
    write_while_the_engine_restarts(world, member, *words)
    assert client.closed and all(keys is None for _, keys in client.replies)


def test_connection_is_closed_if_a_cached_script_may_have_read_undeclared_keys():
    world = with_shards(1)
    member = world.primary()
    client = caching_client(world, member, "")
    client.call("EVAL_RO", "return 1", 1, "k")
    write_while_the_engine_restarts(world, member, "SET", "other", "new")
    assert client.closed


def test_flush_closes_no_connection_whose_tracking_was_not_lost():
    world = with_shards(1)
    client = caching_client(world, world.primary(), "BCAST")
    world.client(world.primary()).call("FLUSHALL")
    client.session.deliver(INVALIDATE_ALL, 0)  # as Valkey does, unlike the model
    world.run(3 * SECOND)
    assert [b"invalidate", None] in client.replies and not client.closed
