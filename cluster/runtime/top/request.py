"""Answers one request of `azimuth top`.

The caller is an administrator, who can read all data. If the request names a user, the reply has only the
names of the keys which that user may read, as the engine's own ACL decides.
"""

import asyncio
import re
from collections.abc import Sequence
from heapq import nlargest
from operator import itemgetter
from typing import Any, Final

from azimuth.cluster.engine.info import fields_of, parse_info
from azimuth.cluster.front.session.slow_log import SLOW
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.consistency.engine_reads import ReadFailed, connect
from azimuth.cluster.runtime.logs.slow_log_watcher import SlowLogWatcher
from azimuth.cluster.runtime.pb.admin_pb2 import TopKey, TopReply, TopRequest
from azimuth.cluster.runtime.top.command_sample import CommandSample
from azimuth.cluster.runtime.top.key_sizes import scan_sizes
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine

ENGINE_TIMEOUT_S: Final = 6.0  # a script is silent for five seconds, and the engine then replies BUSY
SLOW_WINDOW_S: Final = 60
SLOW_COMMANDS_MAX: Final = 512
NAME_BYTES_MAX: Final = 1000  # of a key or a client
# A user may read a key if the ACL allows one of these.
_READS: Final = ("GET", "HGETALL", "LRANGE 0 0", "SMEMBERS", "ZRANGE 0 0", "XRANGE - +", "JSON.GET", "DUMP")


async def answer_top(
    node: Node, engine: ValkeyEngine, watcher: SlowLogWatcher, request: TopRequest
) -> TopReply:
    """Observe the node for the duration of `request`. The reply's `problem` explains any missing part."""
    reply = TopReply(is_primary=node.is_primary, engine_pid=engine.pid or 0)
    sample, duration_s = CommandSample(node, watcher), request.duration_ms / 1000
    sampling = asyncio.ensure_future(sample.collect(duration_s))
    try:
        async with asyncio.timeout(duration_s + ENGINE_TIMEOUT_S):
            await _add_engine_figures(reply, node, engine)
            if request.cursor:
                reply.scan.CopyFrom(await scan_sizes(engine, request, is_primary=reply.is_primary))
    except (ReadFailed, TimeoutError) as error:
        reply.problem = str(error) or "its engine does not answer"
    except BaseException:
        sampling.cancel()
        raise
    await sampling
    _add_sample(reply, sample, node, 2 * request.count)  # more, because the caller adds up several replies
    keys = [*reply.hot_keys, *reply.scan.biggest, *(slow.key for slow in reply.slow if slow.HasField("key"))]
    readable = await _readable(keys, node, engine, request.user, reply) if request.user else None
    for one in keys:
        one.is_hidden = readable is not None and one.key not in readable
        one.key = b"" if one.is_hidden else one.key[:NAME_BYTES_MAX]
    return reply


async def _add_engine_figures(reply: TopReply, node: Node, engine: ValkeyEngine) -> None:
    """Add the memory, the numbers of keys and the recent slow commands. Raises ReadFailed."""
    answer: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
    commands = [
        ("INFO", "memory", "keyspace"),
        ("SLOWLOG", "GET", str(SLOW_COMMANDS_MAX)),
        ("TIME",),
    ]
    if not engine.pid:
        raise ReadFailed("its engine is not running")
    engine.ask(commands, lambda replies: None if answer.done() else answer.set_result(replies))
    text, entries, now = await answer
    if not (isinstance(text, bytes) and isinstance(entries, list) and isinstance(now, list)):
        raise ReadFailed("its engine runs a long script or loads data")
    info = {**parse_info(text), **node.clients.parameters.overridden}
    reply.used_bytes, reply.maxmemory = int(info["used_memory"]), int(info["maxmemory"])
    for name in filter(re.compile(r"db\d+").fullmatch, info):
        reply.keys_by_database[int(name[2:])] = int(fields_of(info[name])["keys"])
    for command in node.clients.lanes.slow_clients.attributed(SLOW, entries):
        if int(now[0]) - command.at_s <= SLOW_WINDOW_S and not command.is_in_script:
            table = node.clients.table
            slow = reply.slow.add(
                command=(table and table.name_of(command.args)) or command.args[0].decode(errors="replace"),
                duration_us=command.amount,
                address=command.address,
                name=command.name[:NAME_BYTES_MAX],
            )
            for key in command.keys(table)[:1]:
                slow.key.CopyFrom(TopKey(key=key))
                slow.key.SetInParent()  # even if the name is empty


def _add_sample(reply: TopReply, sample: CommandSample, node: Node, count: int) -> None:
    reply.seconds, reply.sampled, reply.calls = sample.seconds, sample.sampled, sum(sample.by_client.values())
    for key, calls in nlargest(count, sample.by_key.items(), key=itemgetter(1)):
        reply.hot_keys.add(key=key, amount=calls)
    for (address, name), calls in nlargest(count, sample.by_client.items(), key=itemgetter(1)):
        reply.clients.add(address=address, name=name[:NAME_BYTES_MAX], calls=calls)
    behind = [one for one in node.clients.sessions.values() if one.output.is_backpressured]
    for one in behind[:count]:
        unread_bytes = one.output.send_progress().unsent
        reply.clients.add(
            address=one.address.encode(), name=one.name[:NAME_BYTES_MAX], unread_bytes=unread_bytes
        )


async def _readable(
    keys: Sequence[TopKey], node: Node, engine: ValkeyEngine, user: str, reply: TopReply
) -> set[bytes]:
    """Return the names among `keys` that `user` may read in each database that has keys, because a command's
    record does not show its database. Returns none if the engine cannot be asked."""
    engine_user, readable = node.users.engine_user(user), {one.key for one in keys}
    reply.lacks_user = not node.clients.may_have_user(user)
    if reply.lacks_user or engine_user is None:  # without users, `default` may read everything
        return set() if reply.lacks_user else readable
    try:
        async with asyncio.timeout(ENGINE_TIMEOUT_S), connect(engine) as reader:
            for database in list(reply.keys_by_database) or [0]:
                denied = set(readable)
                for name, *rest in (read.encode().split() for read in _READS):
                    asked = list(denied)
                    checks = [(b"ACL", b"DRYRUN", engine_user.encode(), name, key, *rest) for key in asked]
                    answers = await reader.read(database, checks) if checks else []
                    denied -= {key for key, answer in zip(asked, answers, strict=True) if answer == b"OK"}
                readable -= denied
    except ReadFailed, TimeoutError:
        return set()
    return readable
