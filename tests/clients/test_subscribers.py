"""Subscribers behind a router or a follower miss no message in planned and unplanned failovers."""

import hashlib
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.live.router import TemporaryRouter
from tests.clients import matrix
from tests.e2e.plain_clients import plain_client
from tests.support.cluster_fixtures import make_cluster
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = ["make_cluster"]
pytestmark = pytest.mark.e2e
PATIENT = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")
KINDS = pytest.mark.parametrize("plain", [True, False], ids=["plain", "sharded"])
MakeCluster = Callable[..., RunningCluster]


def fail_over(cluster: RunningCluster, count: Callable[[], int]) -> None:
    """Replace each shard's primary on purpose, and then kill the zone of the first shard's primary. `count`
    returns the clients' progress, which must continue between the steps."""

    def wait_for_progress() -> None:
        before = count()
        wait_until(lambda: count() >= before + 10, "the clients continue")

    wait_for_progress()
    for shard in cluster.launcher.topology.shards:
        done = run_azimuth(cluster.launcher.directory, "failover", shard.id)
        assert done.returncode == 0, done.stderr
        wait_for_progress()
    cluster.kill_az(cluster.az_of(cluster.primary()))
    wait_for_progress()


@contextmanager
def running(command: list[str], output: Path) -> Iterator[subprocess.Popen]:
    with output.open("wb") as file, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file) as process:
        try:
            yield process
        finally:
            process.kill()


def output_across_failovers(cluster: RunningCluster, command: list[str], output: Path) -> list[str]:
    """Run a program through all failovers, end its input, and return the lines that it has printed."""
    with running(command, output) as process:

        def count_lines() -> int:
            assert process.poll() is None, "the program has failed"
            return output.read_text(encoding="utf-8").count("\n")

        fail_over(cluster, count_lines)
        process.stdin.close()
        assert process.wait(DEADLINE_S) == 0
    return output.read_text(encoding="utf-8").splitlines()


@KINDS
def test_celery_gets_every_result(make_cluster: MakeCluster, tmp_path: Path, plain: bool) -> None:
    """With shards, results are published on the second shard, so a failover may disconnect the client. Only
    then may the client poll for a result."""
    role = "client" if plain else "recovering-client"
    cluster = make_cluster(plain=True) if plain else make_cluster(shards=2)
    program = [sys.executable, "-P", str(matrix.HERE / "router_tasks.py")]
    with TemporaryRouter(cluster.launcher, *PATIENT) as router:
        url = "redis://{}:{}".format(*router.address)
        with running([*program, "worker", url], tmp_path / "worker.log"):
            results = output_across_failovers(cluster, [*program, role, url], tmp_path / "results")
    assert results == [str(2 * number) for number in range(len(results))]


@KINDS
def test_action_cable_gets_every_broadcast(make_cluster: MakeCluster, tmp_path: Path, plain: bool) -> None:
    probe = ["ruby", "-e", "require 'action_cable'; require 'redis'"]
    if shutil.which("ruby") is None or subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("needs Action Cable (Debian: apt-get install ruby-actioncable ruby-redis)")
    cluster = make_cluster(plain=True) if plain else make_cluster(shards=2)
    with TemporaryRouter(cluster.launcher, *PATIENT) as router:
        command = [
            "ruby",
            str(matrix.HERE / "ruby" / "action_cable.rb"),
            "redis://{}:{}".format(*router.address),
        ]
        *received, last = output_across_failovers(cluster, command, tmp_path / "received")
    assert received == [str(number) for number in range(int(last.removeprefix("sent ")))]


def test_messages_of_scripts_and_transactions_arrive_once_with_users_and_tls(
    make_cluster: MakeCluster,
) -> None:
    cluster, password = make_cluster(plain=True, tls=True), hashlib.sha256(b"secret").hexdigest()
    reader = {
        "name": "reader",
        "rules": "&news &n* +subscribe +psubscribe +ssubscribe",
        "passwords": [password],
    }
    change_access(cluster.launcher, "user create", reader | {"name": "app", "rules": "~* &* +@all"})
    change_access(cluster.launcher, "user create", reader)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    options = {"password": "secret", "ssl": True, "ssl_ca_certs": authority, "socket_timeout": DEADLINE_S}
    with TemporaryRouter(cluster.launcher, *PATIENT) as router, ThreadPoolExecutor() as pool:
        subscribers = []
        for address in [router.address, *cluster.addresses]:
            for protocol, command in [
                (2, "subscribe"),
                (3, "psubscribe"),
                (3, "ssubscribe"),
                (2, "psubscribe"),
            ]:
                messages = plain_client(
                    cluster, address, username="reader", protocol=protocol, **options
                ).pubsub()
                getattr(messages, command)("n*" if command == "psubscribe" else "news")
                assert messages.get_message(timeout=DEADLINE_S)["type"] == command
                subscribers.append((address, messages))
        app, sent, is_over = plain_client(cluster, router.address, username="app", **options), [], Event()
        script = "redis.call('PUBLISH', 'news', ARGV[1]) redis.call('SPUBLISH', 'news', ARGV[1])"

        def publish() -> None:
            while not is_over.wait(0.01):
                text = b"%d" % len(sent)
                if len(sent) % 2:
                    app.eval(script, 0, text)
                else:
                    app.pipeline().publish("news", text).publish("other", "x").spublish(
                        "news", text
                    ).execute()
                sent.append(text)

        def count_sent() -> int:
            assert not publishing.done(), publishing.exception()
            return len(sent)

        publishing = pool.submit(publish)
        try:
            fail_over(cluster, count_sent)
        finally:
            is_over.set()
        publishing.result()
        alive = [router.address, *(address for address in cluster.addresses if is_listening(address))]
        survivors = [messages for address, messages in subscribers if address in alive]
        assert len(survivors) == 12
        for messages in survivors:
            assert [messages.get_message(timeout=DEADLINE_S)["data"] for _ in sent] == sent

        change_access(cluster.launcher, "user update", reader | {"rules": "&other +subscribe"})
        for messages in survivors:
            with pytest.raises(redis.ConnectionError):
                messages.connection.read_response(push_request=True)


def is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0
