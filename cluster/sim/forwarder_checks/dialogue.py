"""The base of the clients that repeat a dialogue with a forwarder, and follow their values in the logs."""

from collections.abc import Sequence
from itertools import count
from typing import Final

from azimuth.cluster.scenario.workloads.history import ABORTED_READ, DOUBLE_APPLY, LOST_WRITE
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import IN_DOUBT, WRONG_REPLY, DialogueRunner, Words, error_code
from azimuth.cluster.sim.machine.process import Machine

_VALUES_PER_CLIENT: Final = 1_000_000  # more than the workloads write


class DialogueClient(DialogueRunner):
    """A client of a forwarder. It checks that each of its values is committed at most once, and only if the
    reply to its write allows that."""

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        assert sim.settlement is not None, "the run has a forwarder"
        super().__init__(sim, number, router)
        self.settlement = sim.settlement
        self.committed: dict[str, int] = {}  # the client's values, with their positions in commit order
        self._numbers = count(number * _VALUES_PER_CLIENT)
        self._values: set[str] = set()
        self._forbidden: dict[str, str] = {}  # the values that must never be committed, with the reason
        sim.settlement.records.on_value_committed.add(self._on_value_committed)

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
