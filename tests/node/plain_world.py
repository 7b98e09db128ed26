"""The nodes of a plain cluster, in memory."""

from tests.support.node_world import World

SECOND = 1_000_000


class PlainWorld(World):
    plain = True
