"""Clients of a real follower see no error and no doubled write when the leader is lost."""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import redis

from azimuth.cluster import native
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

PATHS = [pytest.param("python", marks=pytest.mark.feature("use/failovers"))]
if native.core is not None:
    PATHS = [pytest.param("native", marks=pytest.mark.feature("use/failovers")), "python"]


@pytest.fixture(params=PATHS)
def cluster(request, make_cluster, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "1" if request.param == "native" else "0")
    return make_cluster(plain=True)


def follower_of(cluster):
    return next(node for node in cluster.launcher.node_ids() if node != cluster.primary())


def increment(client, key, turn):
    assert client.incr(key) == turn


def run_script(client, key, turn):
    assert client.eval("return redis.call('INCR', KEYS[1])", 1, key) == turn


def run_transaction(client, key, turn):
    assert client.pipeline().incr(key).get(key).execute() == [turn, b"%d" % turn]


def run_pipeline(client, key, turn):
    before, *rest = (
        client.pipeline(transaction=False).get(key).incr(key).get(key).decr(key).incr(key).execute()
    )
    assert [int(before or 0), *rest] == [turn - 1, turn, b"%d" % turn, turn - 1, turn]


def produce(client, key, turn):
    client.lpush("jobs", turn)


def consume(client, key, turn):
    _, job = client.brpop("jobs")
    assert job in (b"%d" % turn, b"end")
    return job == b"end"


WORK = [increment, run_script, run_transaction, run_pipeline, produce, consume]
DATABASES = {0: 2, 5: 3}  # with the RESP version, so that the leader uses several lanes


def test_writes_through_a_follower_take_effect_once_whatever_happens_to_the_leader(cluster):
    launcher, home = cluster.launcher, follower_of(cluster)
    turns = {(work, database): 0 for work in WORK for database in DATABASES}
    ends = threading.Event()

    def connect(database):
        options = {"protocol": DATABASES[database], "retry": NO_RETRY, "socket_timeout": DEADLINE_S}
        return redis.Redis(*cluster.address(home), db=database, **options)

    def keep_working(work, database):
        with connect(database) as client:
            for turn in count(1):
                if (ends.is_set() and work is not consume) or work(client, work.__name__, turn):
                    break
                turns[work, database] = turn
            if work is produce:
                client.lpush("jobs", "end")

    def await_progress():
        before = dict(turns)

        def has_progress():
            for worker in workers:
                assert not worker.done(), worker.exception()
            return all(turns[one] > before[one] + 2 for one in turns)

        wait_until(has_progress, "all clients make progress")

    def has_all_nodes():
        return all(
            node["role"] in ("primary", "replica") for node in cluster.overview()["shards"][0]["nodes"]
        )

    def lose_leader(fault, repair):
        if cluster.primary() == home:
            cluster.admin.transfer(home)
        leader = cluster.primary(but=home)
        await_progress()
        fault([leader])
        cluster.primary(but=leader)
        await_progress()
        repair([leader])
        wait_until(has_all_nodes, "all nodes serve")

    with ThreadPoolExecutor(len(turns)) as pool:
        workers = [pool.submit(keep_working, *one) for one in turns]
        try:
            lose_leader(launcher.kill, launcher.start)
            lose_leader(launcher.pause, launcher.resume)
            lose_leader(lambda nodes: cluster.admin.transfer(*nodes), lambda nodes: None)
        finally:
            ends.set()
    for worker in workers:
        worker.result()
    assert all(turns[consume, database] == turns[produce, database] for database in DATABASES)
