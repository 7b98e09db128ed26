"""A client that sends random pipelines, and compares every reply with that of a private model of its keys.

No other client writes these keys, so each reply is determined. The commands repeat keys and arguments, and
give keys of every type an expiry, which must then stay the same through failovers, restarts and slot moves.
A key with a write in doubt is replaced by a new one. All other keys are read again when the run has healed.

Most expiries are years away, so they can be checked whatever the clocks do. A key with a short TTL may be
missing early only if its primary has changed or that primary's clock has jumped, and must not come back.
"""

import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.client import Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import (
    IN_DOUBT,
    WRONG_REPLY,
    Dialogue,
    DialogueRunner,
    Words,
    error_code,
)
from azimuth.cluster.sim.kernel.clock import WALL_START_US
from azimuth.cluster.sim.kernel.config import ReferenceLoad
from azimuth.cluster.sim.key_slots import slots_with_keys
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.data import HANDLERS
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.replies import encode

LARGE_PIPELINE_SHARE: Final = 0.1
TRANSACTION_SHARE: Final = 0.1  # of the requests in a pipeline
_FIRST_NUMBER: Final = 100  # above the numbers of the forwarder checks
_YEAR_MS: Final = 365 * 86_400_000
_NOW_MS: Final = WALL_START_US // 1000  # the model's clock, which stands still
_RELATIVE_EXPIRY_MS: Final = _NOW_MS + _YEAR_MS  # in the model, until a read has returned the exact time
_SHORT_EXPIRIES_MS: Final = range(_NOW_MS, _NOW_MS + 1_000)
_CLOCK_ERROR_MS_MAX: Final = _YEAR_MS // 50  # more than all jumps of a run's clocks

# The commands for each type of key; the first one creates the key, and the last one reads all of it.
# Capitals and digits are sent as they are, and `_ARGUMENTS` explains the other words. Words in brackets are
# repeated. `key` is the same key throughout a command, and `other` is any key of the same type.
_COMMANDS: Final = {
    "string": (
        "SET key word", "SET key word PX year", "SET key word PXAT date", "SET key word KEEPTTL",
        "SET key word NX", "SET key word GET", "APPEND key word", "GETDEL key", "MSET [other word]",
        "MGET [other]", "GET key",
    ),
    "counter": ("INCR key", "INCR key", "DECRBY key number", "GET key"),
    "list": ("RPUSH key [word]", "LPUSH key [word]", "RPOP key number", "LRANGE key 0 -1"),
    "set": ("SADD key [word]", "SREM key [word]", "SMEMBERS key"),
    "hash": ("HSET key [word word]", "HDEL key [word]", "HGETALL key"),
    "sorted": ("ZADD key [number word]", "ZREM key [word]", "ZRANGE key 0 -1 WITHSCORES"),
    "expiring": ("SET key word PX moment", "GET key"),
}  # fmt: skip
_LASTING_KEY_COMMANDS: Final = (
    "PEXPIREAT key date", "PEXPIRE key year", "PERSIST key", "PEXPIRETIME key", "PEXPIRETIME key",
    "EXISTS [other]", "TOUCH [other]", "DEL [other]", "UNLINK [other]",
)  # fmt: skip
_ARGUMENTS: Final[dict[str, Sequence[object]]] = {
    "word": ("a", "b", "7", "", "\r\n", "$1\r\né"),  # few, so that members and fields repeat
    "number": range(1, 9),
    "moment": range(20, 500),
    "year": range(_YEAR_MS, _YEAR_MS + 1),
    "date": range(_NOW_MS + 2 * _YEAR_MS, _NOW_MS + 3 * _YEAR_MS),
}
_KEY_SUFFIXES: Final = ("", "", "", " {x}", "\r\n*1\r\n", "\0é", "k" * 70)
_READS: Final = ("GET", "MGET", "LRANGE", "SMEMBERS", "HGETALL", "ZRANGE", "PEXPIRETIME", "EXISTS", "TOUCH")


@dataclass(slots=True)
class _Key:
    """A place in the client's set of keys. Its name changes after a write in doubt."""

    tag: str
    type: str
    suffix: str  # differs between the client's keys
    generation: int = 0

    @property
    def name(self) -> str:
        return f"{{{self.tag}}}{self.type}-{self.generation}-{self.suffix}"


class _Expiring(NamedTuple):
    """The last write of a key with a short TTL."""

    sent_us: int
    clocks: dict[Machine, int]  # the time on each machine's clock at `sent_us`
    ttl_ms: int


# One command, or a transaction from its WATCH or MULTI to its EXEC. The last reply is its result.
Request = Sequence[Words]


class ReferenceClient(DialogueRunner):
    """The client for the keys with the hash tags `tags`, which one connection must be able to reach."""

    kind = "reference"

    def __init__(
        self, sim: SimCluster, number: int, router: Machine | None, load: ReferenceLoad, tags: Sequence[str]
    ) -> None:
        super().__init__(sim, number, router)
        self.has_read_all = False
        self._load = load
        types = self.rng.sample(sorted(_COMMANDS), self.rng.randint(2, len(_COMMANDS)))
        self._keys = [
            _Key(self.rng.choice(tags), self.rng.choice(types), f"{one}{self.rng.choice(_KEY_SUFFIXES)}")
            for one in range(load.keys)
        ]
        self._spell = self.rng.choice((str.upper, str.lower, str.title))  # the names of commands
        self._model = Keyspace(lambda members, count: members[:count])
        self._model.now_ms = _NOW_MS
        self._unchecked: Sequence[Request] = ()  # the latest pipeline
        self._sent_us = 0
        self._sent_clocks: dict[Machine, int] = {}  # the time on each machine's clock at `_sent_us`
        self._expiring: dict[str, _Expiring] = {}  # by key
        self._has_created_keys = self._is_finishing = False

    def finish(self) -> None:
        """Begin to read all keys, until `has_read_all` is true."""
        self._is_finishing = True
        self.restart()

    # -- dialogues -----------------------------------------------------------------------------------------

    @property
    def is_over(self) -> bool:
        return self.has_read_all if self._is_finishing else super().is_over

    def choose_node(self) -> Machine:
        if self.sim.setup.plain:
            return super().choose_node()
        shard = self.sim.owner(key_slot(self._keys[0].tag.encode()))
        return self.sim.primary_of(shard) or self.sim.machines[self.rng.choice(self.sim.serving_nodes[shard])]

    def converse(self) -> Dialogue:
        self._check_replies()  # of a pipeline whose connection has ended
        if not (self._is_finishing or self.sim.may_begin()):
            return
        yield from self._send(self._reads(self.rng.choice(self._keys)))  # so that an outage costs few keys
        if self._is_finishing and not self.has_seen_error:
            yield from self._send([request for key in self._keys for request in self._reads(key)])
            self.has_read_all = not self.has_seen_error
        while not self.has_seen_error and not self.is_over and self.sim.may_begin():
            requests = self._draw_pipeline()
            if self.rng.random() * 100 < self._load.slow_reader_percent:
                self.delay_reading()
            yield from self._send(requests)
            pause_us = len(requests) * self.sim.config.duration_us // self._load.commands
            yield 0 if self.has_seen_error else self.rng.randrange(2 * pause_us)

    def _send(self, requests: Sequence[Request]) -> Dialogue:
        self._unchecked, self._sent_us = requests, self.sim.world.now
        self._sent_clocks = {machine: machine.clock.now_us() for machine in self.sim.machines.values()}
        yield [(self._spell(name), *rest) for request in requests for name, *rest in request]
        self._check_replies()

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Accept every reply for now, because an error can cause other errors in its pipeline."""

    # -- drawing commands ----------------------------------------------------------------------------------

    def _draw_pipeline(self) -> list[Request]:
        rng = self.rng
        if not self._has_created_keys:
            self._has_created_keys = True
            created = [[self._fill(_COMMANDS[key.type][0], key, [key])] for key in self._keys]
            lasting = [key for key in self._keys if key.type != "expiring" and rng.random() < 0.5]
            return [*created, *([self._fill("PEXPIREAT key date", key, [key])] for key in lasting)]
        is_large = rng.random() < LARGE_PIPELINE_SHARE
        count = self._load.pipeline_commands_max if is_large else rng.randint(1, 4)
        keys = rng.sample(self._keys, rng.randint(1, min(len(self._keys), 8)))
        return [self._draw_request(keys) for _ in range(count)]

    def _draw_request(self, keys: Sequence[_Key]) -> Request:
        if self.rng.random() >= TRANSACTION_SHARE:
            return [self._draw_command(keys)]
        tag = self.rng.choice(keys).tag
        in_slot = [key for key in keys if key.tag == tag]
        count = self.rng.randint(1, self._load.repeats_max)
        watch = [self._fill("WATCH [other]", in_slot[0], in_slot)] if self.rng.random() < 0.3 else []
        return [*watch, ("MULTI",), *(self._draw_command(in_slot) for _ in range(count)), ("EXEC",)]

    def _draw_command(self, keys: Sequence[_Key]) -> Words:
        key = self.rng.choice(keys)
        is_generic = key.type != "expiring" and self.rng.random() < 0.3
        template = self.rng.choice(_LASTING_KEY_COMMANDS if is_generic else _COMMANDS[key.type])
        return self._fill(template, key, [other for other in keys if other.type == key.type])

    def _fill(self, template: str, key: _Key, others: Sequence[_Key]) -> Words:
        """Return the words of the command that `template` describes, with random arguments."""
        head, _, repeated = template.rstrip("]").partition("[")
        words = head.split() + repeated.split() * self.rng.randint(1, self._load.repeats_max)
        return [_draw_word(self.rng, word, key, others) for word in words]

    def _reads(self, key: _Key) -> list[Request]:
        """Return the requests that read the value and the expiry of `key`."""
        templates = (_COMMANDS[key.type][-1], "PEXPIRETIME key")[: 1 if key.type == "expiring" else 2]
        return [[self._fill(template, key, [key])] for template in templates]

    # -- checking replies ----------------------------------------------------------------------------------

    def _check_replies(self) -> None:
        """Check the replies to the latest pipeline. A request without a reply is in doubt."""
        requests, self._unchecked = self._unchecked, ()
        replies, end = self.replies, 0
        if requests and (error := next(filter(error_code, replies), None)) is not None:
            self.check_error(error, *(() if self.router or self.sim.setup.plain else ("MOVED",)))
        names = {key.name for key in self._keys}
        in_doubt: set[str] = set()
        for request in requests:
            end += len(request)
            commands = [words for words in request if words[0] not in ("WATCH", "MULTI", "EXEC")]
            if end > len(replies) or error_code(replies[end - 1]) == IN_DOUBT:
                in_doubt.update(*(names.intersection(words) for words in commands if words[0] not in _READS))
            elif (reply := replies[end - 1]) is None and request[0][0] == "WATCH":
                may_lose = any(map(error_code, replies[:end])) or self._may_lose(request[0][1:])
                if not Excuse.REFERENCE_WATCH_LOST.use_if(may_lose, self.sim.trace.marks):
                    self.report(
                        WRONG_REPLY, f"EXEC after {request[0]} returned null, and nothing had changed"
                    )
            elif not error_code(reply):
                results = [reply] if len(request) == 1 else reply
                if not isinstance(results, list) or len(results) != len(commands):
                    self.report(WRONG_REPLY, f"EXEC of {len(commands)} commands was answered {reply!r}")
                    continue
                for words, result in zip(commands, results, strict=True):
                    self._check(words, result, is_known=in_doubt.isdisjoint(words))
        for key in self._keys:
            key.generation += key.name in in_doubt

    def _may_lose(self, keys: Words) -> bool:
        """Return whether a transaction of the latest pipeline may lose its WATCH of `keys`: because a key can
        expire, or after a change of their primary or a lost connection."""
        if any(map(self._may_have_expired, keys)) or self._has_changed_primary(keys[0], self._sent_us):
            return True
        settlement = self.sim.settlement
        return settlement is not None and settlement.has_lost_connection(
            f"client-{self.number}", self._sent_us
        )

    def _may_have_expired(self, key: str) -> bool:
        """Return whether `key` has had a short TTL that may be over on the clock of its primary."""
        if (write := self._expiring.get(key)) is None:
            return False
        shard = self.sim.owner(key_slot(key.encode()))
        ttl_us = (write.ttl_ms - 1) * 1000  # an engine counts whole milliseconds
        return self._has_changed_primary(key, write.sent_us) or any(
            machine.clock.now_us() - then_us + machine.clock.wall_jumped_since(write.sent_us) >= ttl_us
            for machine, then_us in write.clocks.items()
            if machine.shard == shard
        )

    def _has_changed_primary(self, key: str, since_us: int) -> bool:
        """Return whether the slot of `key` has moved, or its primary has changed, since `since_us`."""
        sim, slot = self.sim, key_slot(key.encode())
        return sim.owners.has_moved(slot, since_us) or any(
            sim.machines[node].shard == sim.owner(slot) and "primary" in states
            for node, *states in sim.trace.serving_changes(since_us)
        )

    def _check(self, words: Words, reply: object, *, is_known: bool) -> None:
        """Execute `words` in the model, and compare the replies. Without `is_known`, a key is in doubt."""
        model, key = self._model, words[1].encode()
        expiry_ms = model.expires.get(key)
        if words[0] == "GET" and reply is None and expiry_ms in _SHORT_EXPIRIES_MS:
            if Excuse.REFERENCE_KEY_EXPIRED.use_if(self._may_have_expired(words[1]), self.sim.trace.marks):
                model.delete(key)
        elif words[0] == "PEXPIRETIME" and expiry_ms == _RELATIVE_EXPIRY_MS and isinstance(reply, int):
            is_close = abs(reply - _RELATIVE_EXPIRY_MS) <= _CLOCK_ERROR_MS_MAX
            model.expires[key] = reply if is_close else _RELATIVE_EXPIRY_MS
        expected = _execute(model, [word.encode() for word in words])
        if words[0] == "SET" and (new_ms := model.expires.get(key, 0)) in _SHORT_EXPIRIES_MS:
            self._expiring[words[1]] = _Expiring(self._sent_us, self._sent_clocks, new_ms - _NOW_MS)
        if is_known:
            self.sim.trace.marks["reference_reply_checked"] += 1
            if _in_order(words[0], reply) != _in_order(words[0], expected):
                self.report(WRONG_REPLY, f"{words} was answered {reply!r} instead of {expected!r}")


def _draw_word(rng: random.Random, word: str, key: _Key, others: Sequence[_Key]) -> str:
    if word in ("key", "other"):
        return (key if word == "key" else rng.choice(others)).name
    return str(rng.choice(_ARGUMENTS[word])) if word in _ARGUMENTS else word


def _execute(model: Keyspace, args: Sequence[bytes]) -> object:
    """Execute a command in `model`, and return its reply as a client parses it."""
    name = args[0].lower()
    if name == b"pexpiretime":
        return model.expires.get(args[1], -1) if args[1] in model.data else -2
    reader = hiredis.Reader()
    reader.feed(encode(HANDLERS[name](model, args)))
    return reader.gets()


def _in_order(name: str, reply: Any) -> object:
    """Return `reply`, sorted if the command `name` promises no order."""
    if name == "HGETALL" and isinstance(reply, list):
        return sorted(zip(reply[::2], reply[1::2], strict=False))
    return sorted(reply) if name == "SMEMBERS" and isinstance(reply, list) else reply


@cache
def _tag_of(slot: int) -> str:
    """Return a hash tag that maps to `slot`."""
    return next(tag for number in itertools.count() if key_slot((tag := f"s{number}").encode()) == slot)


def start_reference_clients(sim: SimCluster, router: Machine | None) -> list[ReferenceClient]:
    """Start the run's reference clients: one behind a forwarder, and otherwise one for each slot."""
    load, tags = sim.config.reference_load, list(sim.tags.values())
    if load is None:
        return []
    tags += [_tag_of(slot) for shard in sim.shards for slot in slots_with_keys(sim, shard)[1 : load.slots]]
    groups = [[*tags, "other"]] if router is not None or sim.setup.plain else [[tag] for tag in tags]
    load = replace(load, commands=max(1, load.commands // len(groups)))
    clients = [ReferenceClient(sim, _FIRST_NUMBER + at, router, load, one) for at, one in enumerate(groups)]
    for client in clients:
        client.start()
    return clients
