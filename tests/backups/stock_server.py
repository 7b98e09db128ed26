"""A stock Valkey server, and data of every type to put into it."""

import subprocess
import time
from pathlib import Path
from typing import Any

import redis

from azimuth.cluster.system.valkey.binary import find_engine

LIBRARY = "#!lua name=mylib\nredis.register_function{function_name='one', callback=function() return 1 end}"
connect: Any = redis.Redis


class Valkey:
    """A stock valkey-server that runs in a directory and listens on a Unix socket, with default RDB
    settings."""

    def __init__(self, directory: Path, binary: Path | None = None, databases: int = 16) -> None:
        self.directory = directory
        directory.mkdir(exist_ok=True)
        self.door = directory / "s"
        self._process = subprocess.Popen(
            [
                str(binary or find_engine(None)), "--port", "0", "--unixsocket", str(self.door),
                "--dir", str(directory), "--save", "", "--databases", str(databases),
                "--enable-debug-command", "yes",
            ],
            stdout=subprocess.DEVNULL,
        )  # fmt: skip
        self.client: Any = connect(unix_socket_path=str(self.door))
        deadline = time.monotonic() + 20
        while True:
            try:
                self.client.ping()
                return
            except redis.exceptions.ConnectionError, redis.exceptions.BusyLoadingError:
                assert self._process.poll() is None and time.monotonic() < deadline, "valkey does not start"
                time.sleep(0.01)

    def close(self) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()


def fill_with_everything(client: Any) -> None:
    """Write keys of all types, with small and large encodings, expiry times and unusual names."""
    client.set("text", "x" * 1000)
    client.set(b"\xff\x00\r\n", b"\x00\xff")
    client.set("number", 12345)
    client.set("soon", "1", px=60_000_000)
    client.rpush("list", *range(3000))
    client.sadd("ints", *range(100))
    client.sadd("set", *[f"member-{n}" for n in range(1500)])
    client.hset("hash", mapping={f"field-{n}": n for n in range(1500)})
    client.hset("small", mapping={"a": 1})
    client.zadd("ranks", {f"m{n}": n / 7 for n in range(1500)})
    client.xadd("stream", {"a": "b"}, id="1-1")
    client.xgroup_create("stream", "group", id="0")
    client.xreadgroup("group", "me", {"stream": ">"})
    client.pfadd("hll", *range(1000))
    client.geoadd("geo", (13.36, 38.11, "palermo"))
    for n in range(2000):
        client.set(f"key:{n}", f"value {n}")
    client.function_load(LIBRARY)
