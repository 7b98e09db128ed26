"""The proxy's delay between regions is permanent: faults add to it, and healing keeps it."""

import random

import pytest

from azimuth.cluster.live.faults.proxy import Listener, Proxy

pytestmark = pytest.mark.nightly


def test_distance_adds_to_a_slow_link_and_outlasts_healing():
    listener = Listener(listen=("127.0.0.1", 0), to=("127.0.0.1", 0), to_node="b", from_node="a")
    proxy = Proxy([listener], random.Random(1), tasks=None)
    proxy.do({"do": "distance", "pairs": [["a", "b"]], "delay_ms": 35})
    proxy.do({"do": "slow", "fault": 1, "pairs": [["a", "b"]], "delay_ms": 5})
    assert (proxy.links["a", "b"].delay_s, proxy.links["b", "a"].delay_s) == (0.04, 0)
    proxy.do({"do": "heal", "nodes": None})
    assert proxy.links["a", "b"].delay_s == 0.035
