"""A link carries commands only while it agrees with its client's record, also after refusals and outages."""

import pytest

from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model.replies import Refused
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import MOMENT, SECOND, WorldRouter, connected_client
from tests.support.node_world import text_code

pytestmark = pytest.mark.nightly

TRACKING_ON, TRACKING_OFF = ("CLIENT", "TRACKING", "ON"), ("CLIENT", "TRACKING", "OFF")
INVALIDATION = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"


def link_at(member):
    """Return the session of the only forwarded client at `member`."""
    (session,) = (one for one in member.node.clients.sessions.values() if one.farewell)
    return session


def refuse_tracking(monkeypatch, error, only_at=None):
    """Let the engine `only_at`, or else every engine, answer CLIENT TRACKING with `error`."""
    others = connection_commands.HANDLERS[b"client"]

    def handle(engine, lane, argv):
        if argv[1].lower() == b"tracking" and only_at in (None, engine):
            raise Refused(error)
        return others(engine, lane, argv)

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", handle)


@pytest.mark.parametrize("is_on", [False, True], ids=["turned on", "turned off"])
def test_setting_that_one_shard_refuses_is_undone_at_the_other(is_on, world, keys, monkeypatch):
    client = connected_client(WorldRouter(world), keys)
    client.pipeline(("HELLO", 3), TRACKING_ON if is_on else TRACKING_OFF)
    refuse_tracking(monkeypatch, "ERR not here", world.primary(SECOND_SHARD).engine)
    assert str(client.call(*(TRACKING_OFF if is_on else TRACKING_ON))) == "ERR not here"
    world.run(MOMENT)
    assert client.session.tracking.is_on == link_at(world.primary(FIRST)).tracking.is_on == is_on
    assert (b"invalidate" in client.raw) == is_on, "the first shard has forgotten the tracked keys"


@pytest.mark.parametrize("down", [FIRST, SECOND_SHARD])
def test_setting_succeeds_while_a_shard_is_down_and_reaches_it_later(down, world, keys):
    client, node = connected_client(WorldRouter(world), keys), world.primary(down).id
    world.crash(node)
    world.run(SECOND)
    assert client.pipeline(TRACKING_ON, ("CLIENT", "SETNAME", "late")) == [b"OK", b"OK"]
    world.start(node)
    assert client.call("GET", key_of(world, down)) is None
    link = link_at(world.primary(down))
    assert link.tracking.is_on and link.name == b"late"


def test_invalidation_in_flight_precedes_the_reply_to_tracking_off(world, keys):
    client = connected_client(WorldRouter(world), keys)
    client.pipeline(("HELLO", 3), TRACKING_ON)
    client.raw = b""
    client.send(*TRACKING_OFF)
    client.let_node_read()
    link_at(world.primary(SECOND_SHARD)).output.write(INVALIDATION)
    world.run(MOMENT)
    link_at(world.primary(SECOND_SHARD)).output.write(INVALIDATION)
    world.run(MOMENT)
    assert client.raw == INVALIDATION + b"+OK\r\n"


@every_forwarder
def test_command_is_not_executed_on_a_link_that_lacks_its_clients_tracking(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    client.call(*TRACKING_ON)
    with monkeypatch.context() as refusing:
        refuse_tracking(refusing, "NOPERM this user may no longer do that")
        setup.fail_over()
        reply = client.call("INCR", setup.key)
    assert text_code(reply) == "ERR" and "NOPERM" in str(reply)
    assert client.call("INCR", setup.key) == 1 and link_at(setup.world.primary()).tracking.is_on


@every_forwarder
def test_push_between_replies_is_not_taken_for_a_reply(kind, monkeypatch):
    """A client without tracking gets pushes if it is the target of REDIRECT."""
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    client.call("HELLO", 3)
    assert [client.call("INCR", setup.key) for _ in range(3)] == [1, 2, 3]
    client.raw = b""
    client.send_all(("INCR", setup.key), ("INCR", setup.key))
    client.let_node_read()
    link_at(setup.world.primary()).output.write(INVALIDATION)
    setup.world.run(MOMENT)
    assert client.raw.replace(INVALIDATION, b"") == b":4\r\n:5\r\n"
    assert (INVALIDATION in client.raw) == setup.world.plain  # several shards refuse REDIRECT


def test_watch_that_has_timed_out_fails_its_transaction_but_no_later_one(world, keys):
    client, (healthy, dead) = WorldRouter(world).client(), keys
    world.pause(world.primary(SECOND_SHARD).id)
    watched, *_, executed = client.pipeline(("WATCH", dead), ("MULTI",), ("INCR", healthy), ("EXEC",))
    assert (text_code(watched), executed) == ("REFUSED", None)
    assert client.pipeline(("WATCH", healthy), ("MULTI",), ("INCR", healthy), ("EXEC",))[-1] == [1]
