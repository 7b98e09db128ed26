"""A check that busy nodes start no election."""

from tests.support.node_world import Member, World

SECOND = 1_000_000
BUSY_US = 600_000  # two of the longest election timeouts


def holds_no_election(world: World, *busy: Member) -> bool:
    term = busy[0].node.raft.term
    for member in busy:
        world.pause(member.id)
    world.run(BUSY_US)
    for member in busy:
        world.resume(member.id)
    world.run(SECOND)
    return world.primary().node.raft.term == term
