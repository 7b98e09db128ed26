"""Tests that FUNCTION LOAD reaches every node from any kind of client, also while a zone is down."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Event

import pytest
import redis
from redis.exceptions import OutOfMemoryError, ResponseError

from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]
CODE = "#!lua name=mylib\nredis.register_function('{}', function(keys, args) return '{}' end)"


def at(cluster: RunningCluster, node: str) -> redis.Redis:
    spec = cluster.launcher.node(node)
    return redis.Redis(host=spec.host, port=spec.port, decode_responses=True, socket_timeout=DEADLINE_S)


def answers(cluster: RunningCluster, name: str) -> set[object]:
    """Call a function on each primary and return the results. An error counts as its first word."""
    found: set[object] = set()
    for shard in cluster.launcher.topology.shards:
        with at(cluster, cluster.primary(shard.id)) as client:
            try:
                found.add(client.fcall(name, 0))
            except ResponseError as error:
                found.add(str(error).split()[0])
    return found


@pytest.mark.feature("reference/commands")
def test_function_load_reaches_all_shards_from_one_node_or_a_cluster_client(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(shards=3)
    first = cluster.primary(cluster.launcher.topology.shards[0].id)
    with at(cluster, first) as client:
        assert client.function_load(CODE.format("hello", "1")) == "mylib"
        assert answers(cluster, "hello") == {"1"}
        for node in cluster.launcher.node_ids():  # replicas as well
            with at(cluster, node) as other:
                assert other.execute_command("FUNCTION", "LIST") != []
        with pytest.raises(ResponseError, match="already exists"):
            client.function_load(CODE.format("hello", "1"))
        assert client.function_delete("mylib")
        assert answers(cluster, "hello") == {"Function"}  # "Function not found"

    spec = cluster.launcher.node(first)
    with redis.RedisCluster(host=spec.host, port=spec.port, decode_responses=True) as client:
        client.function_load(CODE.format("hello", "2"))
        assert answers(cluster, "hello") == {"2"}
        with pytest.raises(ResponseError, match="already exists"):
            client.function_load(CODE.format("hello", "2"))
        client.function_load(CODE.format("hello", "3"), replace=True)
        assert answers(cluster, "hello") == {"3"}

    zone = cluster.launcher.node(cluster.primary(cluster.launcher.topology.shards[1].id)).az
    cluster.launcher.kill([node.id for node in cluster.launcher.topology.nodes if node.az == zone])
    survivor = next(
        node for node in cluster.launcher.topology.nodes if node.az != zone and not node.journal_only
    )

    def loaded() -> bool:
        shard = next(shard for shard in cluster.launcher.topology.shards if survivor.shard == shard.id)
        with at(cluster, cluster.primary(shard.id)) as client:
            try:
                return bool(client.function_load(CODE.format("hello", "4"), replace=True))
            except redis.RedisError:
                return False

    wait_until(loaded, "a library is loaded while a zone is away")
    assert answers(cluster, "hello") == {"4"}


def test_change_interrupted_by_the_loss_of_both_primaries_completes_by_itself(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(shards=2)
    first, second = (cluster.primary(shard.id) for shard in cluster.launcher.topology.shards)
    cluster.wait_caught_up()
    cluster.launcher.pause([second])
    with at(cluster, first) as client, at(cluster, first) as other:
        connection = client.connection_pool.get_connection()
        connection.send_command("FUNCTION", "LOAD", CODE.format("half", "1"))
        wait_until(lambda: other.function_list() != [], "the first shard has executed it")
        cluster.launcher.kill([first, second])
        connection.disconnect()
    wait_until(lambda: answers(cluster, "half") == {"1"}, "the second shard has it, too")


UNCHECKED = """#!lua name=unchecked
local function run(keys, args) return redis.call(args[1], keys[1]) end
redis.register_function{function_name='Reads', callback=run, flags={'no-writes'}}
redis.register_function{function_name='Frees', callback=run, flags={'allow-oom'}}"""


def write_until(stop: Event, client: redis.Redis) -> None:
    """Send pipelines of SET, and ignore their errors."""
    with client:
        while not stop.is_set():
            pipeline = client.pipeline(transaction=False)
            for _ in range(20):
                pipeline.set("refused", 1)
            with suppress(redis.RedisError):
                pipeline.execute()


def test_library_gets_its_checks_at_maxmemory_while_writes_stay_refused(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1)
    old, stop = cluster.primary(), Event()
    socket_path = cluster.launcher.node_directory(old) / "engine" / "engine.sock"
    with at(cluster, old) as client, redis.Redis(unix_socket_path=str(socket_path)) as engine:
        for number in range(8):  # without their checks, as an earlier release has stored them
            code = UNCHECKED.replace("unchecked", f"l{number}").replace("', callback", f"{number}', callback")
            engine.function_load(code)
        client.rpush("list", "a", "b", "c")
    azimuth(cluster, "parameters", "set", "maxmemory", "1")
    others = [node for node in cluster.launcher.node_ids() if node != old]
    with ThreadPoolExecutor(4) as pool, ExitStack() as stack:
        stack.callback(stop.set)
        for node in others * 2:
            pool.submit(write_until, stop, at(cluster, node))
        cluster.kill_az(cluster.az_of(old))
        client = stack.enter_context(at(cluster, cluster.primary(but=old)))
        assert cluster.try_until_acked(client, "FCALL", "reads1", "1", "list", "LLEN") == 3
        assert client.fcall("frees0", 1, "list", "LPOP") == "a"
        with pytest.raises(ResponseError, match=r"(?i)refused|not allowed|not supported"):
            client.fcall("frees2", 1, "list", "SELECT")
        with pytest.raises(OutOfMemoryError):
            client.set("refused", 1)
        assert not client.exists("refused")
