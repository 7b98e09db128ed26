"""On real nodes, commands of different clients take effect in the order of their arrival.

tests/native/test_arrival_order.py checks the same cases on a stock Valkey.
"""

from functools import partial

import pytest

from tests.native.arrival_cases import CASES, check_over_sockets
from tests.support.stock_engine import Connection

pytestmark = pytest.mark.e2e


def test_primary_gives_the_replies_of_one_valkey(make_cluster, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "1")
    cluster = make_cluster(plain=True)
    for steps in CASES.values():
        check_over_sockets(partial(Connection, cluster.address(cluster.primary())), steps)
