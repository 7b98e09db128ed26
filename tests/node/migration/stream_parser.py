"""A parser of a source's replication stream, and a wait for its results."""

import time

from azimuth.cluster.migration.command_filter import CommandFilter
from azimuth.cluster.migration.libraries import Libraries
from azimuth.cluster.migration.record import Position
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.migration.stream_parser import StreamParser
from tests.node.migration.sources import ID, WHOLE, Links

ALL_SLOTS, LOW_SLOTS = [(0, 16383)], [(0, 8191)]  # the key b is in a low slot, and a in a high one


def make_parser(table, slots=LOW_SLOTS, source=WHOLE[0], databases=1, *, is_first=True, held_by_others=()):
    scope = Scope(source, slots, databases, is_first_shard=is_first)
    libraries = Libraries((), Links(), lambda: held_by_others, bytes)
    command_filter = CommandFilter(scope, table, Links(), libraries, publishes=is_first)
    return StreamParser(Position(ID), scope, command_filter)


def wait_for(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)
