"""Runs every family of commands through every stock client: redis-py, valkey-glide, ioredis, `redis-cli -c`.

    python -m tests.clients.matrix

Clients differ in how they find the owner of a key and in how they convert a reply. Each client gets the same
commands, and its results are compared with the Redis documentation as flat text: a map becomes its keys and
values, a number its digits. Prints a table, and exits with 1 if anything differs.
"""

import asyncio
import importlib
import json
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from azimuth.cluster.live.clients.redis_py import connect
from azimuth.cluster.live.clients.stock_client import BareCluster
from tests.support.running_cluster import Cluster

HERE: Final = Path(__file__).resolve().parent
Words = tuple[str, ...]
FUNCTION: Final = """#!lua name=m
redis.register_function('twice', function(keys, args) return 2 * args[1] end)"""
# Family -> commands with their expected replies as flat text. A family that starts with `MULTI` is one
# transaction.
FAMILIES: Final[dict[str, list[tuple[str, str]]]] = {
    "strings": [("SET m:s 10", "OK"), ("APPEND m:s 5", "3"), ("INCRBY m:s 7", "112"), ("GET m:s", "112")],
    "expiry": [("SET m:e x EX 1000", "OK"), ("PERSIST m:e", "1"), ("TTL m:e", "-1"), ("TTL m:none", "-2")],
    "bitmaps": [("SETBIT m:b 7 1", "0"), ("BITCOUNT m:b", "1"), ("BITPOS m:b 1", "7")],
    "hashes": [("HSET m:h a 1 b 2", "2"), ("HGETALL m:h", "a 1 b 2"), ("HMGET m:h b none", "2 None")],
    "lists": [("RPUSH m:l a b c", "3"), ("LRANGE m:l 0 -1", "a b c"), ("LPOP m:l", "a")],
    "sets": [("SADD m:t x", "1"), ("SISMEMBER m:t x", "1"), ("SMEMBERS m:t", "x")],
    "sorted sets": [("ZADD m:z 1 a 2.5 b", "2"), ("ZSCORE m:z b", "2.5"), ("ZRANGE m:z 0 -1", "a b")],
    "streams": [("XADD m:x 1-1 f v", "1-1"), ("XLEN m:x", "1"), ("XRANGE m:x - +", "1-1 f v")],
    "geo": [("GEOADD m:g 13.361389 38.115556 Palermo", "1"), ("GEOHASH m:g Palermo", "sqc8b49rny0")],
    "hyperloglog": [("PFADD m:p a b c", "1"), ("PFCOUNT m:p", "3")],
    "several keys": [("MSET {m}a 1 {m}b 2", "OK"), ("MGET {m}a {m}b", "1 2"), ("DEL {m}a {m}b", "2")],
    "blocking": [("RPUSH m:q job", "1"), ("BLPOP m:q 1", "m:q job"), ("BLPOP m:q 0.01", "None")],
    "scripts": [("EVAL return{KEYS[1],ARGV[1]} 1 m:k v", "m:k v")],
    "functions": [("FCALL twice 1 m:f 21", "42")],
    "transactions": [("MULTI", ""), ("SET {m}t 1", "OK"), ("INCR {m}t", "2"), ("GET {m}t", "2")],
    "errors": [("INCR m:l", "WRONGTYPE")],
}


def flat(reply: object) -> str:
    """Flatten a client's reply into space-separated words."""
    match reply:
        case bytes():
            return reply.decode()
        case dict():
            return " ".join(flat(part) for pair in reply.items() for part in pair)
        case list() | tuple() | set() | frozenset():
            return " ".join(flat(part) for part in reply)
        case bool():
            return str(int(reply))
        case float():
            return f"{reply:g}"
        case _:
            return str(reply)


# -- the clients: each yields a function that executes one command, or a whole transaction - ---------------

Ask = Callable[[Sequence[Words], bool], object]


@contextmanager
def redis_py(host: str, port: int) -> Iterator[Ask]:
    client = connect([(host, port)], make=BareCluster)  # BareCluster does not convert replies

    def ask(commands: Sequence[Words], transaction: bool) -> object:
        if not transaction:
            return client.execute_command(*commands[0])
        with client.pipeline(transaction=True) as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            return pipeline.execute()

    yield ask
    client.close()


@contextmanager
def valkey_glide(host: str, port: int) -> Iterator[Ask]:
    glide: Any = importlib.import_module("glide")
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def wait(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result(30)

    settings = glide.GlideClusterClientConfiguration([glide.NodeAddress(host, port)], request_timeout=5000)
    client = wait(glide.GlideClusterClient.create(settings))

    def ask(commands: Sequence[Words], transaction: bool) -> object:
        if not transaction:
            return wait(client.custom_command(list(commands[0])))
        batch = glide.ClusterBatch(is_atomic=True)
        for words in commands:
            batch.custom_command(list(words))
        return wait(client.exec(batch, raise_on_error=True))

    try:
        yield ask
        wait(client.close())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()  # until then glide reads the replies of all its clients on this loop


@contextmanager
def ioredis(host: str, port: int, modules: Path) -> Iterator[Ask]:
    command = ["node", str(modules / "asker.js"), host, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        requests, replies = process.stdin, process.stdout

        def ask(commands: Sequence[Words], transaction: bool) -> object:
            request = {"transaction": commands} if transaction else {"words": commands[0]}
            requests.write(json.dumps(request) + "\n")
            requests.flush()
            response = json.loads(replies.readline())
            if "error" in response:
                raise RuntimeError(response["error"])
            return response["reply"]

        try:
            yield ask
        finally:
            requests.close()


@contextmanager
def redis_cli(host: str, port: int) -> Iterator[Ask]:
    """Yield a function that runs commands through `redis-cli -c`. A transaction is preceded by TYPE, so that
    the connection is redirected to the key's owner first."""

    def ask(commands: Sequence[Words], transaction: bool) -> object:
        words = ["redis-cli", "-c", "-h", host, "-p", str(port), "--json"]
        if not transaction:
            return _json(subprocess.run([*words, *commands[0]], capture_output=True, text=True).stdout)
        lines = [f"TYPE {commands[0][1]}", "MULTI", *(" ".join(each) for each in commands), "EXEC", ""]
        done = subprocess.run(words, input="\n".join(lines), capture_output=True, text=True)
        return _json(done.stdout.strip().splitlines()[-1])

    yield ask


def _json(text: str) -> object:
    with suppress(ValueError):
        return json.loads(text)
    raise RuntimeError(text.strip())


def installed_ioredis(directory: Path) -> Path | None:
    return installed_node_scripts("ioredis", directory)


def installed_node_scripts(folder: str, directory: Path) -> Path | None:
    """Copy the scripts of `folder` to `directory` and install their dependencies. Return the copy, or None
    without node and npm."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        return None
    copy = directory / folder
    shutil.copytree(HERE / folder, copy, ignore=shutil.ignore_patterns("node_modules"))
    command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(command, cwd=copy, capture_output=True, check=True)
    return copy


# -- the table -----------------------------------------------------------------------------------------------


def differences(ask: Ask) -> dict[str, str]:
    """Run all command families through one client, and return the first mismatch of each family ("" if
    none)."""
    found = {}
    for family, steps in FAMILIES.items():
        transaction = steps[0][0] == "MULTI"
        whole = " ".join(expected for _, expected in steps[1:])
        batches = (
            [([words_of(text) for text, _ in steps[1:]], whole)]
            if transaction
            else [([words_of(text)], expected) for text, expected in steps]
        )
        found[family] = ""
        for commands, expected in batches:
            try:
                got = flat(ask(commands, transaction))
            except Exception as error:  # each client has its own exception types
                got = str(error)
            if not (got == expected or (family == "errors" and expected in got)):
                found[family] = f"{' '.join(commands[0])}: {got!r} instead of {expected!r}"
                break
    return found


def words_of(text: str) -> Words:
    return tuple(text.split())


def ask_all(cluster: Cluster, directory: Path) -> dict[str, dict[str, str]]:
    """Return `{client: {family: mismatch}}` for all clients that are available on this machine."""
    host, port = cluster.addresses[0]
    modules = installed_ioredis(directory)
    admin = connect([(host, port)])
    admin.function_load(FUNCTION, replace=True)
    clients: dict[str, Any] = {"redis-py": redis_py(host, port), "valkey-glide": valkey_glide(host, port)}
    if modules is not None:
        clients["ioredis"] = ioredis(host, port, modules)
    if shutil.which("redis-cli") is not None:
        clients["redis-cli -c"] = redis_cli(host, port)
    found = {}
    for name, client in clients.items():
        admin.flushall(target_nodes="primaries")
        with client as ask:
            found[name] = differences(ask)
    admin.close()
    return found


def main() -> int:
    with (
        tempfile.TemporaryDirectory(prefix="azimuth-matrix-") as parent,
        Cluster(Path(parent) / "cluster", shards=3, replicas=1) as cluster,
    ):
        found = ask_all(cluster, Path(parent))
    table = Table("", *found)
    for family in FAMILIES:
        table.add_row(family, *("differs" if response[family] else "ok" for response in found.values()))
    Console().print(table)
    differing = [f"{name}: {text}" for name, response in found.items() for text in response.values() if text]
    print("\n".join(differing))
    return 1 if differing else 0


if __name__ == "__main__":
    sys.exit(main())
