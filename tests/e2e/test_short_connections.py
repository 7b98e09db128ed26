"""On a real primary, the data thread accepts, logs in and closes short connections without a session."""

import socket
import ssl

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.protocol.resp import encode_command
from tests.support.programs import run_azimuth
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif(not native.HAS_TLS, reason="the native path is not built, or cannot use TLS"),
]

PASSWORD = "a-password-of-some-length"
REQUEST = (f"AUTH app {PASSWORD}", "CLIENT SETINFO LIB-NAME lib", "GET k")
CONNECTIONS = 100


class Connection:
    def __init__(self, address, context, source="127.0.0.1"):
        self.socket = socket.create_connection(address, DEADLINE_S, (source, 0))
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_hostname=address[0])
        self._replies = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._replies.close()
        self.socket.close()

    def call(self, command):
        self.socket.sendall(encode_command(command.encode().split()))
        line = self._replies.readline().decode().strip()
        return self._replies.read(int(line[1:]) + 2).decode() if line[0] == "$" and line != "$-1" else line

    def info(self):
        return dict(line.split(":", 1) for line in self.call("INFO everything").splitlines() if ":" in line)


@pytest.mark.parametrize("tls", [False, True], ids=["TCP", "TLS"])
def test_repeated_connections_need_no_python(tls, make_cluster):
    cluster = make_cluster(shards=1, replicas=0, tls=tls)
    launcher, address = cluster.launcher, cluster.address(cluster.primary())
    words = ("user", "create", "app", "--access", "~* &* +@all", "--password-file", "-")
    run_azimuth(launcher.directory, *words, stdin=PASSWORD).check_returncode()
    context = None
    if tls:
        context = ssl.create_default_context(cafile=launcher.config.tls_in(launcher.directory) / "ca.crt")

    def request(source="127.0.0.1"):
        with Connection(address, context, source) as connection:
            assert [connection.call(command) for command in REQUEST] == ["+OK", "+OK", "$-1"]

    with Connection(address, context) as admin:
        assert [admin.call(command) for command in REQUEST] == ["+OK", "+OK", "$-1"]
        before = admin.info()
        for number in range(CONNECTIONS):
            request("127.0.0.2" if number == CONNECTIONS // 2 else "127.0.0.1")  # Python must see a new host
        wait_until(lambda: admin.info()["connected_clients"] == "1", "the connections are closed")
        after = admin.info()
        growth = {
            name: int(after[name]) - int(before[name])
            for name in ("total_connections_received", "native_commands")
        }
        assert growth["total_connections_received"] == CONNECTIONS
        assert growth["native_commands"] > 2.5 * CONNECTIONS  # a sweep may give a client a session

        with Connection(address, context) as idle:
            assert idle.call(REQUEST[0]) == "+OK"
            listed = admin.call("CLIENT LIST ADDR {}:{}".format(*idle.socket.getsockname()))
            assert " user=app " in listed and " cmd=auth " in listed
        with Connection(address, context) as stranger:
            assert stranger.call("GET k").startswith("-NOAUTH")
            assert stranger.call(REQUEST[0] + "x").startswith("-WRONGPASS")
