"""Looks for the commands that are slowest compared with a stock Valkey. It needs an idle machine.

    python benchmarks/gaps.py redis [FAMILY ...]    Redis commands, through a node and through a router
    python benchmarks/gaps.py cli [KEYS]            commands of `azimuth`, with 1,000 keys and with KEYS

A Redis command is timed on one connection, with 10 and with 1,000 elements, beside a Valkey that syncs every
write. A command of `azimuth` is compared with Valkey's nearest job, or else with `azimuth status --help`.
That start-up time is added to Valkey's job too. Both modes end with the worst ratios.
"""

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from jobs import measure_stock, seconds_of

from azimuth.cli.commands import cli, leaves
from azimuth.cluster.control.local.up import DEFAULT_AZS, DEFAULT_REPLICAS, free_base_port
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.baselines import syncing_valkey
from azimuth.cluster.live.bench.connections import connect
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.load_loop import Connection
from azimuth.cluster.live.bench.workloads import Request, encode
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import THIS_RELEASE, TemporaryRouter
from azimuth.cluster.system.valkey.binary import find_engine

ELEMENTS, SMALL_KEYS, ROUNDS, ROUND_S, REPEATS_MIN, WORST = (10, 1000), 1000, 7, 0.02, 5, 15
SCRIPT = "\"for _, it in ipairs(ARGV) do redis.call('HSET', KEYS[1], it, 1) end\""
LIBRARY = "\"#!lua name=gaps\nredis.register_function('echo', function(keys, args) return args end)\""
# A word that begins with @ is a key, and one with $ is replaced by `placeholders`.
SETUP = (
    "FLUSHALL; SET @string $value; MSET $keys_and_values; RPUSH @list $items; SADD @set $items; "
    "ZADD @zset $scores; HSET @hash $scores; PFADD @counter $items; GEOADD @places $places; "
    "XGROUP CREATE @stream group 0 MKSTREAM; $entries; XREADGROUP GROUP group one STREAMS @stream >; "
    f"FUNCTION LOAD REPLACE {LIBRARY}"
)
# Each entry is one round trip that can be repeated.
FAMILIES = {
    "string": ["GET @string", "SET @string $value", "SET @new $value EX 100", "MGET $keys", "INCR @number",
               "MSET $keys_and_values", "GETEX @string EX 1000", "INCRBYFLOAT @float 0.1"],
    "bitmap": ["BITCOUNT @string", "BITOP NOT @new @string", "BITFIELD @bits INCRBY u8 0 1"],
    "generic": ["EXISTS $keys", "EXPIRE @list 1000", "COPY @hash @new REPLACE", "DUMP @zset", "KEYS *",
                "SCAN 0 COUNT $count", "SORT @list ALPHA", "SORT @set ALPHA STORE @new", "RANDOMKEY",
                "MSET $keys_and_values; DEL $keys; MSET $keys_and_values", "OBJECT ENCODING @set"],
    "list": ["LRANGE @list 0 -1", "RPUSH @list $items; LPOP @list $count", "LPOS @list none",
             "BLMOVE @list @list LEFT RIGHT 1"],
    "set": ["SMEMBERS @set", "SUNIONSTORE @new @set", "SADD @set $items; SPOP @set $count; SADD @set $items",
            "SMISMEMBER @set $items", "SSCAN @set 0 COUNT $count"],
    "sorted-set": ["ZRANGE @zset 0 -1 WITHSCORES", "ZINCRBY @zset 1 item0", "ZUNIONSTORE @new 1 @zset",
                   "ZPOPMIN @zset $count; ZADD @zset $scores", "BZPOPMIN @zset 1; ZADD @zset $scores"],
    "hash": ["HGETALL @hash", "HSET @hash $scores", "HMGET @hash $items", "HINCRBYFLOAT @hash float 0.1",
             "HEXPIRE @hash 1000 FIELDS $count $items", "HRANDFIELD @hash $count"],
    "hyperloglog": ["PFADD @counter $items", "PFCOUNT @counter", "PFMERGE @merged @counter"],
    "geo": ["GEOADD @places $places", "GEOSEARCH @places FROMLONLAT 0 0 BYRADIUS 9000 km ASC WITHDIST"],
    "stream": ["XRANGE @stream - +", "XADD @log MAXLEN $count * $scores", "XINFO STREAM @stream FULL",
               "XAUTOCLAIM @stream group two 0 0 COUNT $count", "XPENDING @stream group - + $count",
               "XGROUP SETID @stream group 0; XREADGROUP GROUP group one STREAMS @stream >"],
    "pubsub": ["PUBLISH channel $value", "SPUBLISH @channel $value", "PUBSUB NUMSUB $items"],
    "transactions": ["MULTI; $writes; EXEC", "WATCH $keys; MULTI; INCR @number; EXEC", "$writes"],
    "scripting": [f"EVAL {SCRIPT} 1 @fields $items", "FCALL echo 0 $items", "FUNCTION LIST WITHCODE",
                  f"SCRIPT LOAD {SCRIPT}", f"FUNCTION LOAD REPLACE {LIBRARY}"],
    "connection": ["PING", "ECHO $value", "HELLO 2", "CLIENT SETNAME name", "CLIENT INFO", "CLIENT LIST"],
    "server": ["INFO", "DBSIZE", "TIME", "COMMAND", "COMMAND DOCS", "CONFIG GET *", "SLOWLOG GET", "ROLE",
               "MEMORY USAGE @hash", "ACL WHOAMI", "COMMAND GETKEYS MGET $keys"],
}  # fmt: skip
# In the order in which they run, each with the job of Valkey that it is compared with, if there is one.
COMMANDS = {
    "snapshot import {home}/stock/dump.rdb --shards 1 --port {port}": "load",
    **dict.fromkeys([
        "status", "events", "logs 0001-001", "cost --seconds 1", "top --once", "parameters list",
        "parameters set maxmemory-policy noeviction", "commands list", "network list",
        "network allow 127.0.0.0/8", "network reset", "user create one --access 'on ~* +@all' --no-password",
        "user update one --access 'on ~* +@read'", "user list", "acl create some --users one", "acl list",
        "acl delete some", "acl apply open-access", "user delete one", "iam key list", "replication status",
        "snapshot schedule",
        "failover 0001", "az pause az-c", "az resume az-c", "az isolate az-c", "az heal az-c", "az kill az-c",
    ], ""),
    "az start az-c": "load", "az drain az-c": "", "az undrain az-c": "load", "node kill 0001-003": "",
    "node start 0001-003": "load", "check": "DEBUG DIGEST", "slots list": "SCAN of all names",
    "snapshot create one": "save and load", "snapshot list": "", "snapshot describe one": "",
    "snapshot verify one": "DEBUG DIGEST", "snapshot copy one two": "", "snapshot delete two": "",
    "snapshot export one --to {home}/export": "", "replica add 0001": "full sync", "replica remove 0001": "",
    "node replace 0001-002": "full sync", "upgrade --all": "load", "shard add": "",
    "slots move 0-9 --to 0002": "SCAN of all names", "slots rebalance": "full sync", "slots cancel": "",
    "slots rebalance --without 0002": "full sync", "shard remove 0002": "",
    "down": "", "up": "load", "down --wipe": "",
    "snapshot restore one --dir {home}/restored --shards 1 --port {port}": "load",
}  # fmt: skip


def placeholders(count: int) -> dict[str, str]:
    def each(template: str, separator: str = " ") -> str:
        return separator.join(template.format(number, number % 80) for number in range(count))

    return {
        "$keys_and_values": each("@key{} value"), "$keys": each("@key{}"), "$items": each("item{}"),
        "$scores": each("{0} item{0}"), "$places": each("{1} {1} item{0}"), "$count": str(count),
        "$value": "x" * 100 * count, "$entries": each("XADD @stream * field {}", "; "),
        "$writes": each("SET @key{} value", "; "),
    }  # fmt: skip


def request_of(text: str, count: int) -> Request:
    """Encode the commands in `text`, which semicolons separate, with `count` elements."""
    for name, value in placeholders(count).items():
        text = text.replace(name, value)
    commands = [shlex.split(line) for line in text.replace("@", "{tag}").split(";")]
    return Request(b"".join(encode(*map(str.encode, words)) for words in commands), len(commands))


def median_s(connection: Connection, request: Request) -> float:
    times, end = list[float](), time.monotonic() + ROUND_S
    while len(times) < REPEATS_MIN or time.monotonic() < end:
        times.append(seconds_of(partial(connection.exchange, request)))
    return median(times)


def alternate(links: dict[str, Connection], request: Request) -> dict[str, float]:
    """Return the median time on each link. The links take turns, because the machine's speed varies for
    longer than a round. The first round is a warm-up."""
    rounds = [{way: median_s(link, request) for way, link in links.items()} for _ in range(1 + ROUNDS)]
    return {way: median(one[way] for one in rounds[1:]) for way in links}


def time_redis(families: list[str]) -> Iterator[tuple[float, str]]:
    """Yield a ratio and its description for each Redis command, size and way into the cluster."""
    with ExitStack() as stack:
        ours, stock = (
            stack.enter_context(our_cluster(1)),
            stack.enter_context(syncing_valkey(find_engine(None))),
        )
        router = stack.enter_context(TemporaryRouter(ours.launcher))
        ports = {"stock": stock.port, "node": ours.primary().port, "router": router.address[1]}
        links = {way: stack.enter_context(connect(Load(it), ("127.0.0.1", it))) for way, it in ports.items()}
        for count in ELEMENTS:
            for family in families:
                for way in ("stock", "node"):
                    links[way].call(request_of(SETUP, count))
                for text in FAMILIES[family]:
                    request, working = request_of(text, count), dict(links)
                    for way, link in links.items():
                        if errors := [it for it in link.exchange(request) if isinstance(it, Exception)]:
                            print(f"not timed: {text} through the {way}: {errors[0]}")
                            del working[way]
                    seconds = alternate(working, request)
                    for way in sorted(seconds.keys() - {"stock"}) if "stock" in seconds else ():
                        times = f"{1000 * seconds[way]:8.2f} ms, stock {1000 * seconds['stock']:6.2f} ms"
                        yield seconds[way] / seconds["stock"], f"{times}  {way:6} {count:4}  {text[:60]!r}"


def run_azimuth(words: list[str], home: Path) -> float | None:
    """Return the seconds that a command takes, or None if it fails."""
    variables = {"AZIMUTH_DIR": str(home / "c"), "AZIMUTH_STORE": str(home / "store")}
    begin = time.monotonic()
    done = subprocess.run(
        [*THIS_RELEASE, *words], env=os.environ | variables, capture_output=True, text=True, check=False
    )
    if done.returncode:
        print(f"not timed: {shlex.join(words)}: {' '.join(done.stderr.split())[-200:]}")
    return None if done.returncode else time.monotonic() - begin


def time_cli(large_keys: int) -> Iterator[tuple[float, str]]:
    """Yield a ratio and its description for each command of `azimuth` and number of keys."""
    for keys in sorted({SMALL_KEYS, large_keys}):
        with TemporaryClusters() as temporary:
            home, port = temporary.directory, free_base_port(2, DEFAULT_REPLICAS + 1, DEFAULT_AZS)
            stock_s = measure_stock(home / "stock", keys)
            start_s = median(run_azimuth(["status", "--help"], home) or 0 for _ in range(REPEATS_MIN))
            for text, job in COMMANDS.items():
                if seconds := run_azimuth(shlex.split(text.format(home=home, port=port)), home):
                    baseline_s = start_s + stock_s.get(job, 0)
                    times = f"{seconds:6.2f} s, {job or 'start-up':17} {baseline_s:5.2f} s"
                    yield seconds / baseline_s, f"{times}  {keys:9,} keys  {text}"
    names = [name for top, command in cli.commands.items() for name, _ in leaves(top, command)]
    left_out = [name for name in names if not any(f"{text} ".startswith(f"{name} ") for text in COMMANDS)]
    print(f"not timed, because they run until stopped or need another setup: {', '.join(left_out)}")


def report(results: Iterator[tuple[float, str]]) -> None:
    found = []
    for ratio, description in results:
        found.append((ratio, f"{ratio:7.1f} x {description}"))
        print(found[-1][1], flush=True)
    print("\nThe worst ratios:", *(line for _, line in sorted(found, reverse=True)[:WORST]), sep="\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["redis", *wanted] if set(wanted) <= FAMILIES.keys():
            report(time_redis(wanted or list(FAMILIES)))
        case ["cli", *numbers] if len(numbers) < 2 and all(map(str.isdigit, numbers)):
            report(time_cli(int(numbers[0]) if numbers else 1_000_000))
        case _:
            sys.exit(f"{__doc__}\nFamilies: {', '.join(FAMILIES)}")
