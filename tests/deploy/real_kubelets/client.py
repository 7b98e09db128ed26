"""The programs that run in the application's pod, with redis-py: client.py COMMAND [ARGUMENT...]

Each prints JSON. Nothing is retried, so that every error is seen. The variable PASSWORD has the password of
the user `app`.
"""

import json
import os
import re
import socket
import ssl
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import cycle

import redis
from redis.backoff import NoBackoff
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot
from redis.retry import Retry

NODE_PORT = 7001
SIDECAR_HOST, SIDECAR_PORT = "127.0.0.1", 6379
METRICS_PORT = 9122
KEYS_PER_TAG = 100
AUTHORITY = "/tls/ca.crt"
COUNTERS = 6  # enough for a key in each of three shards
COUNT_INTERVAL_S = 0.03
LARGE_KEY = "app:{large}"
FILL_VALUE_BYTES, FILL_BYTES_MAX = 100_000, 600_000_000


def connect(host: str = SIDECAR_HOST, port: int = SIDECAR_PORT, **options) -> redis.Redis:
    """Return a client, by default of the sidecar."""
    login = {"username": "app", "password": os.environ["PASSWORD"]}
    return redis.Redis(host, port, retry=Retry(NoBackoff(), 0), socket_timeout=120, **(login | options))


def counter_keys() -> list[str]:
    """Return one key from each of COUNTERS equal ranges of slots."""
    keys: dict[int, str] = {}
    for key in (f"app:counter:{number}" for number in range(1000)):
        keys.setdefault(key_slot(key.encode()) * COUNTERS // REDIS_CLUSTER_HASH_SLOTS, key)
    return list(keys.values())


def increment_forever() -> None:
    """Increment the counters in turn on one connection, and print a line for each attempt."""
    client = connect()
    for key in cycle(counter_keys()):
        attempt = {"key": key, "started_s": time.time()}
        try:
            attempt["value"] = client.incr(key)
        except redis.RedisError as error:
            attempt["error"] = f"{type(error).__name__}: {error}"
        print(json.dumps({**attempt, "ended_s": time.time()}), flush=True)
        time.sleep(COUNT_INTERVAL_S)


def find_primary(service: str, key: str) -> str:
    """Return the host of the primary that owns `key`, according to a node behind `service`."""
    client, slot = connect(service, NODE_PORT, ssl=True, ssl_ca_certs=AUTHORITY), key_slot(key.encode())
    ranges = client.execute_command("CLUSTER", "SLOTS")
    return next(primary[0].decode() for first, last, primary, *_ in ranges if first <= slot <= last)


def accepts_password(password: str, user: str = "app") -> bool:
    """Return whether a new client can write as `user` with `password`."""
    try:
        return connect(username=user, password=password).set("app:login", 1)
    except redis.AuthenticationError:
        return False


def have_certificates_for(name: str, *hosts: str) -> bool:
    """Return whether the nodes at all `hosts` show a valid certificate for `name`."""
    try:
        for host in hosts:
            _open_tls(host, name).close()
    except OSError:
        return False
    return True


def write_keys(count: str) -> None:
    """Write `count` keys that are spread over the slots."""
    client = connect()
    for tag in range(int(count) // KEYS_PER_TAG):
        client.mset(_values_of(tag))


def count_right_keys(count: str) -> int:
    """Return how many of the `count` keys of `write_keys` have their values."""
    client = connect(decode_responses=True)
    groups = map(_values_of, range(int(count) // KEYS_PER_TAG))
    return sum(len(it.items() & zip(it, client.mget(list(it)), strict=True)) for it in groups)


def _values_of(tag: int) -> dict[str, str]:
    return {f"app:{{{tag}}}:{number}": f"{tag:025}{number:025}" for number in range(KEYS_PER_TAG)}


def count_zone_reads(key: str, reads: str, zone: str) -> int:
    """Increment `key`, and check it on another connection, `reads` times. Returns how many reads the sidecar
    has sent to `zone` meanwhile."""
    writer, reader, before = connect(), connect(), _reads_in(zone)
    for _ in range(int(reads)):
        assert writer.incr(key) == int(reader.get(key)), "a read is stale"
    return _reads_in(zone) - before


def _reads_in(zone: str) -> int:
    with closing(HTTPConnection(SIDECAR_HOST, METRICS_PORT, timeout=60)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    samples = re.findall(rf'(?m)^azimuth_router_reads_total\S*zone="{zone}"\S* (\S+)', metrics)
    return round(sum(map(float, samples)))


def fill_memory() -> int:
    """Write to the shard of LARGE_KEY until it replies OOM, and return the number of values written."""
    client = connect()
    for number in range(FILL_BYTES_MAX // FILL_VALUE_BYTES):
        try:
            client.set(f"{LARGE_KEY}:{number}", os.urandom(FILL_VALUE_BYTES))
        except redis.OutOfMemoryError:
            return number
    sys.exit("the shard has accepted more than its memory limit")


def free_memory(values: str) -> int:
    """Delete the first `values` values that `fill_memory` has written, and return how many existed."""
    return connect().delete(*(f"{LARGE_KEY}:{number}" for number in range(int(values))))


def read_slowly(host: str, readers: str, seconds: str) -> int:
    """Request 100 MB on each of several connections to the node or sidecar at `host`, and read only 40 kB a
    second from each. Returns the number of bytes received. The server may close these connections."""
    connect().set(LARGE_KEY, os.urandom(1_000_000))
    connections = [
        socket.create_connection((host, SIDECAR_PORT), 10) if host == SIDECAR_HOST else _open_tls(host, host)
        for _ in range(int(readers))
    ]
    for connection in connections:
        connection.sendall(f"AUTH app {os.environ['PASSWORD']}\r\n".encode())
        assert connection.recv(100) == b"+OK\r\n"
    for connection in connections:
        connection.sendall(f"GET {LARGE_KEY}\r\n".encode() * 100)
        connection.setblocking(False)
    received_bytes = 0
    for _ in range(10 * int(seconds)):
        time.sleep(0.1)
        for connection in connections:
            with suppress(OSError):
                received_bytes += len(connection.recv(4000))
    return received_bytes


def _open_tls(host: str, name: str) -> ssl.SSLSocket:
    context = ssl.create_default_context(cafile=AUTHORITY)
    return context.wrap_socket(socket.create_connection((host, NODE_PORT), 10), server_hostname=name)


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
