"""Identity tokens as the clients themselves make them, at a cluster that lets in no other client."""

import asyncio
import importlib
import json
from collections.abc import Callable
from typing import Any

import pytest
import redis
from redis.exceptions import RedisClusterException

from tests.e2e.conftest import RunningCluster
from tests.e2e.test_users import azimuth, done
from tests.runtime.security.test_iam import token

pytestmark = pytest.mark.e2e

REGION = "eu-west-1"


class Signing(redis.CredentialProvider):
    """For redis-py, as AWS shows it: a new token for each connection."""

    def __init__(self, key: dict[str, str], cluster: str) -> None:
        self._key = key
        self._cluster = cluster

    def get_credentials(self) -> tuple[str, str]:
        name, secret = self._key["access_key_id"], self._key["secret_access_key"]
        return "app", token(key=name, secret=secret, cluster=self._cluster, region=REGION)


def test_redis_py_and_glide_log_in_with_tokens(make_cluster: Callable[..., RunningCluster]) -> None:
    cluster = make_cluster(shards=1, tls=True)
    done(azimuth(cluster, "user", "create", "app", "--iam"))
    key = json.loads(done(azimuth(cluster, "iam", "key", "create", "--region", REGION, "--json")))
    name, authority = cluster.launcher.topology.name, cluster.launcher.directory / "tls" / "ca.crt"
    host, port = cluster.address(cluster.primary())

    def connect() -> "redis.RedisCluster[str]":
        return redis.RedisCluster(
            host=host, port=port, credential_provider=Signing(key, name),
            ssl=True, ssl_ca_certs=str(authority), decode_responses=True,
        )  # fmt: skip

    with connect() as client:
        client.set("from", "redis-py")
        assert client.acl_whoami() == "app"
    assert asyncio.run(read_by_glide(host, port, name, key, authority.read_bytes())) == b"redis-py"

    done(azimuth(cluster, "iam", "key", "delete", key["access_key_id"]))
    with pytest.raises(RedisClusterException, match="invalid username-password pair"):
        connect()


async def read_by_glide(host: str, port: int, cluster: str, key: dict[str, str], authority: bytes) -> Any:
    """It signs its tokens itself."""
    glide: Any = importlib.import_module("glide")
    login = glide.IamAuthConfig(
        cluster_name=cluster,
        service=glide.ServiceType.MEMORYDB,
        region=REGION,
        credential_provider=lambda: glide.AwsCredentials(key["access_key_id"], key["secret_access_key"]),
    )
    settings = glide.GlideClusterClientConfiguration(
        [glide.NodeAddress(host, port)],
        use_tls=True,
        credentials=glide.ServerCredentials(username="app", iam_config=login),
        advanced_config=glide.AdvancedGlideClusterClientConfiguration(
            tls_config=glide.TlsAdvancedConfiguration(root_pem_cacerts=authority)
        ),
    )
    client = await glide.GlideClusterClient.create(settings)
    try:
        return await client.get("from")
    finally:
        await client.close()
