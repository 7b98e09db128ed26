"""A stock valkey-glide cluster client that appends and reads until its stdin closes; see writing.py."""

import asyncio
import importlib
import sys
from typing import Any

from tests.clients.writing import Log, parse_arguments, stopped

glide: Any = importlib.import_module("glide")  # imported dynamically so that mypy works without it


async def work(client: Any, key: str, log: Log, pause_s: float, stop: asyncio.Event) -> None:
    count = 0
    while not stop.is_set():
        value = f"{key}-{count}"
        count += 1
        try:
            place = await client.rpush(key, [value])
            log.pushed(key, value, place)
            found = await client.lindex(key, place - 1)
            log.read(key, place, None if found is None else found.decode())
        except glide.GlideError as error:
            log.failed(key, value, error)
            await asyncio.sleep(0.05)
        await asyncio.sleep(pause_s)


async def main() -> None:
    addresses, keys, log, timeout_ms, pause_ms = parse_arguments(sys.argv)
    nodes = [glide.NodeAddress(host, port) for host, port in addresses]
    settings = glide.GlideClusterClientConfiguration(nodes, request_timeout=timeout_ms)
    client = await glide.GlideClusterClient.create(settings)
    stop = asyncio.Event()
    tasks = [asyncio.create_task(work(client, key, log, pause_ms / 1000, stop)) for key in keys]
    await asyncio.to_thread(stopped)
    stop.set()
    await asyncio.gather(*tasks)
    await client.close()


if __name__ == "__main__":
    asyncio.run(main())
