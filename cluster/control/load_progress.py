"""A timeout for waiting on engines that load data. With search indexes, a small snapshot can load for
hours."""

import time
from collections.abc import Iterable

from azimuth.cluster.runtime.pb.admin_pb2 import StatusReply


class LoadDeadline:
    """A deadline that is postponed whenever a loading engine gets further than it has been before."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._furthest: dict[str, int] = {}  # by node; an engine that crashes and starts over gains nothing

    def observe(self, answers: Iterable[StatusReply]) -> None:
        """Postpone the deadline if the statuses `answers` show progress."""
        for answer in answers:
            position = answer.applied_offset + answer.counters.get("engine_loaded_bytes", 0)
            if answer.serving == "rebuilding" and position > self._furthest.get(answer.node, 0):
                self._furthest[answer.node] = position
                self._deadline = time.monotonic() + self._timeout_s

    @property
    def has_passed(self) -> bool:
        return time.monotonic() > self._deadline
