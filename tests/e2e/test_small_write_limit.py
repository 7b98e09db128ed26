"""The lower limit on writes that follows from a small budget stops neither a slot move nor a consumer."""

import random

import pytest

from tests.e2e.small_budget import small_budget_cluster
from tests.support.programs import azimuth_json

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
MB = 1 << 20


def test_key_beyond_the_limit_moves_and_a_stream_beyond_it_is_read_in_parts() -> None:
    with small_budget_cluster(plain=False) as cluster, cluster.client() as client:
        for number in range(20):  # in slot 3300; random bytes, because DUMP compresses
            client.append("{b}value", random.Random(number).randbytes(MB))
        azimuth_json(cluster, "slots", "move", "3300", "--to", "0002")
        with cluster.node_client(cluster.primary("0002")) as target:
            assert target.strlen("{b}value") == 20 * MB
            target.eval("for _ = 1, 1400 do redis.call('xadd', KEYS[1], '*', 'f', 1) end", 1, "{b}stream")
            target.xgroup_create("{b}stream", "group", 0)
            pending = []
            for _ in range(2):  # each delivery logs the consumer's name of 10 kB
                target.xreadgroup("group", "c" * 10_000, {"{b}stream": ">"})
                pending.append(target.xpending("{b}stream", "group")["pending"])
            assert 750 < pending[0] < 825 and pending[1] == 1400
        cluster.assert_replicas_agree()
