"""Snapshots of real nodes are consistent cuts while a client writes, slots move and primaries change."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from azimuth.cluster.live.clients.raw_client import Security
from azimuth.cluster.live.operations_chaos.consistent_cuts import CutCheck
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.shard.routing.slots import parse_slot_range, slots_in
from tests.backups.real_clusters import snapshot_json
from tests.support.programs import AZIMUTH, azimuth
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("replicas", [1, 0])
def test_snapshots_during_a_long_move_and_failovers_are_consistent_cuts(make_cluster, tmp_path, replicas):
    cluster = make_cluster(shards=2, replicas=replicas, election_timeout_ms=(1500, 3000))
    launcher, steps = cluster.launcher, iter(range(100))

    def primaries():
        with launcher.admin() as admin:
            found = primaries_by_shard(admin.statuses(launcher.node_ids()).values()).values()
        return {
            slot: cluster.address(it.node)
            for it in found
            for slot in slots_in([*map(parse_slot_range, it.slots or ())])
        }

    def has_copied_keys():
        return any(it.move.copied_bytes for it in cluster.admin.slots(launcher.node_ids()).values())

    def take_snapshots():
        for command in check.task(next(steps)):
            made = snapshot_json(*command.words[1:], "--dir", launcher.directory)
            assert made["consistent_cut"] and not made["shards_without_digest"]
            assert not command.goal(None)
        snapshot_json("verify", *command.words[2:])

    with cluster.client() as client:
        for tag in range(200):
            cluster.try_until_acked(client, "MSET", *(f"{{{tag}}}{n}" * (n + 1) for n in range(100)))
    with closing(CutCheck(tmp_path, primaries, Security())) as check, ThreadPoolExecutor() as pool:
        words = ["slots", "move", "0-8000", "--to", "0002", "--dir", str(launcher.directory)]
        with subprocess.Popen([*AZIMUTH, *words, "--max-rate", "10kb"]) as move:
            try:
                wait_until(lambda: move.poll() is not None or has_copied_keys(), "keys have arrived")
                take_snapshots()
                assert move.poll() is None
            finally:
                move.kill()
        azimuth(cluster, "slots", "cancel")
        changes = pool.submit(
            lambda: [azimuth(cluster, *it) for it in (words[:5], *[("failover", "0001")] * replicas)]
        )
        while not changes.done():
            take_snapshots()
        changes.result()
