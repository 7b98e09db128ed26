"""A forwarder answers every received command of a client that a primary refuses, or that must go."""

import re
from pathlib import Path

import pytest
import redis
from redis._parsers import BaseParser

from azimuth.cluster.errors import Err, NoPermission
from azimuth.cluster.front.clients.close_reasons import CloseReason, Manner
from azimuth.cluster.front.session.session import Session
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.router.forwarders import PATHS, Forwarding, every_forwarder, every_router
from tests.router.router_world import MOMENT, SECOND, RouterClient, WorldRouter
from tests.support.node_world import FrontLane, World, text_code, transport_of

pytestmark = pytest.mark.nightly

FULL = Err("max number of clients reached")


def codes(replies):
    return [text_code(reply) or reply for reply in replies]


def refuse_clients(patch, member, error=FULL):
    """Let `member` answer the handshake of each new connection with `error`."""

    def refuse(*args):
        raise error

    patch.setattr(member.node.clients, "introduce", refuse)
    if error is FULL:
        patch.setattr(member.node.clients, "bind", refuse)  # a settlement does not introduce its client


def links_at(member):
    return [session for session in member.node.clients.sessions.values() if session.farewell]


@pytest.fixture(params=PATHS)
def sharded(request, monkeypatch):
    """Return two shards, a router's client that has used only the first, and a key of each."""
    monkeypatch.setattr(World, "native", request.param == "native")
    world = with_shards(2)
    first, second = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    client = WorldRouter(world).client()
    assert client.call("EXISTS", first) == client.call("EXISTS", first) == 0
    client.replies.clear()
    return world, client, first, second


def test_manual_lists_every_reason_with_its_manner():
    manual = Path(__file__).parents[2] / "docs/reference/exactly-once.md"
    rows = re.findall(
        r"^\| `(\w+)` \| (in doubt|answered first|not executed) \|",
        manual.read_text(encoding="utf-8"),
        re.MULTILINE,
    )
    answering = (Manner.REFUSE_REST, Manner.SERVE_REST)
    assert [(name, commands == "answered first") for name, commands in rows] == [
        (reason.name.lower(), reason.manner in answering) for reason in CloseReason
    ]


def test_full_shard_fails_only_its_own_commands(sharded, monkeypatch):
    world, client, first, second = sharded
    with monkeypatch.context() as patch:
        refuse_clients(patch, world.primary(SECOND_SHARD))
        replies = client.pipeline(("INCR", first), ("INCR", second), ("INCR", first), ("GET", second))
        assert codes(replies) == [1, "REFUSED", 2, "REFUSED"]
        assert type(BaseParser.parse_error(str(replies[1]))) is redis.ResponseError
        assert codes(client.pipeline(("DEL", first, second), ("GET", first))) == ["REFUSED", b"2"]
    assert client.call("INCR", second) == 1


def test_refusal_does_not_apply_to_a_later_command_that_is_redirected(sharded, monkeypatch):
    world, client, first, second = sharded
    with monkeypatch.context() as patch:
        refuse_clients(patch, world.primary(SECOND_SHARD))
        assert codes([client.call("INCR", second)]) == ["REFUSED"]
    client.replies.clear()
    write, in_transit = FrontLane.write, []
    with monkeypatch.context() as patch:
        patch.setattr(
            FrontLane,
            "write",
            lambda lane, data: in_transit.append((lane, data)) if b"INCR" in data else write(lane, data),
        )
        client.send("INCR", first)
        world.run_until(lambda: in_transit)
    move(world, first, FIRST, SECOND_SHARD)
    write(*in_transit[0])
    world.run_until(lambda: client.replies)
    assert codes(client.replies) == [1]


def test_refused_login_closes_the_connection_after_all_replies(sharded, monkeypatch):
    world, client, first, second = sharded
    refuse_clients(monkeypatch, world.primary(SECOND_SHARD), NoPermission("not for this user"))
    replies = client.pipeline(*[("INCR", first), ("INCR", second)] * 100)
    assert codes(replies) == [reply for count in range(1, 101) for reply in (count, "REFUSED")]
    world.run(MOMENT)
    assert client.closed


def test_farewell_of_one_shard_keeps_the_reply_of_another(sharded):
    world, client, first, second = sharded
    assert client.call("EXISTS", second) == client.call("EXISTS", second) == 0
    client.replies.clear()
    (link,) = links_at(world.primary(SECOND_SHARD))
    client.send_all(("INCR", first), ("INCR", second), ("INCR", first))
    link.kill()
    world.run(SECOND // 2)
    assert codes(client.replies) == [1, "REFUSED", "REFUSED"] and client.closed
    assert RouterClient(world, world.primary()).call("GET", first) == b"1"


@every_forwarder
def test_full_primary_refuses_commands_and_subscriptions_until_it_has_room(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    client, key = RouterClient(cluster.world, cluster.acceptor), cluster.key
    with monkeypatch.context() as patch:
        refuse_clients(patch, cluster.world.primary())
        assert codes(client.pipeline(("INCR", key), ("SUBSCRIBE", "news"))) == ["REFUSED"] * 2
        *_, executed = client.pipeline(("WATCH", key), ("MULTI",), ("INCR", key), ("EXEC",))
        assert executed is None or text_code(executed) in ("EXECABORT", "REFUSED")
    assert client.call("INCR", key) == 1
    assert client.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]


@every_forwarder
def test_client_that_its_primary_kills_gets_the_replies_to_its_executed_writes(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world, client, primary = cluster.world, cluster.client(), cluster.world.primary()
    (link,) = links_at(primary)
    with monkeypatch.context() as patch:  # as if the replies still waited for their commit
        patch.setattr(transport_of(link), "write", lambda data: None)
        client.send_all(*[("INCR", cluster.key)] * 3)
        world.run(MOMENT)
    other = RouterClient(world, primary)
    assert other.call("CLIENT", "KILL", "ID", link.client_id) == 1
    world.run(SECOND // 2)
    assert client.replies == [1, 2, 3] and client.closed
    assert other.call("GET", cluster.key) == b"3"


@every_forwarder
def test_client_that_its_forwarder_kills_gets_its_replies_and_runs_nothing_more(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world, client = cluster.world, cluster.client()
    (link,) = links_at(world.primary())
    cluster.delay_replies(4 * MOMENT)
    client.send_all(*[("INCR", cluster.key)] * 3)
    other = RouterClient(world, cluster.acceptor)
    assert other.call("CLIENT", "KILL", "ID", link.client_id) == 1
    client.send("INCR", cluster.key)
    world.run(SECOND // 2)
    assert codes(client.replies) == [1, 2, 3, "REFUSED"] and client.closed
    assert other.call("GET", cluster.key) == b"3"


@every_forwarder
def test_write_whose_settlement_is_refused_is_answered_as_in_doubt(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world, client, primary = cluster.world, cluster.client(), cluster.world.primary()
    cluster.delay_replies(60 * SECOND)
    client.send_all(("INCR", cluster.key), ("GET", cluster.key))
    world.run(MOMENT)
    refuse_clients(monkeypatch, primary)
    links_at(primary)[0].abort()
    world.run_until(lambda: len(client.replies) == 2 or client.closed, 30 * SECOND)
    assert codes(client.replies) == ["INDOUBT", "REFUSED"] and not client.closed


def on_next_reads(monkeypatch, member, key, action, times):
    """Call `action` instead of executing the next `times` commands that reach `member` with `key`."""
    open_lane, left = member.engine.open_lane, [times]

    def open_watched_lane(*args, **options):
        lane = open_lane(*args, **options)
        write = lane.write

        def write_or_act(data):
            if key.encode() not in data or not left[0]:
                return write(data)
            left[0] -= 1
            return member.host.call_soon(action)

        lane.write = write_or_act
        return lane

    monkeypatch.setattr(member.engine, "open_lane", open_watched_lane)
    member.node.lose_lanes()


@every_forwarder
def test_reads_are_repeated_at_the_next_primary_after_an_engine_crash(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world, primary, key = cluster.world, cluster.world.primary(), cluster.key
    on_next_reads(monkeypatch, primary, key + "read", lambda: primary.node.on_died("crashed"), times=1)
    world.run(MOMENT)
    client = cluster.client()
    assert client.call("SET", key, 1) == b"OK"
    assert client.pipeline(("GET", key + "read"), ("GET", key)) == [None, b"1"]
    world.run(MOMENT)
    assert not client.closed


@every_forwarder
def test_read_that_loses_each_connection_gets_an_error_behind_the_reply_to_a_write(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    primary, key = cluster.world.primary(), cluster.key

    def break_links():
        for link in links_at(primary):
            link.abort()

    def deliver_unless_read(session, data, count, deliver=Session.deliver):
        if session.farewell and b"lost" in data:
            break_links()
        else:
            deliver(session, data, count)

    monkeypatch.setattr(Session, "can_use_native_path", property(lambda session: False))
    client = cluster.client()
    assert client.call("SET", key + "read", "lost") == b"OK"
    monkeypatch.setattr(Session, "deliver", deliver_unless_read)
    assert client.call("INCR", key) == 1
    assert codes(client.pipeline(("GET", key + "read"), ("GET", key + "read"))) == ["REFUSED"] * 2
    assert client.call("INCR", key) == 2


@every_forwarder
def test_refused_subscription_of_a_transaction_leaves_no_command_unanswered(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world, client, key = cluster.world, cluster.client(), cluster.key
    refuse_clients(monkeypatch, world.primary())
    transaction = ("MULTI",), ("INCR", key), ("SUBSCRIBE", "news"), ("SUBSCRIBE", "more"), ("EXEC",)
    *_, executed, last = client.pipeline(*transaction, ("INCR", key))
    assert codes(executed) == [1, "REFUSED", "REFUSED"] and text_code(last) == "REFUSED"
    world.run(MOMENT)
    assert client.closed


@every_router
def test_refused_monitor_leaves_no_command_unanswered(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    client, key = cluster.client(), cluster.key
    refuse_clients(monkeypatch, cluster.world.primary())
    assert codes(client.pipeline(("INCR", key), ("MONITOR",), ("INCR", key))) == [1, "REFUSED", "REFUSED"]
