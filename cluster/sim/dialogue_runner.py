"""The base of the clients that repeat a dialogue with the cluster, and check its replies themselves.

A dialogue is a generator. It yields a pipeline and receives its replies, or yields a time and pauses. It is
not resumed after its connection has ended, so all its commands use one connection.
"""

import random
from collections.abc import Generator, Sequence
from functools import partial
from typing import Any, ClassVar, Final

import hiredis

from azimuth.cluster.scenario.workloads.base import DEFINITE
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE
from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import UNEXPECTED_ERROR, SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack

Words = Sequence[str]
Dialogue = Generator[Sequence[Words] | int, list[Any]]

WRONG_REPLY: Final = "wrong_reply"
IN_DOUBT: Final = "INDOUBT"
PAUSE_US_MAX: Final = 100_000  # between two dialogues
TIMEOUT_US: Final = 8_000_000
_FIRST_CLIENT: Final = 1_000  # above the numbers of the workloads' clients
_EXPECTED_ERRORS: Final = (*DEFINITE, IN_DOUBT, "NOAUTH")  # NOAUTH follows a login that has failed


def error_code(reply: object) -> str:
    """Return the first word of an error, or "" for any other reply."""
    return str(reply).partition(" ")[0] if isinstance(reply, hiredis.ReplyError) else ""


class DialogueRunner:
    """A client that repeats `converse` until `is_over` is true."""

    kind: ClassVar[str]  # names the client in violations, and begins its keys
    restarts_timeout: ClassVar[bool] = True  # with each reply, because a long pipeline needs many round trips

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        self.sim = sim
        self.number = _FIRST_CLIENT + number
        self.rng = random.Random(f"{self.kind} check {sim.config.seed} {number}")
        self.timeout_us = TIMEOUT_US
        self.router = router
        self.has_seen_error = False  # on this connection, whose state is therefore unknown
        self.replies: list[Any] = []  # to the latest pipeline, so far
        self.replied_us = 0  # when the latest reply has arrived
        self._connection: Connection | None = None
        self._dialogue: Dialogue | None = None

    @property
    def is_over(self) -> bool:
        """Whether the run has stopped its workloads or made its faults permanent, so no dialogue begins."""
        return not self.sim.accepting or self.sim.faults_are_permanent

    def converse(self) -> Dialogue:
        """Run one dialogue, and report what is wrong in it."""
        raise NotImplementedError

    # -- for the dialogues ---------------------------------------------------------------------------------

    def report(self, kind: str, text: str) -> None:
        self.sim.violate(Violation(kind, self.kind, text))

    def check_error(self, reply: object, *also_expected: str) -> None:
        """Report `reply` if it is an error that no fault explains, and whose code is not `also_expected`."""
        if error_code(reply) not in ("", *_EXPECTED_ERRORS, *also_expected):
            self.report(UNEXPECTED_ERROR, f"client {self.number} was answered {reply}")

    def delay_reading(self) -> None:
        """Stop reading replies for a random time."""
        assert self._connection is not None, "a dialogue ends with its connection"
        self._connection.delay_reading(self.rng)

    # -- running dialogues ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin the next dialogue after a pause."""
        self.sim.world.after(self.rng.randrange(PAUSE_US_MAX), self._begin)

    def restart(self) -> None:
        """Close the connection, and begin a new dialogue after a pause."""
        self._disconnect()
        self._dialogue = None
        self.start()

    def _begin(self) -> None:
        if self._dialogue is not None:
            return
        if self.has_seen_error:
            self._disconnect()
        if self.is_over:
            return
        if self._connection is None:
            self._connection = self.connect(self.router or self.choose_node())
        self._dialogue = dialogue = self.converse()
        self._resume(dialogue, None)

    def connect(self, machine: Machine) -> Connection:
        return Connection(self, machine, self.sim.settlement)

    def choose_node(self) -> Machine:
        """Return the node for a new connection in a run without a router: a follower of a plain cluster, or
        any node with an engine if no follower can start."""
        (shard,) = self.sim.shards
        machines = [self.sim.machines[node] for node in self.sim.serving_nodes[shard]]
        followers = [one for one in machines if one is not self.sim.leader_of(shard)]
        # A node with a corrupt log never starts again, so a client that only tried it would never finish.
        return self.rng.choice(machines if all(one.corrupt for one in followers) else followers)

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
        self.replies = pending.received
        self._connection.send(pending)
        self.sim.world.after(self.timeout_us, partial(self._on_timeout, self._connection, pending))

    def _on_timeout(self, connection: Connection, pending: Pending) -> None:
        if connection is not self._connection or pending.done:
            return
        if self.restarts_timeout and (due_us := self.replied_us + self.timeout_us) > self.sim.world.now:
            self.sim.world.at(due_us, partial(self._on_timeout, connection, pending))
        else:
            connection.check_timeout(pending.op)
            self.on_closed(connection)

    def _end_dialogue(self) -> None:
        if self._dialogue is not None:
            self._dialogue = None
            self.start()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.shut()
        self._connection, self.has_seen_error = None, False

    # -- Caller --------------------------------------------------------------------------------------------

    def delay(self) -> int:
        return 50 + int(self.sim.config.client_delay_us * self.rng.random() ** 2)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        self.check_error(reply)

    def on_reply(self, pending: Pending, reply: object) -> None:
        self.has_seen_error |= bool(error_code(reply))
        self.replied_us = self.sim.world.now
        pending.received.append(reply)
        if len(pending.received) == pending.replies and self._dialogue is not None:
            pending.done = True
            self._resume(self._dialogue, pending.received)

    def on_closed(self, connection: Connection) -> None:
        if connection is self._connection:
            self._disconnect()
            self._end_dialogue()
