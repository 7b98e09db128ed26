"""Counts the client commands that Python handles instead of the native path, by reason.

The counts appear in INFO and in the metric `azimuth_native_fallbacks_total`. docs/reference/metrics.md
explains the reasons to operators.
"""

from collections import Counter
from enum import StrEnum

HOLDS_SHARED_STATE = False


class FallbackReason(StrEnum):
    """The reason why Python handles a command."""

    DISABLED = "disabled"  # the node has no native path
    UNAVAILABLE = "unavailable"  # the native path is paused, for example during a failover
    CONTROL = "control"  # not a data command: AUTH, PING, CLIENT, INFO, SUBSCRIBE …
    CLIENT_STATE = "client_state"  # the connection has state that only Python handles, such as tracking
    REDIRECT = "redirect"  # this node does not serve the command
    CONNECTING = "connecting"  # the client has no native connection to the leader of a plain cluster
    SCRIPT = "script"  # the native path does not know the script yet
    SIZE = "size"  # the command or transaction is too large
    COMMAND = "command"  # only Python implements this command or this form of it, or the command is invalid
    PIPELINE = "pipeline"  # it came with or behind another command that Python handles


class Fallbacks:
    """The number of commands that Python has handled since the node started, by reason."""

    def __init__(self) -> None:
        self._counts = Counter[FallbackReason]()

    def add(self, reason: FallbackReason) -> None:
        self._counts[reason] += 1

    def counters(self) -> dict[str, int]:
        """Return the count of every reason, by the name `fallbacks_REASON`."""
        return {f"fallbacks_{reason}": self._counts[reason] for reason in FallbackReason}
