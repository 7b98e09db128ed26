"""The workloads. Each has a checker that reads its replies from the history (history.py).

A workload draws an operation, builds its request, and converts the reply for the history. Keys carry the hash
tag of their intended shard, so every shard gets load. Values begin with the tokens `v1`, `v2` …, which are
unique within a run, and may have filler (values.py). The replies of `effects` are not checked: it exercises
the replicas' digests with commands whose effects differ from the request (expiry, SPOP, XADD *).

Workloads depend only on a `Stage`, not on the simulator, so real clients use them too.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any

from azimuth.cluster.scenario.workloads.base import (
    Request,
    Stage,
    Workload,
    WriteOrRead,
    as_text,
    as_texts,
    as_whole,
    command,
    last_tokens,
)
from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.scenario.workloads.pipelines import Pipeline
from azimuth.cluster.scenario.workloads.values import SizeChooser, ValueSizes, token_of
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.scripts import NUMBERED, NUMBERED_DIGEST
from azimuth.cluster.types import ShardId, Slot

SMALL_OPS_PER_KEY = 60
SMALL_VALUES = ("a", "b", "c")
SESSION_TTLS_MS = (250, 1_000, 3_000, 1_800_000, 1_800_000, 1_800_000)
PLAYERS = 5  # per leaderboard
BLOCKS_S = "0.2"  # BLPOP timeout
LISTEN = "LISTEN"
LISTEN_S = 0.4
MESSAGES = (b"message", b"pmessage", b"smessage")  # first element of a message pushed to a subscriber
CITY = (2.35, 48.86)  # longitude and latitude of the city centre


class Register(WriteOrRead):
    kind = "register"
    write_percent = 45

    def write(self, shard: ShardId, key: str) -> Request:
        value = self.new_value()
        return command(shard, "SET", key, value, "SET", key, value)

    def understand(self, op: Op, reply: object) -> object:
        return as_text(reply) if op.command == "GET" else None

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "SET":
            return (token_of(op.argument),)
        return (token_of(reply),) if isinstance(reply, bytes) else ()


class List(WriteOrRead):
    kind = "list"

    def write(self, shard: ShardId, key: str) -> Request:
        value = self.new_value()
        return command(shard, "RPUSH", key, value, "RPUSH", key, value)

    def read(self, shard: ShardId, key: str) -> Request:
        return command(shard, "LRANGE", key, None, "LRANGE", key, "0", "-1")

    def understand(self, op: Op, reply: object) -> object:
        return as_texts(reply) if op.command == "LRANGE" else reply

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        return (token_of(op.argument),) if op.command == "RPUSH" else last_tokens(reply, 3)


class Counter(WriteOrRead):
    kind = "counter"

    def write(self, shard: ShardId, key: str) -> Request:
        return command(shard, "INCR", key, None, "INCR", key)

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "GET":
            return int(reply) if isinstance(reply, bytes) else 0
        return reply


class Chain(WriteOrRead):
    kind = "chain"

    def draw(self) -> Request:
        shard, key = self.pick()
        value = self.new_value()
        return command(shard, "SETGET", key, value, "SET", key, value, "GET")

    def understand(self, op: Op, reply: object) -> object:
        return as_text(reply)

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        shown = [token_of(op.argument)] if op.command == "SETGET" else []
        return [*shown, token_of(reply)] if isinstance(reply, bytes) else shown


class Set(WriteOrRead):
    kind = "set"

    def write(self, shard: ShardId, key: str) -> Request:
        value = self.new_value()
        return command(shard, "SADD", key, value, "SADD", key, value)

    def read(self, shard: ShardId, key: str) -> Request:
        return command(shard, "SMEMBERS", key, None, "SMEMBERS", key)

    def understand(self, op: Op, reply: object) -> object:
        return sorted(as_texts(reply)) if op.command == "SMEMBERS" else reply

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "SADD":
            return (token_of(op.argument),)
        return [member.partition(":")[0] for member in as_texts(reply)]


class Transaction(Workload):
    kind = "transaction"

    def draw(self) -> Request:
        shard, _ = self.pick()
        tag = self.stage.tags[shard]
        parts: list[tuple[str, str, str | None]] = []
        for _ in range(self.rng.randint(2, 4)):
            key = f"{{{tag}}}transaction{int(self.rng.random() * max(2, self.keys))}"
            parts.append(("RPUSH", key, self.new_value()) if self.writes() else ("LRANGE", key, None))
        return self._request(shard, parts)

    def _request(self, shard: ShardId, parts: list[tuple[str, str, str | None]]) -> Request:
        commands = tuple(
            (command, key, value) if value is not None else (command, key, "0", "-1")
            for command, key, value in parts
        )
        return Request(shard, "TXN", parts[0][1], tuple(parts), (("MULTI",), *commands, ("EXEC",)))

    def final_reads(self) -> list[Request]:
        found = []
        for shard in self.shards:
            tag = self.stage.tags[shard]
            keys = [f"{{{tag}}}transaction{number}" for number in range(max(2, self.keys))]
            found.append(self._request(shard, [("LRANGE", key, None) for key in keys]))
        return found

    def understand(self, op: Op, reply: object) -> object:
        return tuple(as_texts(part) if isinstance(part, list) else part for part in self._parts(reply))

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        argument: Any = op.argument
        shown = [token_of(value) for _, _, value in argument if value is not None]
        for part in self._parts(reply):
            shown += last_tokens(part, 2)
        return shown

    def _parts(self, reply: object) -> Sequence[object]:
        return reply if isinstance(reply, list) else ()


class Small(Workload):
    kind = "small"

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        super().__init__(stage, keys, rng)
        self._drawn = 0

    def pick(self) -> tuple[ShardId, str]:
        """Choose a shard and a key.

        Keys are regularly replaced by new ones, because checking linearizability can take exponential time in
        the length of a key's history.
        """
        self._drawn += 1
        shard = self.shards[int(self.rng.random() * len(self.shards))]
        era = self._drawn // (SMALL_OPS_PER_KEY * self.keys)
        return shard, f"{{{self.stage.tags[shard]}}}small{int(self.rng.random() * self.keys)}.{era}"

    def draw(self) -> Request:
        shard, key = self.pick()
        value = self.sizes.label(self.rng.choice(SMALL_VALUES), may_be_empty=True)
        name = self.rng.choice(("SET", "GET", "GET", "SETNX", "DEL"))
        if name in ("SET", "SETNX"):
            return command(shard, name, key, value, name, key, value)
        return command(shard, name, key, None, name, key)

    def understand(self, op: Op, reply: object) -> object:
        match op.command:
            case "GET":
                return as_text(reply)
            case "SET":
                return None
            case _:
                return reply


class Effects(Workload):
    kind = "effects"

    def draw(self) -> Request:
        shard, key = self.pick()
        rng, value = self.rng, self.sizes.label(self.stage.unique(), may_be_empty=True)
        number = str(rng.randint(1, 9))
        words = rng.choice(
            (
                ("SET", f"{key}s", value, "PX", str(rng.randint(20, 3000))),
                ("SET", f"{key}s", value),
                ("APPEND", f"{key}a", number),
                ("PEXPIRE", f"{key}s", str(rng.randint(10, 2000))),
                ("PERSIST", f"{key}s"),
                ("GETDEL", f"{key}s"),
                ("HSET", f"{key}h", number, value),
                ("HINCRBY", f"{key}hc", number, "1"),
                ("HDEL", f"{key}h", number),
                ("SADD", f"{key}m", value, number),
                ("SPOP", f"{key}m"),
                ("ZADD", f"{key}z", number, value),
                ("ZREM", f"{key}z", value),
                ("XADD", f"{key}x", "*", "f", value),
                ("LPUSH", f"{key}l", value),
                ("RPOP", f"{key}l"),
                ("DEL", f"{key}m"),
                ("PEXPIRE", f"{key}l", str(rng.randint(10, 500))),
            )
        )
        return command(shard, words[0], key, words[1:], *words)

    def understand(self, op: Op, reply: object) -> object:
        return as_text(reply) if isinstance(reply, bytes) else reply


# -- application workloads --


class Session(Register):
    """A workload that writes and reads web sessions with a TTL. Half of the sessions outlive any run, and the
    others expire during it."""

    kind = "session"
    write_percent = 35

    def write(self, shard: ShardId, key: str) -> Request:
        value, ttl_ms = self.new_value(), self.rng.choice(SESSION_TTLS_MS)
        return command(shard, "SET", key, [value, ttl_ms], "SET", key, value, "PX", str(ttl_ms))

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "SET":
            argument: Any = op.argument
            return (token_of(argument[0]),)
        return super().values_shown(op, reply)


class Leaderboard(WriteOrRead):
    kind = "leaderboard"

    def draw(self) -> Request:
        shard, key = self.pick()
        player = f"p{int(self.rng.random() * PLAYERS)}"
        if self.writes():
            return command(shard, "ZINCRBY", key, player, "ZINCRBY", key, "1", player)
        if self.rng.random() < 0.5:
            return command(shard, "ZSCORE", key, player, "ZSCORE", key, player)
        return self.read(shard, key)

    def read(self, shard: ShardId, key: str) -> Request:
        return command(shard, "ZRANGE", key, None, "ZRANGE", key, "0", "-1", "REV", "WITHSCORES")

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "ZRANGE":
            words = reply if isinstance(reply, list) else []
            return [
                [as_text(name), as_whole(score)] for name, score in zip(words[::2], words[1::2], strict=True)
            ]
        return as_whole(reply)


class Stream(WriteOrRead):
    kind = "stream"

    def draw(self) -> Request:
        shard, key = self.pick()
        if self.writes():
            value = self.new_value()
            return command(shard, "XADD", key, value, "XADD", key, "*", "f", value)
        if self.rng.random() < 0.5:
            count = self.rng.randint(1, 20)
            return command(shard, "XREVRANGE", key, count, "XREVRANGE", key, "+", "-", "COUNT", str(count))
        return self.read(shard, key)

    def read(self, shard: ShardId, key: str) -> Request:
        return command(shard, "XRANGE", key, None, "XRANGE", key, "-", "+")

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "XADD":
            return as_text(reply)
        return (
            [[as_text(name), as_text(fields[1])] for name, fields in reply] if isinstance(reply, list) else []
        )

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "XADD":
            return (token_of(op.argument),)
        entries = reply if isinstance(reply, list) else []
        newest = entries[:3] if op.command == "XREVRANGE" else entries[-3:]
        return [token_of(fields[1]) for _, fields in newest]


class Geo(WriteOrRead):
    """A workload that adds and looks up positions in a city, with GEOADD, GEOPOS and GEOSEARCH."""

    kind = "geo"

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        super().__init__(stage, keys, rng)
        self._newest: dict[str, str] = {}  # key -> the member of the latest GEOADD, which may have failed

    def draw(self) -> Request:
        shard, key = self.pick()
        newest = self._newest.get(key)
        if self.writes() or newest is None:
            member = self._newest[key] = self.stage.unique()
            lon, lat = (round(middle + self.rng.uniform(-0.2, 0.2), 6) for middle in CITY)
            return command(
                shard, "GEOADD", key, [member, lon, lat], "GEOADD", key, f"{lon:f}", f"{lat:f}", member
            )
        if self.rng.random() < 0.5:
            return command(shard, "GEOPOS", key, newest, "GEOPOS", key, newest)
        return self.read(shard, key)

    def read(self, shard: ShardId, key: str) -> Request:
        lon, lat = (f"{middle:f}" for middle in CITY)
        words = ("GEOSEARCH", key, "FROMLONLAT", lon, lat, "BYRADIUS", "50", "km", "WITHCOORD")
        return command(shard, "GEOSEARCH", key, None, *words)

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "GEOADD" or not isinstance(reply, list):
            return reply
        if op.command == "GEOPOS":
            return [float(each) for each in reply[0]] if reply and reply[0] is not None else None
        return sorted([as_text(member), *(float(each) for each in place)] for member, place in reply)

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "GEOADD":
            argument: Any = op.argument
            return (argument[0],)
        found = reply if isinstance(reply, list) else []
        if op.command == "GEOPOS":
            return (str(op.argument),) if found and found[0] is not None else ()
        return [member.decode() for member, _ in found]


class Bank(Workload):
    """A workload of transfers between bank accounts, and audits that read all accounts.

    Each shard has a list of all its transfers (the ledger) and `keys` accounts, at least two. The balances
    always sum to 0.
    """

    kind = "bank"
    write_percent = 75

    def draw(self) -> Request:
        shard = self.shards[int(self.rng.random() * len(self.shards))]
        return self._transfer(shard) if self.writes() else self._audit(shard)

    def _ledger(self, shard: ShardId) -> str:
        return f"{{{self.stage.tags[shard]}}}bank"

    def _accounts(self, shard: ShardId) -> list[str]:
        return [f"{self._ledger(shard)}{number}" for number in range(max(2, self.keys))]

    def _transfer(self, shard: ShardId) -> Request:
        ledger, accounts = self._ledger(shard), self._accounts(shard)
        giver, taker = self.rng.sample(range(len(accounts)), 2)
        amount = self.rng.randint(1, 100)
        entry = f"{self.stage.unique()}:{giver}:{taker}:{amount}"
        commands = (
            ("MULTI",),
            ("DECRBY", accounts[giver], str(amount)),
            ("INCRBY", accounts[taker], str(amount)),
            ("RPUSH", ledger, entry),
            ("EXEC",),
        )
        return Request(shard, "TRANSFER", ledger, entry, commands)

    def _audit(self, shard: ShardId) -> Request:
        ledger = self._ledger(shard)
        reads = (*(("GET", account) for account in self._accounts(shard)), ("LRANGE", ledger, "0", "-1"))
        return Request(shard, "AUDIT", ledger, None, (("MULTI",), *reads, ("EXEC",)))

    def final_reads(self) -> list[Request]:
        return [self._audit(shard) for shard in self.shards]

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "TRANSFER" or not isinstance(reply, list) or not reply:
            return reply
        return [[as_whole(balance) for balance in reply[:-1]], as_texts(reply[-1])]

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "TRANSFER":
            return (token_of(op.argument),)
        return last_tokens(reply[-1], 3) if isinstance(reply, list) and reply else []


# -- workloads that use scripts or dedicated connections --


class Queue(WriteOrRead):
    """A job queue with blocking workers. Jobs are taken about as often as they are pushed."""

    kind = "queue"
    write_percent = 50

    def draw(self) -> Request:
        shard, key = self.pick()
        if self.writes():
            value = self.new_value()
            return command(shard, "PUSH", key, value, "RPUSH", key, value)
        return command(shard, "TAKE", key, None, "BLPOP", key, BLOCKS_S)

    def read(self, shard: ShardId, key: str) -> Request:
        return command(shard, "REST", key, None, "LRANGE", key, "0", "-1")

    def understand(self, op: Op, reply: object) -> object:
        if op.command == "TAKE":
            return as_text(reply[1]) if isinstance(reply, list) and reply else None
        return as_texts(reply) if op.command == "REST" else reply

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        if op.command == "PUSH":
            return (token_of(op.argument),)
        return last_tokens(reply, 1 if op.command == "TAKE" else 3)


class Script(List):
    """A workload that tests the atomicity of Lua scripts.

    Its script increments a counter, and then appends a value tagged with the new count to a list. Each tag
    must therefore equal the value's position in the list. A mismatch shows that a script was only partly
    applied, and is reported as a value that no client wrote.

    Once a shard has acknowledged the script, most calls use EVALSHA. Every fourth call still sends the text,
    because a shard forgets its scripts when all its nodes restart.
    """

    kind = "script"
    write_percent = 50

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        super().__init__(stage, keys, rng)
        self._calls = 0
        self._acknowledged: set[str] = set()  # the keys for which the script has run

    def write(self, shard: ShardId, key: str) -> Request:
        value = self.new_value()
        self._calls += 1
        by_digest = key in self._acknowledged and self._calls % 4 > 0
        call = ("EVALSHA", NUMBERED_DIGEST) if by_digest else ("EVAL", NUMBERED)
        return command(shard, "RPUSH", key, value, *call, "2", f"{key}n", key, value)

    def understand(self, op: Op, reply: object) -> object:
        if op.command != "LRANGE":
            self._acknowledged.add(op.key)
            return reply
        numbered = enumerate(as_texts(reply), 1)
        return [entry.removesuffix(f":{number}") for number, entry in numbered]


class Message(Workload):
    """Publishers and subscribers of sharded channels.

    A LISTEN operation subscribes on a dedicated connection and collects messages for `LISTEN_S` seconds.
    """

    kind = "message"
    write_percent = 80
    publish, subscribe = "SPUBLISH", "SSUBSCRIBE"

    def draw(self) -> Request:
        shard, key = self.pick()
        if self.writes():
            value = self.new_value()
            return command(shard, "PUBLISH", key, value, self.publish, key, value)
        return command(self.subscriber_shard(shard), LISTEN, key, None, self.subscribe, key)

    def subscriber_shard(self, shard: ShardId) -> ShardId:
        return shard

    def understand(self, op: Op, reply: object) -> object:
        if op.command == LISTEN:
            return as_texts(reply)
        return reply[-1] if isinstance(reply, list) else reply  # a transaction ends with its PUBLISH


class Broadcast(Message):
    """A variant of `Message` with cluster-wide channels, whose subscribers connect to any shard."""

    kind = "broadcast"
    publish, subscribe = "PUBLISH", "SUBSCRIBE"

    def subscriber_shard(self, shard: ShardId) -> ShardId:
        return self.shards[int(self.rng.random() * len(self.shards))]


KINDS: dict[str, Callable[[Stage, int, random.Random], Workload]] = {
    "register": Register,
    "list": List,
    "counter": Counter,
    "chain": Chain,
    "set": Set,
    "transaction": Transaction,
    "small": Small,
    "effects": Effects,
    "session": Session,
    "leaderboard": Leaderboard,
    "stream": Stream,
    "geo": Geo,
    "bank": Bank,
    "queue": Queue,
    "script": Script,
    "message": Message,
    "broadcast": Broadcast,
    "pipeline": Pipeline,
}
UNSIZED_KINDS = ("counter", "leaderboard", "geo", "bank")  # they write numbers and names, not values
APPENDING_KINDS = ("list", "set", "transaction", "stream", "script", "pipeline")  # a read returns all values


def make_workload(kind: str, stage: Stage, keys: int, sizes: ValueSizes, seed: str) -> Workload:
    """Create a workload of `kind`. Its sizes have their own random numbers, so they change no other draw."""
    workload = KINDS[kind](stage, keys, random.Random(f"workload {seed}"))
    workload.sizes = SizeChooser(sizes, random.Random(f"value sizes {seed}"))
    return workload


def find_tags(shards: Sequence[ShardId], shard_of: Callable[[Slot], ShardId]) -> dict[ShardId, str]:
    """Return a hash tag for each shard that maps to one of its slots."""
    tags: dict[ShardId, str] = {}
    number = 0
    while len(tags) < len(shards):
        tag = f"t{number}"
        tags.setdefault(shard_of(key_slot(tag.encode())), tag)
        number += 1
    return tags
