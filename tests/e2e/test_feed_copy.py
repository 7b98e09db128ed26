"""The copy with which `chaos --operations` checks the change feed."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import OPEN
from azimuth.cluster.live.operations_chaos.feed_copy import FeedCopy
from azimuth.cluster.shard.routing.slots import parse_slot_range, slots_in
from tests.support.programs import run_azimuth
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def test_copy_equals_the_cluster_after_a_move_and_differs_without_the_expiries(make_cluster, monkeypatch):
    cluster = make_cluster(shards=2, replicas=0)

    def primaries_by_slot():
        with cluster.launcher.admin() as admin:
            primaries = [it for it in admin.statuses(cluster.launcher.node_ids()).values() if it.is_primary]
        slots = {it.node: slots_in([*map(parse_slot_range, it.slots)]) for it in primaries}
        return {slot: cluster.address(node) for node, owned in slots.items() for slot in owned}

    cluster.client().sadd("before", *range(1_000), "text")
    live = SimpleNamespace(launcher=cluster.launcher, security=OPEN, primaries_by_slot=primaries_by_slot)
    with closing(FeedCopy(live, seed=1)) as copy:
        copy.start()
        wait_until(lambda: copy.changes > 500, "the copy has keys that expire")
        moved = run_azimuth(cluster.launcher.directory, "slots", "move", "0-6000", "--to", "0002")
        assert moved.returncode == 0, moved.stderr
        assert copy.compare()

        apply, dropped = copy._apply, []

        def apply_without_expiries(changes):
            dropped.extend(it for it in changes if it.name == b"UNLINK")
            apply([it for it in changes if it.name != b"UNLINK"])

        monkeypatch.setattr(copy, "_apply", apply_without_expiries)
        wait_until(lambda: len(dropped) > 50, "keys have expired")
        with pytest.raises(AzimuthError, match="only in the copy"):
            copy.compare()
