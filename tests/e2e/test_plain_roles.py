"""Clients that look for the leader of a plain cluster find one, and others can use any node."""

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
