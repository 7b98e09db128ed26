"""A plain cluster forwards no abandoned command, and only a few times one that crashes each engine."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.front.session.session import READ_RETRIES_MAX
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.support.node_world import Client, Member, World, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> World:
    world = PlainWorld()
    world.primary()
    world.converge()
    return world


def followers_of(world: World) -> list[Member]:
    return [member for member in world.members.values() if member is not world.primary()]


def connected(world: World, member: Member) -> Client:
    """Return a client whose next command can take the native path."""
    client = world.client(member)
    assert client.call("SET", "k", "new") == client.call("SET", "k", "new") == b"OK"
    return client


def hang_up(member: Member, client: Client) -> None:
    if not client.connection.end_of_input():
        client.hang_up()


def overwrite_during_pause(world: World, paused: Member) -> Client:
    """Pause a member, write "paid" through another, and resume. Returns the client that has written."""
    world.pause(paused.id)
    world.run(3 * SECOND)
    writer = world.client(world.primary(but=paused.id))
    assert writer.call("SET", "k", "paid") == b"OK"
    world.resume(paused.id)
    return writer


@pytest.mark.parametrize("is_new", [False, True], ids=["connected", "in the backlog"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_resumed_node_drops_the_command_of_a_client_that_has_gone(
    world: World, role: str, is_new: bool
) -> None:
    member = world.primary() if role == "leader" else followers_of(world)[0]
    client = connected(world, member)
    writer = overwrite_during_pause(world, member)

    if is_new:
        world.run(50_000)
        client = world.client(member)
    client.send("SET", "k", "pending")
    world.run(10_000)  # the end of the input is read later than the command
    hang_up(member, client)
    world.run(2 * SECOND)

    assert writer.call("GET", "k") == b"paid"


def test_resumed_node_answers_a_client_that_has_waited(world: World) -> None:
    member = followers_of(world)[0]
    client = connected(world, member)
    overwrite_during_pause(world, member)
    assert client.call("GET", "k") == b"paid"


def test_former_leader_drops_a_command_that_was_forwarded_to_it_before_its_pause(world: World) -> None:
    leader = world.primary()
    client = world.client(leader)
    token = followers_of(world)[0].node.clients.tokens.own
    assert client.call("AZIMUTH.CLIENT", token, "+7", "10.0.0.1:5", "", "", "") == b"OK"
    writer = overwrite_during_pause(world, leader)

    world.run(50_000)
    client.send("SET", "k", "pending")
    world.run(2 * SECOND)

    assert client.closed and writer.call("GET", "k") == b"paid"


def test_pause_causes_no_work_for_a_client_that_is_still_read(world: World, monkeypatch) -> None:
    member = followers_of(world)[0]
    session, update = connected(world, member).session, Mock()
    session.receive(b"*2\r\n$3\r\nGET\r\n$9\r\npart")
    assert session.input.buffered
    monkeypatch.setattr(type(session.pipeline), "update_reading", update)
    member.node.clients.forwarder.pause_detector._on_delay_start()
    update.assert_not_called()


def test_half_closed_client_is_answered_if_the_node_was_not_paused(world: World) -> None:
    member = followers_of(world)[0]
    client = world.client(member)
    client.send("INCR", "n")
    hang_up(member, client)
    world.run_until(lambda: client.replies == [1])


def crash_engines_on_get(monkeypatch: pytest.MonkeyPatch) -> list[ModelEngine]:
    """Make every engine crash when it receives GET. Returns the list to which each crash adds its engine."""
    crashes, execute = [], ModelEngine.execute

    def execute_or_crash(engine, lane, argv):
        if argv[0] != b"GET":
            return execute(engine, lane, argv)
        crashes.append(engine)
        engine.crash("a segmentation fault")
        return None

    monkeypatch.setattr(ModelEngine, "execute", execute_or_crash)
    return crashes


READS = {
    "read": [("GET", "k")],
    "pipeline": [("GET", "k"), ("GET", "k")],
    "transaction": [("MULTI",), ("GET", "k"), ("EXEC",)],
}


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("kind", READS)
def test_read_that_crashes_each_engine_is_given_up(
    world: World, monkeypatch: pytest.MonkeyPatch, kind: str, is_connected: bool
) -> None:
    member = followers_of(world)[0]
    client = connected(world, member) if is_connected else world.client(member)
    crashes = crash_engines_on_get(monkeypatch)
    for command in READS[kind]:
        client.send(*command)
    world.run(3 * SECOND)
    assert client.closed or text_code(client.replies[-1]) in ("REFUSED", "LOADING")
    assert 1 < len(crashes) <= 1 + READ_RETRIES_MAX + World.native  # C leaves the retries to Python


def test_read_that_was_forwarded_twice_is_given_up_too(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = followers_of(world)
    client, tokens = world.client(second), first.node.clients.tokens
    second.node.clients.tokens.on_hello(first.id, tokens.own)
    assert client.call("AZIMUTH.CLIENT", tokens.own, "+7", "10.0.0.1:5", "", "", "") == b"OK"
    crashes = crash_engines_on_get(monkeypatch)
    client.send("GET", "k")
    world.run(3 * SECOND)
    assert client.closed or text_code(client.replies[-1]) in ("REFUSED", "LOADING")
    assert len(crashes) <= 1 + READ_RETRIES_MAX
