"""Invariant 23: a forwarder never sends a command that has had to wait after its client has gone.

The client may have repeated the write elsewhere, or written a newer value. A history cannot show this,
because the abandoned write is in doubt. So the check reads the forwarder's connections, and recognizes the
commands by their unique values.

A client may close its sending side right after its commands. These have not waited, and may be sent. A
command that is sent for the second time has waited, because it was lost or refused.

A command that the forwarder has sent may still run, but a former leader must not pass it on.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.invariants.completion_records import tokens_in
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.model.parser import CommandReader
from azimuth.cluster.types import NodeId

ABANDONED: Final = "abandoned_write"
WAIT_US_MIN: Final = 300_000  # without a reply; a forwarder's own limit is lower, and its clock may be slow
NOTICE_TURNS_MAX: Final = 10  # until the data thread and Python have both seen the end, and sent their output


class _Abandoned(NamedTuple):
    """The end of a connection on which a command was unanswered."""

    forwarder: NodeId
    waits_since_us: int
    gone_us: int


class AbandonedCommands:
    """The values of the commands whose clients have gone."""

    def __init__(self, sim: Environment) -> None:
        self._sim = sim
        self._abandoned: dict[bytes, _Abandoned] = {}  # by token
        self._sent: set[tuple[NodeId, tuple[bytes, ...]]] = set()  # the commands with a value, by forwarder

    def on_client_gone(self, forwarder: NodeId, unanswered: bytes, waits_since_us: int) -> None:
        """Record that the end of a connection has reached `forwarder`. `unanswered` are commands of that
        connection, which has waited for a reply since `waits_since_us`."""
        reader = CommandReader()
        reader.feed(unanswered)
        tokens = tokens_in(list(iter(reader.next, None)))
        self._sim.trace.marks["write_abandoned"] += bool(tokens)
        self._abandoned |= dict.fromkeys(tokens, _Abandoned(forwarder, waits_since_us, self._sim.world.now))

    def on_forwarded(self, forwarder: NodeId, leader: NodeId, args: Sequence[bytes]) -> None:
        """Check that `forwarder` may send the command `args` now."""
        if not (tokens := tokens_in([args])):
            return
        is_repeated = (forwarder, tuple(args)) in self._sent
        self._sent.add((forwarder, tuple(args)))
        for token in tokens:
            if (abandoned := self._abandoned.get(token)) is None:
                continue
            late_us = self._sim.world.now - abandoned.gone_us
            if (excuse := self._find_excuse(abandoned, is_repeated)) is not None:
                excuse.count(self._sim.trace.marks)
            else:
                text = (
                    f"{forwarder} sends {token.decode()} to {leader}, {late_us} us after its client has gone"
                )
                self._sim.violate(Violation(ABANDONED, forwarder, text))

    def _find_excuse(self, abandoned: _Abandoned, is_repeated: bool) -> Excuse | None:
        """Return why the abandoned command may be sent now, or None."""
        now_us = self._sim.world.now
        if not is_repeated and now_us - abandoned.waits_since_us < WAIT_US_MIN:
            return Excuse.ABANDONED_WITHOUT_WAIT
        if now_us - abandoned.gone_us <= NOTICE_TURNS_MAX * self._sim.config.turn_us:
            return Excuse.ABANDONED_UNNOTICED
        return None
