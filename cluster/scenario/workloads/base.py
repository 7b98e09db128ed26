"""The base of all workloads. A workload generates requests for clients from its own random numbers."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.scenario.workloads.values import SizeChooser, ValueSizes, abbreviate, expand, token_of
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import ShardId

# Retry policy shared by simulated and real clients.
REDIRECTS_MAX = 8
RETRY_US = 30_000
DEFINITE = (
    "CLUSTERDOWN", "TRYAGAIN", "LOADING", "READONLY", "EXECABORT", "MASTERDOWN", "NOSCRIPT", "BUSY",
    "REFUSED",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Setup:
    """The cluster settings that affect how workload clients connect and what they send, such as users and
    TLS."""

    users: bool = False  # the cluster has the users of users.py, and clients must log in
    tls: bool = False  # on real processes; the simulator has no TLS
    plain: bool = False  # every node serves every key, and there are several databases
    command_bytes_max: int = 0  # size limit of a command; 0: the default, which no workload exceeds
    oversized_share: float = 0.15  # share of pipeline writes that exceed that limit, if it is set
    modules: tuple[str, ...] = ()  # on real processes: the values of `--module`


class Stage(Protocol):
    """The interface that a workload needs from a simulated or real cluster.

    It provides the cluster's shards and settings, and generates unique values to write.
    """

    @property
    def shards(self) -> Sequence[ShardId]: ...

    @property
    def tags(self) -> Mapping[ShardId, str]:
        """For each shard, a hash tag that maps to one of its slots (see `find_tags`)."""
        ...

    @property
    def setup(self) -> Setup: ...

    def unique(self) -> str:
        """Return a value that no other operation in the history writes."""
        ...


@dataclass(frozen=True, slots=True)
class Request:
    """An operation to send: its commands, and the fields to record in the history."""

    shard: ShardId
    command: str
    key: str
    argument: object
    commands: tuple[tuple[str, ...], ...]  # sent together; the last reply is the operation's result

    @property
    def data(self) -> bytes:
        """All commands, encoded as RESP, with whole values in place of their labels (values.py)."""
        return b"".join([pack(list(map(expand, words))) for words in self.commands])

    @property
    def replies(self) -> int:
        """The number of replies to expect."""
        return len(self.commands)


def as_text(reply: object) -> str | None:
    return abbreviate(reply) if isinstance(reply, bytes) else None


def as_texts(reply: object) -> list[str]:
    items = [item for item in reply if isinstance(item, bytes)] if isinstance(reply, (list, set)) else []
    # Most replies have only tokens. One check of the whole reply saves a call of `abbreviate` for each.
    if max(map(len, items), default=0) < 32 and (joined := b"".join(items)).isascii() and b"[" not in joined:
        return list(map(bytes.decode, items))
    return list(map(abbreviate, items))


def last_tokens(reply: object, count: int) -> list[str]:
    """Return the tokens of the last `count` values of the array `reply`."""
    return [token_of(item) for item in reply[-count:]] if isinstance(reply, list) else []


def as_whole(reply: object) -> object:
    """Convert a score or balance reply to an integer. A null reply becomes 0."""
    return int(reply) if isinstance(reply, bytes) else 0 if reply is None else reply


class Workload:
    """A generator of one kind of operation, over `keys` keys per shard."""

    kind = ""
    write_percent = 65

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        self.stage = stage
        self.rng = rng
        self.keys = keys
        self.shards = list(stage.shards)  # they name groups of keys, which outlive the removal of a shard
        self.sizes = SizeChooser(ValueSizes(), rng)

    def new_value(self) -> str:
        """Return the label of a value that no other operation writes."""
        return self.sizes.label(self.stage.unique())

    def pick(self) -> tuple[ShardId, str]:
        shard = self.shards[int(self.rng.random() * len(self.shards))]
        return shard, f"{{{self.stage.tags[shard]}}}{self.kind}{int(self.rng.random() * self.keys)}"

    def writes(self) -> bool:
        return self.rng.random() * 100 < self.write_percent

    def draw(self) -> Request:
        raise NotImplementedError

    def draw_probe(self) -> Request:
        """Return a request for an availability probe, which sends many without waiting for the replies."""
        return self.draw()

    def final_reads(self) -> list[Request]:
        """Return the requests that read every key once at the end of the run."""
        return []

    def understand(self, op: Op, reply: object) -> object:
        """Convert a reply to the form in which the history records it."""
        return reply

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        """Return the tokens of the written values whose existence `reply` confirms to the client.

        These are the values that a read returned or that an acknowledged write stored. The simulator checks
        that they are committed.
        """
        return ()


class WriteOrRead(Workload):
    """A workload whose operations each write or read one key. Every key is read at the end."""

    def write(self, shard: ShardId, key: str) -> Request:
        raise NotImplementedError

    def read(self, shard: ShardId, key: str) -> Request:
        """Return a request that reads the key's whole value."""
        return command(shard, "GET", key, None, "GET", key)

    def draw(self) -> Request:
        shard, key = self.pick()
        return self.write(shard, key) if self.writes() else self.read(shard, key)

    def final_reads(self) -> list[Request]:
        return [
            self.read(shard, f"{{{self.stage.tags[shard]}}}{self.kind}{number}")
            for shard in self.shards
            for number in range(self.keys)
        ]


def command(shard: ShardId, name: str, key: str, argument: object, *words: str) -> Request:
    return Request(shard, name, key, argument, (words,))
