"""The `pipeline` workload: several commands that are sent together, where later ones depend on earlier ones.

A pipeline appends unique values to one list: with simple commands, in transactions, after WATCH, in another
database, between reads, and as a user that may not write. It may contain a command over the size limit whose
data looks like commands. The history records the reply to every command, so checkers/pipelines.py can check
each value.

Every pipeline leaves its connection as it found it: in database 0, logged in as WRITER, outside MULTI.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

import hiredis

from azimuth.cluster.scenario.workloads.base import Request, Stage, Workload
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.users import PASSWORD, READER, WRITER
from azimuth.cluster.scenario.workloads.values import abbreviate
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import ShardId

PIPELINE: Final = "PIPELINE"
OVERSIZED: Final = "OVERSIZED"  # an RPUSH over the limit, whose data spells an RPUSH of the step's value
DATABASES: Final = (0, 1)  # the databases that pipelines use in a plain cluster
IN_DOUBT: Final = "-INDOUBT"

Step = tuple[str, str]  # a command, and its value, database or user ("" if it has none)


class Pipeline(Workload):
    kind = "pipeline"

    def __init__(self, stage: Stage, keys: int, rng: random.Random) -> None:
        super().__init__(stage, keys, rng)
        self._setup = stage.setup
        self._parts: list[Callable[[], list[Step]]] = [self._write, self._transaction, self._watched]
        if self._setup.plain:
            self._parts += [self._in_other_database, self._reads_and_writes]
        if self._setup.users:
            self._parts.append(self._as_reader)

    def draw(self) -> Request:
        shard, key = self.pick()
        steps = [step for _ in range(self.rng.randint(1, 3)) for step in self.rng.choice(self._parts)()]
        return self.request(shard, key, steps)

    def draw_probe(self) -> Request:
        """Return a write or a transaction. The other parts can each wait for a commit, so that a probe would
        send faster than a slow disk can serve, and then measure its own backlog."""
        return self.request(*self.pick(), self.rng.choice((self._write, self._transaction))())

    def final_reads(self) -> list[Request]:
        reads: list[list[Step]] = [[("LRANGE", "")]]
        if self._setup.plain:
            reads += [[("SELECT", str(other)), ("LRANGE", ""), ("SELECT", "0")] for other in DATABASES[1:]]
        return [
            self.request(shard, f"{{{self.stage.tags[shard]}}}{self.kind}{number}", steps)
            for shard in self.shards
            for number in range(self.keys)
            for steps in reads
        ]

    def request(self, shard: ShardId, key: str, steps: Sequence[Step]) -> Request:
        """Build the request that applies `steps` to the list `key`."""
        return Request(shard, PIPELINE, key, tuple(steps), tuple(self._words(key, step) for step in steps))

    def understand(self, op: Op, reply: object) -> object:
        """Convert a pipeline's replies to the form in which the history records them. An error becomes its
        code, such as "-MOVED"."""
        assert isinstance(reply, list)
        return [_recorded(each) for each in reply]

    def _write(self) -> list[Step]:
        is_oversized = self._setup.command_bytes_max and self.rng.random() < self._setup.oversized_share
        return [(OVERSIZED, self.stage.unique()) if is_oversized else ("RPUSH", self.new_value())]

    def _reads_and_writes(self) -> list[Step]:
        return [("LRANGE", ""), *self._write(), ("LRANGE", ""), *self._write()]

    def _transaction(self) -> list[Step]:
        writes = [step for _ in range(self.rng.randint(1, 3)) for step in self._write()]
        return [("MULTI", ""), *writes, ("EXEC", "")]

    def _watched(self) -> list[Step]:
        """Return the steps of a WATCH followed by a transaction. Half of the time a write to the watched key
        comes in between, so that EXEC must abort."""
        conflict = self._write() if self.rng.random() < 0.5 else []
        return [("WATCH", ""), *conflict, *self._transaction()]

    def _in_other_database(self) -> list[Step]:
        writes = self.rng.choice((self._write, self._transaction, self._watched))()
        return [("SELECT", str(self.rng.choice(DATABASES[1:]))), *writes, ("SELECT", "0")]

    def _as_reader(self) -> list[Step]:
        writes = self.rng.choice((self._write, self._transaction))()
        return [("AUTH", READER), *writes, ("AUTH", WRITER)]

    def _words(self, key: str, step: Step) -> tuple[str, ...]:
        name, argument = step
        match name:
            case "RPUSH":
                return name, key, argument
            case "LRANGE":
                return name, key, "0", "-1"
            case "WATCH":
                return name, key
            case "SELECT":
                return name, argument
            case "AUTH":
                return name, argument, PASSWORD
            case "MULTI" | "EXEC":
                return (name,)
        assert name == OVERSIZED
        return "RPUSH", key, *self._oversized_arguments(key, argument)

    def _oversized_arguments(self, key: str, value: str) -> list[str]:
        """Return arguments that together exceed the command size limit.

        Some of them look like an RPUSH of `value` to `key`. If a server wrongly parses them as commands,
        `value` appears in the list.
        """
        words = ("RPUSH", key, value)
        decoys = (" ".join(words), pack([word.encode() for word in words]).decode())
        limit = self._setup.command_bytes_max
        filler = "x" * self.rng.choice((limit // 3, limit // 2, limit))
        fillers = [filler] * (limit // len(filler) + 1)
        return [*fillers, *(self.rng.choice(decoys) for _ in range(self.rng.randint(1, 5)))]


def _recorded(reply: object) -> object:
    if isinstance(reply, hiredis.ReplyError):
        code = str(reply).partition(" ")[0]
        return IN_DOUBT if code == "EXECUTED" else f"-{code}"  # both stand for a missing reply
    if isinstance(reply, list):
        return [_recorded(each) for each in reply]
    return abbreviate(reply) if isinstance(reply, bytes) else reply


def is_error(reply: object) -> bool:
    """Return whether a recorded reply is an error."""
    return isinstance(reply, str) and reply.startswith("-")


def result_of(commands: int, replies: Sequence[object]) -> Result:
    """Classify a pipeline's outcome from its raw replies. `commands` is the number of commands sent.

    Returns DOUBT if a reply is missing or is an INDOUBT error. Otherwise returns OK if any reply is an
    integer or an array, and FAIL if none is.
    """
    errors = [_recorded(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]
    if len(replies) < commands or IN_DOUBT in errors:
        return Result.DOUBT
    return Result.OK if any(isinstance(reply, int | list) for reply in replies) else Result.FAIL


def needs_reconnect(steps: Any, replies: Sequence[object]) -> bool:
    """Return whether a failed SELECT or AUTH may have left the connection with the wrong database or user."""
    return any(
        name in ("SELECT", "AUTH") and isinstance(reply, hiredis.ReplyError)
        for (name, _), reply in zip(steps, replies, strict=False)
    )
