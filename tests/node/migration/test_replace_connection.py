"""The primary commits the addresses that its links have learned."""

import pytest

from azimuth.cluster.migration.record import State
from tests.node.migration.sources import FollowingWorld

pytestmark = pytest.mark.nightly


def replace_connection(world, old):
    """Request the connection `new` on every member, and return the connections that they then have."""
    nodes = [member.node for member in world.members.values()]
    for node in nodes:
        node.migration.replace_connection(old, b"new")
    world.run(300_000)
    return {node.migration.record.definition.connection for node in nodes}


def test_connection_is_replaced_without_interrupting_the_link():
    world = FollowingWorld().follow()
    link = world.link()
    link.copy("k")
    link.send("INCR count")
    assert replace_connection(world, world.definition.connection) == {b"new"}
    link.send("INCR count")
    world.run_until(lambda: link.acknowledged == link.offset)
    assert world.link() is link and world.call("GET", "count") == b"2"


def test_outdated_request_changes_nothing():
    world = FollowingWorld().follow()
    connection = world.definition.connection
    assert replace_connection(world, b"outdated") == {connection}
    world.link().events.on_failed("a key cannot be read")
    assert replace_connection(world, connection) == {connection}
    assert world.status().state is State.STOPPED
