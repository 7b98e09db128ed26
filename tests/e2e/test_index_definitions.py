"""Search and the consistency check on real nodes, from creating an index to dropping it."""

import struct

import pytest

from azimuth.cluster.search.queries.document_deletion import VECTORS_DELETED_AT_ONCE
from tests.e2e.sabotage import wait_for_repair, write_on_replica_only
from tests.support.migration import Migration
from tests.support.modules import SEARCH, needs_modules
from tests.support.programs import run_azimuth
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, needs_modules]
CREATE = "FT.CREATE i PREFIX 1 doc: SCHEMA n NUMERIC v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"


def check(cluster, *options):
    return run_azimuth(cluster.launcher.directory, "check", *options)


@pytest.mark.feature("use/search")
def test_vectors_of_two_shards_are_found_and_deleted_with_their_index(make_cluster):
    cluster, count = make_cluster(shards=2, modules=(SEARCH,)), 6 * VECTORS_DELETED_AT_ONCE
    with cluster.client() as client, cluster.node_client(cluster.launcher.node_ids()[0]) as node:
        node.execute_command(*CREATE.split())
        pipeline = client.pipeline()
        for number in range(count):
            pipeline.hset(f"doc:{number}", mapping={"n": number, "v": struct.pack("f", number)})
        pipeline.set("other", 1).execute()
        found = node.ft("i").search("@n:[10 +inf]")
        assert found.total == count - 10
        node.execute_command("FT.DROPINDEX", "i", "DD")
        assert node.execute_command("FT._LIST") == []
        assert sum(client.exists(f"doc:{number}") for number in range(count)) == 0 and client.exists("other")
    assert check(cluster).returncode == 0


def test_check_names_a_key_and_an_index_that_differ_until_they_are_repaired(make_cluster):
    cluster = make_cluster(shards=1, plain=True, modules=(SEARCH,))
    primary = cluster.primary()
    victim = next(node for node in cluster.launcher.node_ids() if node != primary)
    with cluster.node_client(primary) as client:
        client.execute_command(*CREATE.split())
        client.set("i", 100)
        assert check(cluster).returncode == 0

        write_on_replica_only(cluster, victim, "SET", "i", 99)
        write_on_replica_only(cluster, victim, *["FT.ALTER", "i", "SCHEMA", "ADD", "t", "TEXT"])
        done = check(cluster)
        assert done.returncode == 1 and "1 key and 1 index definition" in done.stdout
        assert f'index "i" has another definition on {victim} than on {primary}' in done.stdout

        assert '"i"' in cluster.overview()["reason"]
    wait_for_repair(cluster, victim)
    assert check(cluster).returncode == 0
    assert 'index "i"' not in (cluster.overview()["reason"] or "")
    wait_until(lambda: cluster.overview()["verdict"] == "ok", "status is ok")


def test_migration_does_not_start_beside_an_index_or_a_dictionary(make_cluster):
    migration = Migration(make_cluster(plain=True, modules=(SEARCH,)))
    with migration.primary_client() as client, source_server(valkey_binary()) as source:
        client.execute_command(*CREATE.split())
        assert "the search index 'i'" in migration.fail("start", source.url)
        client.execute_command("FT.DROPINDEX", "i")
        client.execute_command("FT.DICTADD", "words", "one")
        assert "the search dictionary 'words'" in migration.fail("start", source.url)
        client.flushall()
        migration.succeed("start", source.url)
