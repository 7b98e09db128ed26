"""Clients of a plain cluster."""

import redis

from tests.support.running_cluster import NO_RETRY, RunningCluster


def plain_client(cluster: RunningCluster, address: tuple[str, int], **options: object) -> redis.Redis:
    return redis.Redis(host=address[0], port=address[1], retry=NO_RETRY, **options)  # type: ignore[arg-type]
