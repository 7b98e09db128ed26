"""Measures whether large commands and replies cause failovers, on real nodes with default timeouts.

    python benchmarks/large_values.py [ROUNDS [PART_OF_A_NAME ...]]

AZIMUTH_NATIVE=0 measures pure Python. An idle cluster runs as a control: its elections are those that the
machine causes.
"""

import socket
import sys
import time
from collections.abc import Iterator
from statistics import median

import hiredis

from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster

MB = 1 << 20
AFTER_S = 0.4  # replicas apply later, and an election begins only after a timeout


def command(*words: bytes | str | int) -> bytes:
    return hiredis.pack_command(words)


def script(times: int, call: str) -> bytes:
    return command("EVAL", f"for i = 1, {times} do redis.call({call}) end", 1, "{k}")


def cases() -> Iterator[tuple[str, list[bytes], list[bytes]]]:
    """Yield (name, setup commands, measured commands) for each test case."""
    megabyte = f"'APPEND', '{{k}}', string.rep(string.rep('x', 1024), {MB // 1024})"
    pairs = [word for number in range(300_000) for word in (f"{{k}}{number}", 1)]
    members = [command("SADD", "{k}", *range(at, at + 1000)) for at in range(0, 500_000, 1000)]
    elements = [command("RPUSH", "{k}", *range(1000))] * 300
    keys = [script(500_000, "'SET', '{k}' .. i, i")]
    sets = [command("SET", f"{{k}}{number}", bytes(64)) for number in range(65_000)]
    yield "8 pipelined SETs of 8 MB", [], [command("SET", "{k}", bytes(8 * MB - 100))] * 8
    yield "MSET of 300,000 keys", [], [command("MSET", *pairs)]
    yield "MULTI of 65,000 SETs", [], [command("MULTI"), *sets, command("EXEC")]
    yield "10,000 pipelined HSETs of 100 fields", [], [command("HSET", "{k}", *range(200))] * 10_000
    for size in (8, 32, 64):
        yield f"script that writes {size} MB", [], [script(size, megabyte)]
    yield "script of 500,000 SETs", [], keys
    yield "script that only computes", [], [command("EVAL", "for i = 1, 2e8 do end", 0)]
    yield "3 pipelined GETs of 60 MB", [command("SETRANGE", "{k}", 60 * MB, "x")], [command("GET", "{k}")] * 3
    yield "LRANGE of 300,000 elements", elements, [command("LRANGE", "{k}", 0, -1)]
    yield "KEYS, FLUSHALL of 500,000 keys", keys, [command("KEYS", "*"), command("FLUSHALL", "SYNC")]
    union = [command("SUNIONSTORE", "{k}2", "{k}"), command("SPOP", "{k}", 400_000), command("DEL", "{k}2")]
    yield "SUNIONSTORE, SPOP, DEL of 500,000", members, union


def execute(cluster: OurCluster, commands: list[bytes]) -> str:
    """Send `commands` to the primary as one pipeline. Return the first error, or "" if all succeed."""
    primary, reader = cluster.primary(), hiredis.Reader()
    try:
        with socket.create_connection((primary.host, primary.port), timeout=60) as connection:
            connection.sendall(b"".join(commands))
            for _ in commands:
                while (reply := reader.gets()) is False:
                    if not (data := connection.recv(64 << 10)):
                        return "disconnected"
                    reader.feed(data)
                if isinstance(reply, hiredis.ReplyError):
                    return str(reply)[:40]
    except OSError as error:
        return str(error)
    return ""


def settled_term(cluster: OurCluster) -> int:
    cluster.wait_caught_up()
    return max(answer.term for answer in cluster.admin.statuses(cluster.launcher.node_ids()).values())


def main(rounds: str = "2", *wanted: str) -> None:
    with our_cluster(1) as cluster, our_cluster(1) as idle:
        print(f"| {cluster.name} | seconds | failovers | of the idle cluster | errors |\n" + "|---" * 5 + "|")
        for name, preparation, commands in cases():
            if wanted and not any(part in name for part in wanted):
                continue
            seconds, errors, failovers, idle_term = [], set(), 0, settled_term(idle)
            for _ in range(int(rounds)):
                term = settled_term(cluster)
                errors.add(execute(cluster, [command("FLUSHALL"), *preparation]))
                cluster.wait_caught_up()
                began = time.monotonic()
                errors.add(execute(cluster, commands))
                seconds.append(time.monotonic() - began)
                time.sleep(AFTER_S)
                failovers += settled_term(cluster) > term
            figures = f"{median(seconds):.1f} | {failovers} of {rounds} | {settled_term(idle) - idle_term}"
            print(f"| {name} | {figures} | {' '.join(sorted(errors)).strip()} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
