"""Loads with which many clients make a server hold memory, and the measurement of the server's growth."""

import asyncio
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any, NamedTuple

import hiredis
import psutil

from tests.support.waiting import DEADLINE_S

KB, MB = 1 << 10, 1 << 20
KEY, VALUE = "page", bytes(MB)
REPLY = b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)
SHORT_ROWS, LONG_ROWS, DOCUMENTS = "short", "long", 3_000  # two search indexes, and the size of the first
LOST = (OSError, asyncio.IncompleteReadError)


class Refused(Exception):
    """The error for a connection that does not fit into the server's memory budget."""


class Client(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, *words, times=1) -> None:
        self.writer.write(hiredis.pack_command(words) * times)

    async def expect(self, reply: bytes) -> None:
        assert await self.reader.readexactly(len(reply)) == reply


@dataclass
class Server:
    """The port to which a load connects. `KEY` must have `VALUE` there."""

    address: tuple[str, int]
    context: ssl.SSLContext | None
    clients: list[Client] = field(default_factory=list)
    load_factor: float = 1  # below 1 for a short form of the loads
    write_bytes_max: int = 0  # the limit on what one script writes to the log

    def scaled(self, count: int) -> int:
        return round(count * self.load_factor)

    async def connect(self, count: int) -> list[Client]:
        """Open connections whose sockets hold little, so that the server must keep what they do not read."""
        for _ in range(count):
            connection = socket.socket()
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KB)
            connection.connect(self.address)
            name = self.address[0] if self.context else None
            client = Client(
                *await asyncio.open_connection(sock=connection, ssl=self.context, server_hostname=name)
            )
            self.clients.append(client)
            client.send("EXISTS", KEY)
            if b"do not fit into the memory budget" in (reply := await client.reader.readline()):
                raise Refused(reply)
            assert reply == b":1\r\n", reply
        return self.clients[-count:]


async def count_disconnected(clients: list[Client], act: Callable[[Client], Awaitable[None]]) -> int:
    """Let all clients `act` at once, and return how many of them the server has disconnected."""

    async def is_disconnected(client: Client) -> bool:
        with suppress(*LOST):
            await act(client)
            return False
        return True

    return sum(await asyncio.gather(*map(is_disconnected, clients)))


# -- the loads; each returns how many of its clients were disconnected ---------------------------------------


async def idle_after_large_replies(server: Server) -> int:
    for client in await server.connect(server.scaled(200)):
        client.send("GET", KEY)
        await client.expect(REPLY)
    return 0


async def idle_after_large_requests(server: Server) -> int:
    for client in await server.connect(server.scaled(200)):
        client.send("EXISTS", VALUE)
        await client.expect(b":0\r\n")
    return 0


async def slow_readers(server: Server) -> int:
    """Read pipelined replies of five times the budget, more slowly than the engine writes them."""

    async def read(client: Client) -> None:
        client.send("GET", KEY, times=8)
        for _ in range(8):
            await asyncio.sleep(0.2)
            await client.expect(REPLY)

    return await count_disconnected(await server.connect(40), read)


async def stalled_readers(server: Server) -> int:
    """Request large replies, and read none until the server has had to hold them for a while."""

    async def read(client: Client) -> None:
        client.send("GET", KEY, times=50)
        await asyncio.sleep(3)
        await client.expect(REPLY)

    return await count_disconnected(await server.connect(server.scaled(100)), read)


async def huge_first_replies(server: Server) -> int:
    """Request replies that are much larger than the server expects of new clients."""

    async def read(client: Client) -> None:
        client.send("MGET", *[KEY] * 6)
        await client.expect(b"*6\r\n" + REPLY * 6)

    return await count_disconnected(await server.connect(30), read)


async def large_writers(server: Server) -> int:
    async def write(client: Client) -> None:
        client.send("SET", "written", VALUE)
        await client.expect(b"+OK\r\n")

    return await count_disconnected(await server.connect(server.scaled(150)), write)


async def writers_of_the_largest_value(server: Server) -> int:
    async def write(client: Client) -> None:
        for _ in range(2):
            client.send("SET", "written", bytes(8 * MB - 100))
            await client.expect(b"+OK\r\n")

    return await count_disconnected(await server.connect(5), write)


async def command_with_many_arguments(server: Server) -> int:
    """Send 5 MB that take 29 MB when they are parsed. The server must execute or refuse the command."""

    async def send(client: Client) -> None:
        client.send("EXISTS", *["{a}key:1234"] * 300_000)
        reply = await client.reader.readline()
        assert reply == b":0\r\n" or b"bytes of memory; it was not executed" in reply, reply
        client.send("PING")
        await client.expect(b"+PONG\r\n")

    return await count_disconnected(await server.connect(1), send)


async def pipelining_writers(server: Server) -> int:
    """Write values that are small enough for the native path."""

    async def write(client: Client) -> None:
        client.send("SET", "written", VALUE[: 10 * KB], times=200)
        await client.expect(b"+OK\r\n" * 200)

    return await count_disconnected(await server.connect(40), write)


async def open_transactions(server: Server) -> int:
    async def queue(client: Client) -> None:
        client.send("MULTI")
        client.send("EXISTS", VALUE[: 50 * KB], times=30)
        await client.expect(b"+OK\r\n" + b"+QUEUED\r\n" * 30)

    return await count_disconnected(await server.connect(100), queue)


async def transactions_of_short_arguments(server: Server) -> int:
    async def queue(client: Client) -> None:
        client.send("MULTI")
        client.send("EXISTS", *["ab"] * 1000, times=100)
        await client.expect(b"+OK\r\n" + b"+QUEUED\r\n" * 100)

    return await count_disconnected(await server.connect(40), queue)


async def slow_subscribers(server: Server) -> int:
    *subscribers, publisher = await server.connect(31)
    for subscriber in subscribers:
        subscriber.send("SUBSCRIBE", "news")
        await subscriber.expect(b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")
    for _ in range(100):
        publisher.send("PUBLISH", "news", VALUE[: 100 * KB])
        assert (await publisher.reader.readline()).startswith(b":")

    async def read(subscriber: Client) -> None:
        await subscriber.reader.readexactly(100 * 100 * KB)

    return await count_disconnected(subscribers, read)


async def long_channel_names(server: Server) -> int:
    async def subscribe(client: Client) -> None:
        client.send("SUBSCRIBE", VALUE)
        await client.expect(b"*3\r\n$9\r\nsubscribe\r\n" + REPLY + b":1\r\n")

    return await count_disconnected(await server.connect(server.scaled(150)), subscribe)


async def long_names_in_other_state(server: Server) -> int:
    """Let each client leave one long name in its record, under WATCH or in a blocking command."""
    commands = cycle(
        [
            ("BLPOP", VALUE, 1),
            ("CLIENT", "SETNAME", b"n" * MB),
            ("BLPOP", VALUE[: 900 * KB], 0.001),
            ("WATCH", VALUE),
            ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", VALUE),
        ]
    )

    async def leave(client: Client) -> None:
        client.send(*next(commands))
        await client.reader.readuntil()

    return await count_disconnected(await server.connect(server.scaled(150)), leave)


async def large_scripts(server: Server) -> int:
    """Fill both pools of the script cache, which keeps the scripts after their client has gone."""
    [client] = await server.connect(1)
    for number in range(server.scaled(34)):
        client.send("EVAL", b"return 1 --%d" % number + b"x" * MB, 1, KEY)
        await client.expect(b":1\r\n")
        client.send("SCRIPT", "LOAD", b"return 2 --%d" % number + b"x" * MB)
        await client.expect(b"$40\r\n")
        await client.reader.readuntil()
    return 0


async def listing_of_short_keys(server: Server) -> int:
    """Request a KEYS whose reply of 11 MB comes from two shards, if there are several."""
    [client], keys = await server.connect(1), 200_000
    for prefix in ("{a}user:session:", "{b}user:session:"):
        client.send("EVAL", f"for i = 1, {keys} do redis.call('set', KEYS[1] .. i, 1) end", 1, prefix)
        await client.expect(b"$-1\r\n")
    client.send("KEYS", "*session*")
    await client.expect(b"*%d\r\n" % (2 * keys))
    await client.reader.readexactly(11_000_000)
    return 0


async def amplifying_scripts(server: Server) -> int:
    """Pipeline short scripts that log 84 MB together, and each less than a quarter of the budget."""
    script = "local value = string.rep('x', 2^20) for _ = 1, 7 do redis.call('set', KEYS[1], value) end"

    async def write(client: Client) -> None:
        client.send("EVAL", script, 1, "written", times=4)
        await client.expect(b"$-1\r\n" * 4)

    return await count_disconnected(await server.connect(3), write)


def writing_script(commands: int, kilobytes: int) -> str:
    """Return a script that writes a value of `kilobytes` with each of its `commands`."""
    value = f"string.rep(string.rep('x', 1024), {kilobytes})"
    return f"local value = {value} for _ = 1, {commands} do redis.call('set', KEYS[1], value) end"


async def largest_scripts(server: Server) -> int:
    """Pipeline scripts that each log as much as is allowed, in many commands and in a single one."""
    [client], kilobytes = await server.connect(1), server.write_bytes_max // KB - 4
    for commands, count in ((32, max(3, server.scaled(6))), (1, max(1, server.scaled(3)))):
        client.send("EVAL", writing_script(commands, kilobytes // commands), 1, "written", times=count)
        await client.expect(b"$-1\r\n" * count)
    return 0


async def expect_undone(server: Server, script: str) -> None:
    """Run a script that logs too much, and check its error."""
    [client] = await server.connect(1)
    client.send("EVAL", script, 1, "written")
    error = await client.reader.readline()
    assert b"more than %d MB at once" % (server.write_bytes_max // MB) in error, error
    assert b"client_memory_bytes_max" in error and b"was undone" in error, error


async def oversized_value(server: Server) -> int:
    """Let a script log one value that 72 MB would hold, but not the budget. It costs a failover."""
    await expect_undone(server, writing_script(1, 63 * KB))
    return 0


async def oversized_deletion(server: Server) -> int:
    """Let a script log 200 MB of deletions, which the node cannot tell from an expiry."""
    name = "string.rep(string.rep('x', 1024), 1024)"
    deletion = "redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1], name)"
    await expect_undone(server, f"local name = {name} for _ = 1, 200 do {deletion} end")
    return 0


async def transactions_of_the_largest_size(server: Server) -> int:
    """Send transactions of 7 MB with one, few and many commands. Each must be executed."""
    [client] = await server.connect(1)
    for count in (1, 7, 7_000):
        client.send("MULTI")
        client.send("SET", "written", bytes(7 * MB // count), times=count)
        client.send("EXEC")
        await client.expect(b"+OK\r\n" + b"+QUEUED\r\n" * count + b"*%d\r\n" % count + b"+OK\r\n" * count)
    return 0


async def writes_that_may_not_fit(server: Server) -> int:
    """Send the largest commands and transactions. Each must be executed, or get an error for its size."""
    [client] = await server.connect(1)
    for count, size in [
        (0, 6 * MB),
        (0, 8 * MB - 100),
        (1, 6 * MB),
        (1, 7 * MB),
        (2, 7 * MB),
        (600, 10 * KB),
        (790, 10 * KB),
        (7_500, KB),
        (30_000, 90),
    ]:
        client.send("MULTI", times=count > 0)
        client.send("SET", "written", bytes(size), times=max(1, count))
        client.send("EXEC", times=count > 0)
        client.send("PING")
        errors = []
        while (line := await client.reader.readuntil()) != b"+PONG\r\n":
            errors += [line] if line.startswith(b"-") else []
        assert not errors or re.search(b"memory budget|exceeds 8388608 bytes", errors[0]), errors[0]
    return 0


async def connect_until_refused(server: Server) -> list[Client]:
    """Open connections until the server refuses one for lack of memory, and return the others.

    The server may still be closing the connections of the previous load, so it must admit at least one."""
    while not server.clients:
        with suppress(Refused):
            while len(server.clients) < 5_000:
                await server.connect(1)
            raise AssertionError("the server has refused no connection")
        server.clients.pop().writer.transport.abort()
    print(f"{len(server.clients)} connections fit")
    return list(server.clients)


async def as_many_connections_as_fit(server: Server) -> int:
    """Fill the server with connections, and bring each into the largest state of an idle connection."""

    async def work(client: Client) -> None:
        for key in "bcd":  # in each of three shards
            client.send("EXISTS", key)
            await client.expect(b":0\r\n")
        client.send("SET", "{a}written", VALUE[: 12 * KB])
        client.send("GET", "{a}written")
        for part in (b"+OK\r\n", b"$12288\r\n", VALUE[: 12 * KB] + b"\r\n"):
            await client.expect(part)
        client.send("SUBSCRIBE", "a")
        reply = await client.reader.readline()  # a forwarder needs a second connection to the primary for it
        assert reply == b"*3\r\n" or (b"the primary" in reply and b"memory budget" in reply), reply

    first, *others = await connect_until_refused(server)
    disconnected = await count_disconnected(others, work)
    first.send("SET", "written", bytes(8 * MB - 100))
    reply = await first.reader.readline()
    assert reply == b"+OK\r\n" or b"bytes of memory; it was not executed" in reply, reply
    first.send("GET", KEY)
    await first.expect(REPLY)
    return disconnected


async def many_incomplete_commands(server: Server) -> int:
    """Fill the server with connections, each of which leaves a command of less than 16 kB incomplete."""
    command = hiredis.pack_command(("EXISTS", VALUE[: 15 * KB]))

    async def send(client: Client) -> None:
        client.writer.write(command[:-10])
        await asyncio.sleep(2)
        client.writer.write(command[-10:])
        await client.expect(b":0\r\n")

    return await count_disconnected(await connect_until_refused(server), send)


async def unfinished_handshakes(server: Server) -> int:
    """Begin 2,000 TLS handshakes, and finish none."""
    assert server.context is not None
    with suppress(ssl.SSLWantReadError):
        server.context.wrap_bio(ssl.MemoryBIO(), hello := ssl.MemoryBIO(), server_hostname="a").do_handshake()
    first_message, writers = hello.read(), []
    for _ in range(2_000):
        writers.append((await asyncio.open_connection(*server.address))[1])
        writers[-1].write(first_message)
    await asyncio.sleep(1)
    for writer in writers:
        writer.transport.abort()
    return 0


async def search(client: Client, *words) -> Any:
    """Send a search command, and repeat it after TRYAGAIN. Returns its decoded reply."""
    while True:
        client.send(*words)
        parser = hiredis.Reader()
        while (reply := parser.gets()) is False:
            parser.feed(await client.reader.read(MB) or await client.reader.readexactly(1))
        if not (isinstance(reply, Exception) and str(reply).startswith("TRYAGAIN")):
            return reply


async def abandoned_cursors(server: Server) -> int:
    """Open cursors over the index `SHORT_ROWS` until one is refused, and then read the first to its end."""
    [client], cursors = await server.connect(1), []
    query = "FT.AGGREGATE", SHORT_ROWS, "*", "LOAD", "*", "WITHCURSOR", "COUNT", 1, "TIMEOUT", 60_000
    while not isinstance(reply := await search(client, *query), Exception):
        cursors.append(reply[1])
    assert "too many cursors" in str(reply)
    page, cursor = await search(client, "FT.CURSOR", "READ", SHORT_ROWS, cursors[0], "COUNT", DOCUMENTS)
    assert (len(page[1:]), cursor) == (DOCUMENTS - 1, 0)
    return 0


async def large_search_results(server: Server) -> int:
    """Let many clients search the index `LONG_ROWS` at once, for results of 3 MB and one of 40 MB."""
    counts = [40, *[3] * 7]

    async def ask(client: Client) -> None:
        count = counts.pop()
        reply = await search(client, "FT.SEARCH", LONG_ROWS, "*", "LIMIT", 0, count, "TIMEOUT", 60_000)
        assert len(reply) == 7 if count == 3 else "client_memory_bytes_max" in str(reply)

    return await count_disconnected(await server.connect(len(counts)), ask)


async def transaction_of_searches(server: Server) -> int:
    [client] = await server.connect(1)
    client.send("MULTI")
    client.send("FT.SEARCH", LONG_ROWS, "*", "LIMIT", 0, 1, times=100)
    await client.expect(b"+OK\r\n" + b"+QUEUED\r\n" * 100)
    first, *_, last = await search(client, "EXEC")
    assert first[2][-1] == VALUE and "outside MULTI" in str(last)
    return 0


Load = Callable[[Server], Awaitable[int]]


class Outcome(NamedTuple):
    peak_bytes: list[int]  # the highest resident memory of each process
    disconnected: int


def measure(load: Load, server: Server, processes: list[psutil.Process]) -> Outcome:
    """Run `load`, and watch the resident memory of `processes` meanwhile."""

    async def run() -> Outcome:
        highest = [process.memory_info().rss for process in processes]
        task = asyncio.create_task(asyncio.wait_for(load(server), 4 * DEADLINE_S))
        while not task.done():
            await asyncio.wait([task], timeout=0.01)
            highest = [max(size, one.memory_info().rss) for size, one in zip(highest, processes, strict=True)]
        while server.clients:
            server.clients.pop().writer.transport.abort()
        await asyncio.sleep(0)
        return Outcome(highest, task.result())

    return asyncio.run(run())
