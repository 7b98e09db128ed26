"""Tests of users on real nodes: their permissions apply on every node and survive crashes."""

import hashlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import psutil
import pytest
import redis
from redis.exceptions import AuthenticationError, NoPermissionError

from azimuth.cluster.control.local.processes import is_alive
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.secrets_on_disk import SECRET, files_below
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]


def connected(
    cluster: RunningCluster, node: str, user: str | None, password: str = SECRET, protocol: int = 2
) -> redis.Redis:
    spec = cluster.launcher.node(node)
    return redis.Redis(
        host=spec.host, port=spec.port, username=user, password=password if user else None,
        socket_timeout=DEADLINE_S, decode_responses=True, protocol=protocol, retry=NO_RETRY,
    )  # fmt: skip


def command_lines(cluster: RunningCluster) -> str:
    alive = [member.pid for member in cluster.members() if is_alive(member)]
    return " ".join(word for pid in alive for word in psutil.Process(pid).cmdline())


@pytest.mark.story
def test_users_can_log_in_on_every_node_with_only_their_permissions(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2)
    nodes = cluster.launcher.node_ids()
    anonymous = connected(cluster, nodes[0], None)
    assert anonymous.ping()

    rights = "~app:* +@read +@write +@connection +@transaction +cluster"
    created = ("user", "create", "app", "--access", rights, "--password-file", "-")
    azimuth(cluster, *created, stdin=SECRET)
    with pytest.raises(redis.exceptions.ConnectionError):  # the anonymous client is disconnected
        anonymous.ping()
    for node in nodes:
        with pytest.raises(AuthenticationError):
            connected(cluster, node, None).ping()
        with pytest.raises(AuthenticationError):
            connected(cluster, node, "app", "another-password-16").ping()
        with connected(cluster, node, "app") as client:
            assert client.ping()
            with pytest.raises(NoPermissionError):
                client.execute_command("ACL", "WHOAMI")  # answered by the front, decided by the engine
    check_rights(cluster, "app")

    # Kill every process. The engines lose their users, but the log keeps them.
    cluster.launcher.kill(nodes)
    cluster.launcher.start(nodes)
    cluster.launcher.wait_serving(nodes)
    check_rights(cluster, "app")
    azimuth(cluster, "user", "update", "app", "--access", rights.replace(" +@write", ""))
    with cluster.client(username="app", password=SECRET) as client, pytest.raises(NoPermissionError):
        client.set(f"app:{{{tag_of(cluster)}}}", "x")

    assert SECRET not in command_lines(cluster)
    for path in files_below(cluster.launcher.directory):
        with suppress(FileNotFoundError):  # a temporary file that has been renamed
            assert SECRET.encode() not in path.read_bytes(), path
    assert SECRET not in azimuth(cluster, "status", "--json")


@pytest.mark.nightly
def test_concurrent_users_keep_their_own_permissions_and_replies(make_cluster: MakeCluster) -> None:
    """The simple commands of all clients share one connection to the engine."""
    cluster = make_cluster(shards=1)
    for name, access in (
        ("all", "~* +@all"),
        ("reader", "~* +@read +ping"),
        ("mine", "~mine* +@all"),
        ("gone", "~* +@all"),
    ):
        azimuth(cluster, "user", "create", name, "--access", access, "--password-file", "-", stdin=SECRET)
    clients = {
        (name, protocol): connected(cluster, cluster.primary(), name, protocol=protocol)
        for name in ("all", "reader", "mine", "gone")
        for protocol in (2, 3)
    }
    clients["all", 2].hset("yours", mapping={"a": "1"})
    clients["all", 2].hset("mine", mapping={"a": "1"})
    for client in clients.values():
        client.ping()
    done_all, refused = ["dict", "int", "ResponseError"], ["NoPermissionError"]  # ZADD fails on a hash
    expected = {
        "all": done_all * 2,
        "reader": ["dict", *refused * 2] * 2,
        "mine": [*refused * 3, *done_all],
    }
    wrong: list[object] = []

    def talk(name: str, protocol: int) -> None:
        client = clients[name, protocol]
        for number in range(300):
            replies = client.pipeline(transaction=False)
            for key in ("yours", "mine"):
                replies.hgetall(key).hset(key, "a", "1").execute_command("ZADD", key, "nx", number, "x")
            said = [type(reply).__name__ for reply in replies.execute(raise_on_error=False)]
            if said != expected[name]:
                wrong.append((name, protocol, number, said))
                return

    with ThreadPoolExecutor() as pool:
        talking = [pool.submit(talk, *client) for client in clients if client[0] != "gone"]
        azimuth(cluster, "user", "delete", "gone")  # no other client notices
        for each in talking:
            each.result()
    assert wrong == []
    with pytest.raises(redis.exceptions.ConnectionError):
        clients["gone", 3].get("yours")


def tag_of(cluster: RunningCluster) -> str:
    """Return a hash tag that belongs to the first shard."""
    shard = cluster.launcher.topology.shards[0]
    owned = (f"t{n}" for n in range(1000))
    return next(
        tag for tag in owned if cluster.launcher.topology.shard_of_slot(key_slot(tag.encode())) is shard
    )


def test_acl_getuser_reports_the_clusters_users(make_cluster: MakeCluster) -> None:
    """This also works on replicas and in both protocols, but only for users with the permission."""
    cluster = make_cluster()
    for name, access in (("chief", "+@all ~a:* %R~b (+get ~c)"), ("app", "~* +get")):
        created = ("user", "create", name, "--access", access, "--password-file", "-")
        azimuth(cluster, *created, stdin=SECRET)
    for node in cluster.launcher.node_ids():
        for protocol in (2, 3):
            with connected(cluster, node, "chief", protocol=protocol) as client:
                found = client.acl_getuser("chief")
                assert "on" in found["flags"] and "nopass" not in found["flags"]
                assert found["passwords"] == [hashlib.sha256(SECRET.encode()).hexdigest()]
                assert found["categories"] == ["+@all"]
                assert found["keys"] == ["~a:*", "%R~b"]
                assert [dict_of(each)["keys"] for each in found["selectors"]] == ["~c"]
                assert client.acl_getuser("default") is None
        with connected(cluster, node, "app") as client, pytest.raises(NoPermissionError):
            client.acl_getuser("app")


def test_subscriber_that_loses_access_to_a_channel_is_disconnected(make_cluster: MakeCluster) -> None:
    """Valkey does the same, because a subscriber that kept waiting would never learn why no messages
    arrive."""
    cluster = make_cluster()
    rights = "+@all ~* &news* &other*"
    azimuth(cluster, "user", "create", "app", "--access", rights, "--password-file", "-", stdin=SECRET)
    for node in cluster.launcher.node_ids():
        for protocol in (2, 3):
            azimuth(cluster, "user", "update", "app", "--access", rights)
            with connected(cluster, node, "app", protocol=protocol) as client, client.pubsub() as subscriber:
                subscriber.subscribe("news", "other")
                heard = [subscriber.get_message(timeout=DEADLINE_S) for _ in range(2)]
                assert [each["type"] for each in heard if each] == ["subscribe", "subscribe"]
                azimuth(cluster, "user", "update", "app", "--access", "+@all ~* &other*")
                with pytest.raises(redis.exceptions.ConnectionError):
                    subscriber.connection.read_response(timeout=DEADLINE_S)


def dict_of(fields: Any) -> Any:
    return fields if isinstance(fields, dict) else dict(zip(fields[::2], fields[1::2], strict=True))


def check_rights(cluster: RunningCluster, user: str) -> None:
    key, foreign = f"app:{{{tag_of(cluster)}}}", f"other:{{{tag_of(cluster)}}}"
    wait_until(lambda: accepted(cluster, user, key), "a write of the user is acknowledged")
    with cluster.client(username=user, password=SECRET) as client:
        assert client.get(key) == "1"
        for refused in (("GET", foreign), ("PUBLISH", "channel", "x")):
            with pytest.raises(NoPermissionError):
                client.execute_command(*refused)
        pipeline: Any = client.pipeline(transaction=True)
        pipeline.watch(key)
        pipeline.multi()
        pipeline.set(key, "2")
        pipeline.set(foreign, "2")
        with pytest.raises(redis.RedisError):
            pipeline.execute()
        assert client.get(key) == "1", "half of a transaction was executed"


def accepted(cluster: RunningCluster, user: str, key: str) -> bool:
    try:
        with cluster.client(username=user, password=SECRET) as client:
            return bool(client.set(key, "1"))
    except redis.RedisError:
        return False


def test_invalid_user_command_gives_a_one_line_error_and_changes_nothing(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1)
    for words, complaint in (
        (("user", "create", "eve", "--no-password", "--access", "+@nonsense"), "Unknown command or category"),
        (("user", "create", "eve", "--password-file", "-"), "a password has 16 to 128 characters"),
        (("user", "create", "eve"), "there is no terminal to ask"),
        (("acl", "apply", "nobody"), "there is no ACL nobody"),
    ):
        ended = run_azimuth(cluster, *words, stdin="short")
        assert ended.returncode in (1, 2)
        assert complaint in ended.stderr
        assert ended.stderr.count("\n") == 1
    assert '"users": []' in azimuth(cluster, "user", "list", "--json")
    with connected(cluster, cluster.primary(), None) as client:
        assert client.ping()
