"""A node that cannot start the data thread, as on macOS, runs the same turns on its event loop."""

import pytest

from azimuth.cluster import native
from tests.e2e.raw import Connection
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.feature("install"),
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

WITHOUT_EVENTFD = """
import errno, os
def refuse(*_):
    raise OSError(errno.ENOSYS, "Function not implemented")
os.eventfd = refuse
"""
LARGE = bytes(range(256)) * (12 << 10)  # more than the sockets in memory hold


def test_commands_run_in_c_at_the_primary_and_at_a_follower(make_cluster, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_EVENTFD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    cluster = make_cluster(plain=True)
    primary = cluster.primary()
    follower = next(node for node in cluster.launcher.node_ids() if node != primary)
    for node in (primary, follower):
        assert "no_client_thread" in cluster.launcher.log_path(node).read_text()
        client, consumer = Connection(cluster.address(node)), cluster.node_client(node).connection_pool
        assert [client.call("INCR", node) for _ in range(50)] == list(range(1, 51))
        assert client.call("SET", "large", LARGE) == b"OK" and client.call("GET", "large") == LARGE
        assert client.call("WATCH", "k") == client.call("MULTI") == b"OK"
        assert client.call("ECHO", "in Python") == b"QUEUED" and client.call("EXEC") == [b"in Python"]
        last = Connection(cluster.address(node))
        for command in [("GET", "large")] * 4 + [("QUIT",)]:
            last.send(*command)
        assert [last.read() == LARGE for _ in range(4)] == [True] * 4 and last.read() == b"OK"
        blocked = consumer.get_connection()
        blocked.send_command("BLPOP", "jobs", 0)
        wait_until(
            lambda: b"blocked_clients:1" in Connection(cluster.address(primary)).call("INFO"), "blocked"
        )
        assert client.call("RPUSH", "jobs", "job") == 1 and len(blocked.read_response()) == 2
    assert cluster.node_client(primary).info("everything")["native_commands"] >= 100
