"""The feed's client of the logs of real nodes."""

import time
from contextlib import closing

import pytest
import redis

from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.changes.commands.node_logs import ADMINISTRATOR, NodeLogs
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.shard.log_reader import LOG_START, LogPositionGone, OtherLog
from tests.e2e.small_logs import NODES, SmallLogs
from tests.support.programs import run_azimuth
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.e2e

SHARD = "0001"
PASSWORD = "a-password-of-this-test"


def answer(logs, method, *arguments):
    deadline = time.monotonic() + DEADLINE_S
    while (result := method(SHARD, *arguments)) is None:
        assert time.monotonic() < deadline
        logs.wait(1)
    return result


def read_until(logs, after, origin_id, word):
    """Return the runs from `after` up to the one that contains `word`."""
    runs, deadline = [], time.monotonic() + DEADLINE_S
    while not runs or word not in runs[-1].effects:
        assert time.monotonic() < deadline
        runs.append(answer(logs, logs.read, runs[-1].end if runs else after, origin_id))
    return runs


def test_log_and_its_times_are_read_through_a_failover_and_a_restart(make_cluster):
    cluster = make_cluster(shards=1)
    with closing(NodeLogs(cluster.launcher, None)) as logs:
        assert logs.shards() == [SHARD]
        assert "set" in logs.command_table().specs
        start = answer(logs, logs.last)
        assert start.initial_slots == [(0, 16383)]
        before_ms = time.time_ns() // 1_000_000
        cluster.try_until_acked(cluster.client(), "SET", "key", "first")
        end = read_until(logs, start.point, start.origin_id, b"first")[-1].end
        idle = answer(logs, logs.read, end, start.origin_id)
        assert not idle.effects and idle.times[-1].time_ms > before_ms
        killed = cluster.primary()
        cluster.launcher.kill([killed])
        cluster.primary(but=killed)
        cluster.try_until_acked(cluster.client(), "SET", "key", "second")
        assert b"first" not in b"".join(it.effects for it in read_until(logs, end, 0, b"second"))
        with pytest.raises(OtherLog):
            answer(logs, logs.read, end, start.origin_id + 1)

    cluster.launcher.stop(cluster.launcher.node_ids())
    stopped_ms = time.time_ns() // 1_000_000
    with pytest.raises(AzimuthError, match="azimuth up"):
        NodeLogs(cluster.launcher, None)
    cluster.again()
    with closing(NodeLogs(cluster.launcher, ADMINISTRATOR)) as logs:
        assert answer(logs, logs.first).point == LOG_START
        times = [point for run in read_until(logs, LOG_START, 0, b"second") for point in run.times]
        assert before_ms < min(it.time_ms for it in times if it.offset >= end.offset) < stopped_ms


def test_compacted_log_of_a_plain_cluster_starts_with_the_selected_database(tmp_path):
    with SmallLogs(tmp_path, plain=True) as cluster:
        client = redis.Redis(*cluster.address(cluster.primary()), db=3)
        client.set("key", b"*2\r\n$6\r\nSELECT\r\n$1\r\n5\r\n")
        with closing(NodeLogs(cluster.launcher, None)) as logs:
            assert answer(logs, logs.last).database == 3
            deadline = time.monotonic() + DEADLINE_S
            while (first := answer(logs, logs.first)).point == LOG_START or not all(
                cluster.events(node, "log_compacted") for node in NODES
            ):
                assert time.monotonic() < deadline
                client.set("key", b"x" * 100_000)
            assert first.database == answer(logs, logs.last).database == 3
            assert 0 < first.time_ms <= time.time_ns() // 1_000_000
            with pytest.raises(LogPositionGone, match="compacted"):
                while True:
                    assert time.monotonic() < deadline
                    answer(logs, logs.read, LOG_START, 0)
                    client.set("key", b"x" * 100_000)


def test_user_reads_over_tls_only_with_the_permissions_of_a_replica_and_all_channels(make_cluster):
    cluster = make_cluster(shards=1, tls=True)
    directory = cluster.launcher.directory
    users = {"feed": "%R~* &* +psync", "masked": "~* +psync", "some": "~a* &* +@all", "app": "~* &* +get"}
    for name, access in users.items():
        words = ("user", "create", name, "--access", access, "--password-file", "-")
        assert run_azimuth(directory, *words, stdin=PASSWORD).returncode == 0
    refusals = [(None, "give --user"), (Login("feed", "wrong"), "cannot log in")]
    for login, text in refusals + [(Login(name, PASSWORD), "may not read") for name in list(users)[1:]]:
        with pytest.raises(ConfigError, match=text):
            NodeLogs(cluster.launcher, login)
    with closing(NodeLogs(cluster.launcher, ADMINISTRATOR)) as logs:
        answer(logs, logs.last)
    with closing(NodeLogs(cluster.launcher, Login("feed", PASSWORD))) as logs:
        point = answer(logs, logs.last).point
        assert run_azimuth(directory, "user", "update", "feed", "--access", "%R~* +psync").returncode == 0
        with pytest.raises(ConfigError, match="may not read"):
            for _ in range(int(DEADLINE_S)):
                point = answer(logs, logs.read, point, 0).end
