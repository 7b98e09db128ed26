"""Lets a slot move, or another job that reads all keys, rest between its steps while clients use the engine.

A rest is three times as long as the work before it, up to half a second, and shorter if the clients have sent
few commands. So an idle shard works at full speed.
"""

from typing import Final

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.slot_moves.engine_link import EngineCall, EngineLink

WORK_US_MIN: Final = 10_000  # shorter steps are added up
REST_FACTOR: Final = 3  # replicas and reads that were sent ahead go on working during a rest
REST_US_MAX: Final = 500_000
CLIENT_COMMAND_US: Final = 300  # the rest that each command of a client earns


def rest_after(work_us: int, client_commands: int) -> int:
    """Return how long a job rests after `work_us`, if clients have sent so many commands meanwhile."""
    return min(REST_FACTOR * work_us, client_commands * CLIENT_COMMAND_US, REST_US_MAX)


class Pace:
    def __init__(self, engine: EngineLink) -> None:
        self._engine = engine
        self._work_us = 0  # since the last rest
        self._probe: EngineCall | None = None  # it is answered during the next steps
        self._other_commands: int | None = None  # those of the engine's other connections, at the last probe

    def add_work(self, work_us: int) -> int:
        """Count a step that has taken `work_us`, and return how long the move should rest now."""
        self._work_us += work_us
        if self._work_us < WORK_US_MIN or (self._probe is not None and not self._probe.is_answered):
            return 0
        work_us, self._work_us = self._work_us, 0
        probe, self._probe = self._probe, self._engine.send([(b"INFO", b"stats")])
        if probe is None or not probe.has_run:
            return 0
        others = int(parse_info(probe.replies[0]).get("total_commands_processed", 0)) - probe.sent_before
        before, self._other_commands = self._other_commands, others
        return rest_after(work_us, 0 if before is None else max(0, others - before))
