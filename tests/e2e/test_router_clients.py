"""Lists, counts and the idle timeout show a router's clients as a stock server shows its own."""

import hashlib
from contextlib import ExitStack

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("plain", [True, False], ids=["plain", "sharded"])
def test_each_client_counts_once_at_every_router_with_tls_and_users(make_cluster, plain) -> None:
    cluster = make_cluster(plain=True, tls=True) if plain else make_cluster(shards=2, tls=True)
    user = {"name": "app", "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, "user create", user)
    options = {"username": "app", "password": "secret", "socket_timeout": DEADLINE_S, "ssl": True}
    options["ssl_ca_certs"] = str(cluster.launcher.directory / "tls" / "ca.crt")
    with ExitStack() as stack:
        routers = [stack.enter_context(TemporaryRouter(cluster.launcher)) for _ in range(2)]

        def connect(router, name):
            client = plain_client(cluster, router.address, client_name=name, **options)
            connection = client.connection_pool.get_connection()
            stack.callback(client.close)
            return connection

        def call(connection, *words):
            connection.send_command(*words)
            return connection.read_response()

        idle, watching, blocked, listener = (
            connect(routers[0], name) for name in ("idle", "watching", "blocked", "listener")
        )
        for connection in (idle, watching, blocked, listener):
            call(connection, "DBSIZE")  # reaches every shard
        call(watching, "WATCH", "key")
        call(idle, "XADD", "stream", "1-1", "n", "1")
        call(idle, "XSETID", "stream", "9-9")
        blocked.send_command("XREAD", "BLOCK", 0, "STREAMS", "stream", "$")
        listener.send_command("SUBSCRIBE", "news")
        asker = plain_client(cluster, routers[1].address, client_name="asker", **options)
        stack.callback(asker.close)

        def counts():
            info = asker.info("clients")
            assert not [field for field in info if field.startswith("forwarder")]
            return [info[f"{kind}_clients"] for kind in ("connected", "blocked", "pubsub", "watching")]

        wait_until(lambda: counts() == [5, 1, 1, 1], "each client counts once")
        listed = sorted((one["name"], one["flags"]) for one in asker.client_list())
        assert listed == [
            ("asker", "N"),
            ("blocked", "b"),
            ("idle", "N"),
            ("listener", "P"),
            ("watching", "N"),
        ]
        assert asker.pubsub_numsub("news") == [(b"news", 1)]
        assert b"connected_clients:5\r" in call(idle, "INFO", "clients")

        def has_closed_idle_client():
            call(watching, "PING")
            return counts()[0] == 4

        asker.config_set("timeout", 3)
        wait_until(has_closed_idle_client, "the idle client is closed")
        with pytest.raises(redis.ConnectionError):
            idle.read_response()
        call(watching, "MULTI"), call(watching, "SET", "key", "1")
        assert call(watching, "EXEC") == [b"OK"]

        # `$` meant 9-9, so a new stream's lower entries are old.
        asker.delete("stream")
        for entry in ("5-5", "10-0"):
            asker.xadd("stream", {"n": 1}, entry)
        assert "5-5" not in (reply := repr(blocked.read_response())) and "10-0" in reply
