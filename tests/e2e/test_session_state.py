"""What a client has set up on its connection survives failovers and engine restarts."""

import hashlib
import os
import signal
from collections.abc import Callable
from contextlib import ExitStack, closing

import pytest

from tests.e2e.raw import Connection, code
from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

INCREMENT = "return redis.call('INCR', KEYS[1])"
EDITED = "return redis.call('GET', ARGV[1])"  # with several shards it gets a check of its key
PASSWORD = "a-password-of-some-length"


def digest(text: str) -> str:
    return hashlib.sha1(text.encode()).hexdigest()


def transaction(connection: Connection, *commands: tuple[str | int, ...]) -> object:
    for command in (("MULTI",), *commands):
        connection.call(*command)
    return connection.call("EXEC")


def restart_engine(cluster: RunningCluster, node: str) -> None:
    pid = cluster.engine_pid(node)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: cluster.engine_pid(node) not in (0, pid), "the engine is replaced")
    cluster.wait_caught_up()


def test_scripts_and_tracking_survive_in_a_plain_cluster(make_cluster: Callable[..., RunningCluster]) -> None:
    cluster = make_cluster(plain=True)
    for name, rights in (("app", "+@all -script"), ("admin", "+@all"), ("reader", "+@all -eval")):
        azimuth(
            cluster,
            "user",
            "create",
            name,
            "--access",
            f"~* {rights}",
            "--password-file",
            "-",
            stdin=PASSWORD,
        )
    with ExitStack() as stack:

        def connect(node: str, user: str) -> Connection:
            connection = stack.enter_context(closing(Connection(cluster.address(node))))
            wait_until(lambda: connection.call("AUTH", user, PASSWORD) == b"OK", "the node knows the user")
            return connection

        first = cluster.primary()
        second, third = (node for node in cluster.launcher.node_ids() if node != first)
        app, admin, reader = connect(second, "app"), connect(third, "admin"), connect(second, "reader")
        listener = connect(third, "admin")
        listener.call("HELLO", 3)
        assert listener.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "cached") == b"OK"
        assert transaction(app, ("EVAL", INCREMENT, 1, "n")) == [1]
        loaded = admin.call("SCRIPT", "LOAD", "return 7")
        assert code(reader.call("EVAL", "return 8", 0)) == "NOPERM"

        def assert_known(count: int) -> None:
            assert transaction(app, ("EVALSHA", digest(INCREMENT), 1, "n"), ("GET", "n"))[0] == count
            assert app.call("EVALSHA", loaded, 0) == 7
            assert admin.call("SCRIPT", "EXISTS", loaded, digest("return 8")) == [1, 0]

        azimuth(cluster, "failover", "0001")
        assert_known(2)
        assert listener.read() == listener.read() == [b"invalidate", None], "lost, and registered again"
        app.call("SET", "cached", 1)
        while (push := listener.read()) == [b"invalidate", None]:
            pass
        assert push == [b"invalidate", [b"cached"]]
        for node in cluster.launcher.node_ids():
            restart_engine(cluster, node)
        assert_known(3)
        if cluster.primary() != first:
            azimuth(cluster, "failover", "0001", "--to", first)
        assert_known(4)
        cluster.launcher.kill([first])
        before = cluster.primary(but=first)
        assert_known(5)

        azimuth(cluster, "failover", "0001")
        admin.send("SCRIPT", "FLUSH")
        admin.send("SCRIPT", "LOAD", "return 9")
        assert [admin.read(), admin.read()] == [b"OK", digest("return 9").encode()]
        assert code(app.call("EVALSHA", loaded, 0)) == "NOSCRIPT"
        azimuth(cluster, "failover", "0001")
        assert cluster.primary() == before, "its engine had the scripts"
        assert admin.call("SCRIPT", "EXISTS", loaded, digest(INCREMENT), digest("return 9")) == [0, 0, 1]


def test_scripts_survive_in_a_sharded_cluster(cluster: RunningCluster) -> None:
    first = cluster.primary("0001")
    with closing(Connection(cluster.address(first))) as old:
        assert old.call("EVAL", INCREMENT, 1, "b") == 1
        loaded = old.call("SCRIPT", "LOAD", EDITED)
        restart_engine(cluster, first)
        assert old.call("SCRIPT", "EXISTS", loaded, digest(INCREMENT)) == [1, 1]
        with closing(Connection(cluster.address(cluster.primary("0001")))) as new:
            assert transaction(new, ("EVALSHA", digest(INCREMENT), 1, "b"), ("EVALSHA", loaded, 0, "b")) == [
                2,
                b"2",
            ]
            assert "non local key" in str(new.call("EVALSHA", loaded, 0, "a"))
            assert new.call("SCRIPT", "FLUSH") == b"OK"
            assert code(new.call("EVALSHA", loaded, 0, "b")) == "NOSCRIPT"
        wait_until(lambda: old.call("SCRIPT", "EXISTS", loaded) == [0], "the flush has reached the replica")
