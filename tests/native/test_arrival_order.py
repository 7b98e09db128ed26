"""Commands of different clients take effect in the order of their arrival, as on one Valkey."""

import pytest

from azimuth.cluster import native
from tests.native.arrival_cases import CASES, Step, check_over_sockets
from tests.native.native_world import NativePlainWorld, NativeWorld, pipeline, replies
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

ARRIVAL_US_MAX = 250_000  # as in order.h
WATCH_CASE = [Step("WATCH k", [b"OK"]), Step("SET k v", [b"OK"])]


def send_at_once(world, member, steps):
    """Send each step on its own connection, and let C read all of them before Python runs."""
    clients = [world.client(member) for _ in steps]
    for client in clients:
        client.call("EXISTS", "k")
    world.run(10_000)
    core = member.node.clients.native_path.core
    for client, step in zip(clients, steps, strict=True):
        pipeline(client, *step.commands.split(";"))
        while core.poll():
            core.turn()
            core.pass_news()
    return clients


@pytest.mark.process
@pytest.mark.parametrize("name", CASES)
def test_stock_valkey_gives_the_expected_replies(name):
    with stock_engine(valkey_binary()) as engine:
        check_over_sockets(engine.connect, CASES[name])


@pytest.mark.parametrize("make_world", [NativeWorld, NativePlainWorld])
@pytest.mark.parametrize("name", [name for name in CASES if "XREAD" not in name])  # the model has no streams
def test_later_command_does_not_overtake_a_delayed_one(name, make_world):
    world, steps = make_world(), CASES[name]
    clients = send_at_once(world, world.primary(), steps)
    world.run(ARRIVAL_US_MAX // 2)
    assert [client.replies for client in clients] == [step.replies for step in steps]


def test_watch_sees_a_write_that_arrives_after_it():
    world = NativeWorld()
    watcher, writer = send_at_once(world, world.primary(), WATCH_CASE)
    assert replies(watcher, 1) == replies(writer, 1) == [b"OK"]
    pipeline(watcher, "MULTI", "GET k", "EXEC")
    assert replies(watcher, 3) == [b"OK", b"QUEUED", None]
