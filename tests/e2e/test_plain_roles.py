"""Clients that look for the leader of a plain cluster find one, and others can use any node."""

from contextlib import ExitStack

import pytest
import redis

pytestmark = pytest.mark.e2e


def test_info_replication_names_one_master_except_to_libraries_that_would_refuse_a_replica(make_cluster):
    cluster = make_cluster(shards=1, plain=True)
    leader = cluster.primary()
    for node in cluster.launcher.node_ids():
        with redis.Redis(*cluster.address(node)) as client:
            assert client.set("key", node) and client.info()["role"] == "master"
            for told in client.info("replication"), client.pipeline().info("replication").execute()[0]:
                assert told["role"] == ("master" if node == leader else "slave")
                if node != leader:
                    assert (told["master_host"], told["master_port"]) == cluster.address(leader)
                    assert (told["master_link_status"], told["connected_slaves"]) == ("up", 0)
            for library in ("GlidePy", "SE.Redis"):
                client.client_setinfo("LIB-NAME", library)
                assert client.info("replication")["role"] == "master"


def test_client_that_polls_the_roles_can_lock_and_unlock_across_a_failover(make_cluster):
    """Send what Redisson's replicated mode sends: INFO REPLICATION, and each script of a lock with WAIT."""
    cluster = make_cluster(shards=1, plain=True)

    def run_at_master(nodes, script):
        with ExitStack() as stack:
            clients = [stack.enter_context(redis.Redis(*cluster.address(node))) for node in nodes]
            infos = [(client, client.info("REPLICATION")) for client in clients]
            [(master, info)] = [(client, info) for client, info in infos if info["role"] == "master"]
            pipeline = master.pipeline(transaction=False).eval(script, 1, "lock")
            result, synced = pipeline.wait(info["connected_slaves"], 10_000).execute()
            assert synced >= info["connected_slaves"]
            return result

    nodes, leader = cluster.launcher.node_ids(), cluster.primary()
    assert run_at_master(nodes, "return redis.call('hincrby', KEYS[1], 'thread', 1)") == 1
    cluster.kill_az(cluster.az_of(leader))
    cluster.primary(but=leader)
    unlock = "redis.call('publish', 'unlocked', 0) return redis.call('del', KEYS[1])"
    assert run_at_master(set(nodes) - {leader}, unlock) == 1
    cluster.start_az(cluster.az_of(leader))
    cluster.wait_caught_up()
    assert run_at_master(nodes, "return redis.call('exists', KEYS[1])") == 0


async def test_glide_writes_through_a_single_follower(make_cluster):
    glide = pytest.importorskip("glide")
    cluster = make_cluster(shards=1, plain=True)
    follower = min(set(cluster.launcher.node_ids()) - {cluster.primary()})
    configuration = glide.GlideClientConfiguration(
        [glide.NodeAddress(*cluster.address(follower))], request_timeout=10_000
    )
    client = await glide.GlideClient.create(configuration)
    try:
        assert await client.set("key", "value") == "OK"
    finally:
        await client.close()
