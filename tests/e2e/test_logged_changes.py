"""With TLS, users and a router, a failover keeps what scripts have written and what consumers have read."""

import pytest
import redis

from azimuth.cluster.live.router import TemporaryRouter
from tests.support.programs import run_azimuth

pytestmark = pytest.mark.e2e

PASSWORD = "a password of more than sixteen characters"
LIBRARY = """#!lua name=lib
local function run(...) return server.pcall(...) end
redis.register_function('run', function(keys, args) return run(args[1], keys[1], args[2]) end)"""


@pytest.mark.parametrize("plain", [False, True], ids=["three shards", "plain"])
def test_hidden_calls_and_delivery_counts_survive_a_failover(make_cluster, plain):
    cluster = make_cluster(shards=1 if plain else 3, plain=plain, tls=True)
    launcher = cluster.launcher
    words = ("user", "create", "app", "--access", "~* +@all -@dangerous", "--password-file", "-")
    done = run_azimuth(launcher.directory, *words, stdin=PASSWORD)
    assert done.returncode == 0, done.stderr
    options = {"username": "app", "password": PASSWORD, "ssl": True, "ssl_cert_reqs": "none"}
    with TemporaryRouter(launcher) as router, redis.Redis(*router.address, **options) as client:
        unlogged = client.register_script("redis[ARGV[1]](0) return redis.call('SET', KEYS[1], 'new')")
        assert unlogged(["{b}key"], ["set_repl"]) == b"OK"
        if not plain:
            client.function_load(LIBRARY)
            with pytest.raises(redis.ResponseError, match="only database 0"):
                client.fcall("run", 1, "{b}key", "MOVE", 1)
        client.xgroup_create("{b}jobs", "group", mkstream=True)
        job = client.xadd("{b}jobs", {"kind": "poison"})
        first = client.xreadgroup("group", "worker", {"{b}jobs": ">"})
        assert client.xreadgroup("group", "worker", {"{b}jobs": 0}) == first
        assert client.xreadgroup("group", "worker", {"{b}jobs": 0}, block=1000) == first
        assert client.pipeline().xreadgroup("group", "worker", {"{b}jobs": 0}).execute() == [first]

        done = run_azimuth(launcher.directory, "failover", "0001")  # it has the slot of {b}
        assert done.returncode == 0, done.stderr
        assert client.get("{b}key") == b"new"
        (pending,) = client.xpending_range("{b}jobs", "group", "-", "+", 1)
        assert (pending["message_id"], pending["times_delivered"]) == (job, 4)
