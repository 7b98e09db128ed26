"""Finds the bugs of a live run's nodes in their logs.

The runner restarts a node that has exited, and the other members hide its absence from the clients. Without
this check, a run would hold although a node had crashed.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from azimuth.cluster.front.clients import client_errors

BUG_EVENTS: Final = {"bug": "crashed", client_errors.EVENT: "closed a connection because of a bug"}
EXIT_EVENTS: Final = frozenset({"bug", "disk_failed", "log_lost", "newer_format", "node_stopped"})
MESSAGE_PREFIX: Final = "azimuth: "  # of the last line of a node that cannot start, or that C has ended
FATAL_PREFIX: Final = f"{MESSAGE_PREFIX}fatal: "
SIGNAL_PREFIX: Final = "Fatal Python error: "  # written by `faulthandler`
# No fault sends these signals. An engine's failed assertion ends with one of them too.
_ENGINE_CRASH: Final = re.compile(r"was killed by SIG(SEGV|ABRT|ILL|FPE|TRAP)\b")
TRACEBACK: Final = "Traceback (most recent call last):"


def _event_of(line: str) -> dict[str, Any]:
    """Return the fields of a log event, or no fields if `line` is other text."""
    try:
        fields = json.loads(line)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def logged_bugs(log: str, *, was_corrupted: bool = False) -> Iterator[str]:
    """Yield a description of each bug that a node has reported in `log`. A damaged write-ahead log is a bug
    unless it `was_corrupted` by a fault. The node repairs such damage, so no later check would find it."""
    for line in log.splitlines():
        fields = _event_of(line)
        if (outcome := BUG_EVENTS.get(fields.get("event", ""))) is not None:
            cause = str(fields.get("exception") or fields.get("message")).strip()
            yield f"{outcome}: {cause.splitlines()[-1]}"
        elif fields.get("event") == "engine_died" and (crash := _ENGINE_CRASH.search(line)):
            yield f"lost its engine, which {crash[0]}"
        elif fields.get("event") == "log_diverged":
            yield f"had other effects than its leader before entry {fields.get('index')}"
        elif fields.get("event") == "log_set_aside" and not was_corrupted:
            yield f"discarded a log that no fault had corrupted: {fields.get('reason')}"
        elif line.startswith(SIGNAL_PREFIX):
            yield f"crashed: {line.removeprefix(SIGNAL_PREFIX)}"
        elif line.startswith(FATAL_PREFIX):
            yield f"crashed: {line.removeprefix(FATAL_PREFIX)}"


def unreported_crash(log: str) -> str:
    """Describe the crash of a node that has just exited by itself, or return "" if the end of its `log` gives
    a reason for the exit."""
    lines = log.strip().splitlines()
    for line in reversed(lines):
        event = _event_of(line).get("event")
        if line.endswith(TRACEBACK):
            return f"crashed: {lines[-1]}"
        if event in EXIT_EVENTS or line.startswith(MESSAGE_PREFIX):
            return ""
        if event == "node_started":
            break
    return "exited without logging a reason, as after a segmentation fault or a kill for lack of memory"
