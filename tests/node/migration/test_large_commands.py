"""A source's large command causes no election. Whole nodes on virtual time."""

import pytest

from tests.node.elections import holds_no_election
from tests.node.migration.sources import FollowingWorld, encoded

pytestmark = pytest.mark.nightly

PIECE_BYTES = 64 << 10
MEMBERS = [b"%0100d" % number for number in range(30_000)]


@pytest.mark.parametrize(
    ("commands", "stays_leader"),
    [
        ([[b"SADD", b"set", *MEMBERS]], True),
        (["MULTI", *([b"SADD", b"set", *MEMBERS[at::30]] for at in range(30)), "EXEC"], True),
        ([[b"SADD", b"set", *MEMBERS[:1000]]], False),
    ],
    ids=["command", "transaction", "small command"],
)
def test_primary_gets_a_grace_period_before_a_large_command_is_complete(commands, stays_leader):
    world = FollowingWorld().follow()
    link, data = world.link(), encoded(*commands)[:-1]
    link.copy()
    world.run(100_000)
    for begin in range(0, len(data), PIECE_BYTES):
        link.events.on_stream(data[begin : begin + PIECE_BYTES])
        world.run(1_000)
    assert holds_no_election(world, world.primary()) == stays_leader
