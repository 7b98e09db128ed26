"""Client-side caches behind a router that is paused during a failover, with TLS and a user."""

import hashlib
import signal
from contextlib import ExitStack

import psutil
import pytest
import redis
import valkey

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.support.programs import azimuth
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e
PATIENT = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")


class Tracker:
    """A connection that collects its invalidations."""

    def __init__(self, address, options, *commands, protocol=3):
        self.invalidations = []
        kind = redis.SSLConnection if options else redis.Connection
        self._connection = kind(host=address[0], port=address[1], protocol=protocol, **options)
        self._connection.connect()
        if protocol == 3:
            self._connection._parser.set_invalidation_push_handler(self._on_push)
        self.replies = [self.call(command) for command in commands]

    def call(self, command):
        self._connection.send_command(*command.split())
        return self._connection.read_response(push_request=command.startswith("SUBSCRIBE"))

    def _on_push(self, message):
        self.invalidations.append(message[1])

    def poll(self):
        """Read what has arrived, and return the keys that were named, with None for a null invalidation."""
        while self._connection.can_read(0.01):
            message = self._connection.read_response(push_request=True)
            if message and message[0] == b"message":
                self.invalidations.append(message[2])
        return {key for keys in self.invalidations for key in keys or [None]}

    def has_ended(self):
        """Return whether the server has closed the connection."""
        try:
            self.poll()
        except redis.ConnectionError:
            return True
        return False


@pytest.mark.parametrize("plain", [True, False], ids=["plain", "sharded"])
def test_caches_are_invalidated_behind_a_router_that_was_paused_during_a_failover(make_cluster, plain):
    cluster = make_cluster(plain=True, tls=True) if plain else make_cluster(shards=2, tls=True)
    user = {"name": "app", "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, "user create", user)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    options = {"username": "app", "password": "secret", "ssl_ca_certs": authority}
    options["socket_timeout"] = DEADLINE_S
    with ExitStack() as stack:
        paused = stack.enter_context(TemporaryRouter(cluster.launcher, *PATIENT))
        closing = stack.enter_context(TemporaryRouter(cluster.launcher, *PATIENT, "--lost-tracking", "close"))
        writer = plain_client(cluster, closing.address, ssl=True, **options)
        writer.mset({"i:{b}": 1, "late{b}": 1})  # in the first shard

        stock, names_only = (
            valkey.Valkey(*paused.address, ssl=True, protocol=3, cache_enabled=True, **options)
            for _ in range(2)
        )
        for client in stock, names_only:
            assert [client.get("i:{b}"), client.get("late{b}")] == [b"1", b"1"]
        (connection,) = names_only.connection_pool._available_connections
        assert connection.client_cache.get(("GET", "i:{b}")) == b"1"
        connection.client_cache.flush = lambda: None  # like the caches of Lettuce, Redisson and redis-rs
        like_juicefs = "CLIENT TRACKING ON BCAST PREFIX i: PREFIX d:", "SUBSCRIBE __redis__:invalidate"
        broadcast = Tracker(paused.address, options, *like_juicefs)
        opt_in = Tracker(
            paused.address,
            options,
            "CLIENT TRACKING ON OPTIN",
            "GET other",
            "CLIENT CACHING YES",
            "GET i:{b}",
        )
        closed = Tracker(closing.address, options, *like_juicefs)
        if plain:  # a router with shards refuses REDIRECT
            target = Tracker(paused.address, options, "CLIENT ID", like_juicefs[1], protocol=2)
            redirect = f"CLIENT TRACKING ON REDIRECT {target.replies[0]}"
            reader = Tracker(paused.address, options, redirect, "GET i:{b}", protocol=2)

        process = psutil.Process(paused.program.pid)
        process.send_signal(signal.SIGSTOP)
        try:
            cluster.kill_az(cluster.az_of(cluster.primary()))
            writer.mset({"i:{b}": 2, "unrelated{b}": 2})
        finally:
            process.send_signal(signal.SIGCONT)

        wait_until(lambda: broadcast.poll() == {None, b"i:{b}"}, "BCAST names the changed key")
        wait_until(lambda: opt_in.poll() == {None, b"i:{b}"}, "OPTIN names the cached key")
        writer.set("late{b}", 2)  # the new primary does not know that it was read
        for client in stock, names_only:
            wait_until(
                lambda c=client: [c.get("i:{b}"), c.get("late{b}")] == [b"2", b"2"], "the cache is fresh"
            )
        assert names_only.connection_pool._available_connections == [connection] and not broadcast.has_ended()
        wait_until(closed.has_ended, "the option closes the connection")
        if plain:
            wait_until(lambda: None in target.poll(), "the target of REDIRECT gets a null")
            wait_until(reader.has_ended, "its reader is disconnected")
        assert paused.bugs() == closing.bugs() == []


def test_nodes_with_the_option_close_only_their_own_tracking_clients(make_cluster):
    cluster = make_cluster(plain=True)
    azimuth(cluster, "down")
    config = cluster.launcher.directory / "cluster.toml"
    config.write_text('lost_tracking = "close"\n' + config.read_text())
    cluster.again()
    with TemporaryRouter(cluster.launcher, *PATIENT) as router:
        tracking = "CLIENT TRACKING ON", "GET k", "GET k"
        direct = [Tracker(address, {}, *tracking) for address in cluster.addresses]
        others = [Tracker(router.address, {}, *tracking), Tracker(cluster.addresses[0], {}, "GET k")]
        azimuth(cluster, "failover", "0001")
        wait_until(lambda: all(one.has_ended() for one in direct), "the leader's and followers' are closed")
        assert [one.call("GET k") for one in others] == [None, None]
