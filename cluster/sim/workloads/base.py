"""The base of all workloads. A workload generates requests for clients from its own random numbers."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.workloads.history import Op
from azimuth.cluster.types import ShardId

# How simulated and real clients send a request.
REDIRECTS_MAX = 8
RETRY_US = 30_000
DEFINITE = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "READONLY", "EXECABORT", "MASTERDOWN")


@dataclass(frozen=True, slots=True)
class Setup:
    """What clients must know about a cluster besides its shards."""

    users: bool = False  # it has the users of users.py, and clients must log in
    tls: bool = False  # on real processes; the simulator has no TLS
    plain: bool = False  # every node serves every key, and there are several databases
    command_bytes_max: int = 0  # its limit for one command; 0: the default, which no workload exceeds
    oversized_share: float = 0.15  # of the writes in pipelines, if there is such a limit


class Stage(Protocol):
    """Where a workload plays: a simulation, or a cluster of processes."""

    @property
    def shards(self) -> Sequence[ShardId]: ...

    @property
    def tags(self) -> Mapping[ShardId, str]:
        """A hash tag of each shard: what stands between braces in its keys (`find_tags`)."""
        ...

    @property
    def setup(self) -> Setup: ...

    def unique(self) -> str:
        """A value that no other operation in the history writes."""
        ...


@dataclass(frozen=True, slots=True)
class Request:
    """An operation on its way: what to record, what to send."""

    shard: ShardId
    command: str
    key: str
    argument: object
    commands: tuple[tuple[str, ...], ...]  # sent in one piece; the reply to the last one is the operation's

    @property
    def data(self) -> bytes:
        """All commands as RESP."""
        return b"".join([pack([word.encode() for word in words]) for words in self.commands])

    @property
    def replies(self) -> int:
        """How many come back."""
        return len(self.commands)


def as_text(reply: object) -> str | None:
    return reply.decode() if isinstance(reply, bytes) else None


def as_texts(reply: object) -> list[str]:
    return (
        [item.decode() for item in reply if isinstance(item, bytes)] if isinstance(reply, (list, set)) else []
    )


def as_whole(reply: object) -> object:
    """A score or a balance: 0 if there is none."""
    return int(reply) if isinstance(reply, bytes) else 0 if reply is None else reply


class Workload:
    """One kind, over `keys` keys a shard."""

    kind = ""
    write_percent = 65

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        self.stage = stage
        self.rng = rng
        self.keys = keys
        self.shards = stage.shards

    def pick(self) -> tuple[ShardId, str]:
        shard = self.shards[int(self.rng.random() * len(self.shards))]
        return shard, f"{{{self.stage.tags[shard]}}}{self.kind}{int(self.rng.random() * self.keys)}"

    def writes(self) -> bool:
        return self.rng.random() * 100 < self.write_percent

    def draw(self) -> Request:
        raise NotImplementedError  # each kind has its own

    def final_reads(self) -> list[Request]:
        """What to read when all is over: every key once."""
        return []

    def understand(self, op: Op, reply: object) -> object:
        """The reply as the history records it."""
        return reply

    def values_shown(self, op: Op, reply: object) -> Sequence[str]:
        """Unique values that this reply acknowledges or shows."""
        return ()


class WriteOrRead(Workload):
    """Each operation writes one key or reads it, and in the end every key is read."""

    def write(self, shard: ShardId, key: str) -> Request:
        raise NotImplementedError  # each kind has its own

    def read(self, shard: ShardId, key: str) -> Request:
        """All that the key holds."""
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
