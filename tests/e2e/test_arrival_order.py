"""On real nodes, commands of different clients take effect in the order of their arrival.

tests/native/test_arrival_order.py checks the same cases on a stock Valkey.
"""

import hashlib
import ssl
from functools import partial

import pytest

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.live.router import TemporaryRouter
from tests.native.arrival_cases import CASES, WATCH_CASE, check_over_sockets
from tests.support.stock_engine import Connection
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_primary_gives_the_replies_of_one_valkey(make_cluster, monkeypatch, native):
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    cluster = make_cluster(plain=True)
    for steps in (*CASES.values(), WATCH_CASE):
        check_over_sockets(partial(Connection, cluster.address(cluster.primary())), steps)


def test_follower_gives_the_replies_of_one_valkey_to_reads_of_new_entries(make_cluster, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "1")
    cluster = make_cluster(plain=True)
    follower = next(node.id for node in cluster.launcher.topology.nodes if node.id != cluster.primary())
    for name, steps in CASES.items():
        if "XREAD" in name:
            check_over_sockets(partial(Connection, cluster.address(follower)), steps)


def test_router_with_tls_a_user_and_shards_gives_the_replies_of_one_valkey(make_cluster, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "1")
    cluster = make_cluster(shards=2, tls=True)
    password = hashlib.sha256(b"secret").hexdigest()
    change_access(
        cluster.launcher, "user create", {"name": "app", "rules": "~* &* +@all", "passwords": [password]}
    )
    tls = ssl.create_default_context(cafile=cluster.launcher.directory / "tls" / "ca.crt")
    with TemporaryRouter(cluster.launcher, "--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}") as router:

        def connect():
            connection = Connection(router.address, tls)
            assert connection.call(b"AUTH", b"app", b"secret") == b"OK"
            return connection

        reads = [steps for name, steps in CASES.items() if "XREAD" in name]
        for steps in (*reads, CASES["SUBSCRIBE"], WATCH_CASE, CASES["blocking pops"]):
            for is_first_command in (False, True) * 3:
                check_over_sockets(connect, steps, is_first_command=is_first_command)
