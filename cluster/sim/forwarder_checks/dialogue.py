"""The base of the clients that repeat a dialogue with a forwarder.

A dialogue is a generator. It yields a pipeline and receives its replies, or yields a time and pauses. It is
not resumed after its connection has ended, so all its commands use one connection.
"""

import random
from collections.abc import Generator, Sequence
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final

import hiredis

from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import UNEXPECTED_ERROR, SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.workloads.base import DEFINITE
from azimuth.cluster.sim.workloads.history import ABORTED_READ, DOUBLE_APPLY, LOST_WRITE, Op, Violation
from azimuth.cluster.sim.workloads.pipelines import PIPELINE

Words = Sequence[str]
Dialogue = Generator[Sequence[Words] | int, list[Any], None]

WRONG_REPLY: Final = "wrong_reply"
IN_DOUBT: Final = "INDOUBT"
PAUSE_US_MAX: Final = 100_000  # between two dialogues
TIMEOUT_US: Final = 8_000_000
_FIRST_CLIENT: Final = 1_000  # above the numbers of the workloads' clients
_VALUES_PER_CLIENT: Final = 1_000_000  # more than the workloads write
_EXPECTED_ERRORS: Final = (*DEFINITE, IN_DOUBT, "NOAUTH")  # NOAUTH follows a login that has failed


def error_code(reply: object) -> str:
    """Return the first word of an error, or "" for any other reply."""
    return str(reply).partition(" ")[0] if isinstance(reply, hiredis.ReplyError) else ""


class DialogueClient:
    """A client that repeats `converse` while the run accepts operations. It checks that each of its values
    is committed at most once, and only if the reply to its write allows that."""

    kind: ClassVar[str]  # begins the client's keys

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        assert sim.settlement is not None, "the run has a forwarder"
        self.sim = sim
        self.number = _FIRST_CLIENT + number
        self.rng = random.Random(f"{self.kind} check {sim.config.seed} {number}")
        self.settlement = sim.settlement
        self.timeout_us = TIMEOUT_US
        self.committed: dict[str, int] = {}  # the client's values, with their positions in commit order
        self._router = router
        self._numbers = count(number * _VALUES_PER_CLIENT)
        self._values: set[str] = set()
        self._forbidden: dict[str, str] = {}  # the values that must never be committed, with the reason
        self._connection: Connection | None = None
        self._dialogue: Dialogue | None = None
        self._has_seen_error = False  # on this connection, whose state is therefore unknown
        sim.settlement.records.on_value_committed.add(self._on_value_committed)

    def converse(self) -> Dialogue:
        """Run one dialogue, and report what is wrong in it."""
        raise NotImplementedError

    # -- for the dialogues ---------------------------------------------------------------------------------

    def new_key(self) -> str:
        """Return an unused key. Half of the keys are in the slots that the faults move."""
        key = f"{self.kind}{next(self._numbers)}"
        return (
            f"{{{self.sim.tags[self.rng.choice(self.sim.shards)]}}}{key}" if self.rng.random() < 0.5 else key
        )

    def new_value(self) -> str:
        value = f"v{next(self._numbers)}"
        self._values.add(value)
        return value

    def report(self, kind: str, text: str) -> None:
        self.sim.violate(Violation(kind, self.kind, text))

    def check_reply(self, words: Words, reply: object, expected: object) -> bool:
        """Check that the reply to `words` is `expected` or an error. Returns whether it is `expected`."""
        if not error_code(reply) and reply != expected:
            self.report(WRONG_REPLY, f"{' '.join(words)} was answered {reply!r} instead of {expected!r}")
        return reply == expected

    def check_write(self, words: Words, reply: object, values: Sequence[str]) -> None:
        """Check that all `values` are committed after a success, and none ever after a definite error."""
        code = error_code(reply)
        for value in values:
            if not code and value not in self.committed:
                self.report(LOST_WRITE, f"{' '.join(words)} has succeeded, and {value} is not committed")
            elif code not in ("", IN_DOUBT):
                self.forbid(value, f"{' '.join(words)} was answered {code}")

    def forbid(self, value: str, reason: str) -> None:
        """Report `value` if it is committed, now or later."""
        self._forbidden[value] = reason
        if value in self.committed:
            self.report(ABORTED_READ, f"{value} is committed although {reason}")

    def on_committed(self, value: str) -> None:
        """Check one of the client's values, which has just been committed for the first time."""

    def _on_value_committed(self, value: str) -> None:
        if value in self.committed:
            self.report(DOUBLE_APPLY, f"{value} is committed twice")
        elif value in self._values:
            self.committed[value] = len(self.committed)
            if value in self._forbidden:
                self.forbid(value, self._forbidden[value])
            self.on_committed(value)

    # -- running dialogues ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin the next dialogue after a pause."""
        self.sim.world.after(self.rng.randrange(PAUSE_US_MAX), self._begin)

    def _begin(self) -> None:
        if self._has_seen_error:
            self._disconnect()
        if not self.sim.accepting or self.sim.faults_are_permanent:
            return
        if self._connection is None:
            self._connection = Connection(self, self._router or self._any_follower(), self.settlement)
        self._dialogue = dialogue = self.converse()
        self._resume(dialogue, None)

    def _any_follower(self) -> Machine:
        (shard,) = self.sim.shards
        machines = [self.sim.machines[node] for node in self.sim.serving_nodes[shard]]
        return self.rng.choice([one for one in machines if one is not self.sim.leader_of(shard)] or machines)

    def _resume(self, dialogue: Dialogue, replies: Any) -> None:
        if dialogue is not self._dialogue:
            return
        try:
            step = dialogue.send(replies)
        except StopIteration:
            self._end_dialogue()
            return
        if isinstance(step, int):
            self.sim.world.after(step, partial(self._resume, dialogue, []))
            return
        assert self._connection is not None, "a dialogue ends with its connection"
        op = Op(-1, self.number, self.kind, PIPELINE, "", (), self.sim.world.now)
        data = b"".join(pack([word.encode() for word in words]) for words in step)
        pending = Pending(op, self.sim.shards[0], data, len(step))
        self._connection.send(pending)
        self.sim.world.after(self.timeout_us, partial(self._on_timeout, self._connection, pending))

    def _on_timeout(self, connection: Connection, pending: Pending) -> None:
        if connection is self._connection and not pending.done:
            connection.check_timeout(pending.op)
            self.on_closed(connection)

    def _end_dialogue(self) -> None:
        if self._dialogue is not None:
            self._dialogue = None
            self.start()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.shut()
        self._connection, self._has_seen_error = None, False

    # -- Caller --------------------------------------------------------------------------------------------

    def delay(self) -> int:
        return 50 + int(self.sim.config.client_delay_us * self.rng.random() ** 2)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        if error_code(reply) not in ("", *_EXPECTED_ERRORS):
            self.report(UNEXPECTED_ERROR, f"{machine.id} has answered {reply}")

    def on_reply(self, pending: Pending, reply: object) -> None:
        self._has_seen_error |= bool(error_code(reply))
        pending.received.append(reply)
        if len(pending.received) == pending.replies and self._dialogue is not None:
            pending.done = True
            self._resume(self._dialogue, pending.received)

    def on_closed(self, connection: Connection) -> None:
        if connection is self._connection:
            self._disconnect()
            self._end_dialogue()
