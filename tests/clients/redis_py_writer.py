"""A stock redis-py cluster client that appends and reads until its stdin closes; see writing.py."""

import sys
import threading
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry

from tests.clients.writing import Log, parse_arguments, stopped

_make_node: Any = ClusterNode
_make_cluster: Any = RedisCluster
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)


def work(client: Any, key: str, log: Log, pause_s: float, stop: threading.Event) -> None:
    count = 0
    while not stop.is_set():
        value = f"{key}-{count}"
        count += 1
        try:
            place = client.rpush(key, value)
            log.pushed(key, value, place)
            log.read(key, place, client.lindex(key, place - 1))
        except ERRORS as error:
            log.failed(key, value, error)
            stop.wait(0.05)
        stop.wait(pause_s)


def main() -> None:
    addresses, keys, log, timeout_ms, pause_ms = parse_arguments(sys.argv)
    client = _make_cluster(
        startup_nodes=[_make_node(host, port) for host, port in addresses],
        decode_responses=True,
        retry=Retry(NoBackoff(), 0),  # never resend a write that may have been executed
        socket_timeout=timeout_ms / 1000,
        require_full_coverage=False,  # keep using the other shards while one has no primary
    )
    stop = threading.Event()
    threads = [threading.Thread(target=work, args=(client, key, log, pause_ms / 1000, stop)) for key in keys]
    for thread in threads:
        thread.start()
    stopped()
    stop.set()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
