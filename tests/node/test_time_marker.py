"""A member learns the time and the end of the archive only from real time marks."""

from types import SimpleNamespace

from azimuth.cluster.archive.time_marker import TimeMarker
from azimuth.cluster.sim.model.parser import pack
from tests.archive.support import ShardLog, mark_bytes


def test_copy_of_a_mark_inside_a_value_counts_as_a_write() -> None:
    context = SimpleNamespace(topology=SimpleNamespace(cluster_id="c1"), is_primary=False)
    marker = TimeMarker(context, execute=print, wall_ms=int)
    copy = pack([b"SPUBLISH", b"azimuth.time.c1", b"9 0 0 7 7 7"])
    log = ShardLog()
    log.effects(mark_bytes(1_000))
    log.effects(pack([b"SET", b"key", copy]))
    for entry in log.entries:
        marker.on_committed(entry)
    assert (marker.last_ms, marker.settled_ms, marker.archived) == (1_000, 0, (0, 0, 0))
