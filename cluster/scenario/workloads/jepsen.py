"""Converts a history to JSON lines with the field names of Jepsen, for checkers such as Elle or Porcupine.

Each operation becomes an `invoke` event and a completion: `ok`, `fail`, or `info` if it is in doubt. As in
Jepsen, a process has one operation at a time and none after an `info`, so one client may be several
processes. An operation in doubt may take effect at any later time, so its `info` is at the end.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from azimuth.cluster.scenario.effects import StepDone
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result

TYPES: Final = {Result.OK: "ok", Result.FAIL: "fail", Result.DOUBT: "info"}
NEMESIS: Final = "nemesis"  # Jepsen's name for the process that injects faults


def jepsen_lines(history: Sequence[Op], steps: Iterable[StepDone] = ()) -> Iterator[str]:
    """Yield one line of JSON for each event of the operations and for the start of each step, in order of
    time. Times are nanoseconds since the first event."""
    events: list[tuple[int, dict[str, Any]]] = [
        (done.began_us, {"type": "info", "process": NEMESIS, "f": done.step.action, "value": done.nodes})
        for done in steps
    ]
    for op, process in _with_processes(history):
        events.append((op.began_us, _event(op, process, "invoke")))
        events.append((_ended_us(op), _event(op, process, TYPES[op.result])))
    # At equal times invocations come first, so that the order claims no more than the clock has shown.
    events.sort(key=lambda event: (event[0], event[1]["type"] != "invoke"))
    last_us = max((at_us for at_us, _ in events if at_us < NEVER_US), default=0)
    for index, (at_us, event) in enumerate(events):
        time_ns = (min(at_us, last_us) - events[0][0]) * 1000
        yield json.dumps({"index": index, "time": time_ns, **event}, default=_as_json) + "\n"


def _ended_us(op: Op) -> int:
    return NEVER_US if op.result is Result.DOUBT else op.ended_us


def _with_processes(history: Sequence[Op]) -> Iterator[tuple[Op, int]]:
    """Yield each operation with the number of a process of its client that is idle when it begins."""
    busy_until: defaultdict[int, dict[int, int]] = defaultdict(dict)  # by client and process
    count = 0
    for op in sorted(history, key=lambda op: op.began_us):
        processes = busy_until[op.client]
        process = next((each for each, until_us in processes.items() if until_us < op.began_us), count)
        count = max(count, process + 1)
        processes[process] = _ended_us(op)
        if processes[process] == NEVER_US:
            del processes[process]
        yield op, process


def _event(op: Op, process: int, kind: str) -> dict[str, Any]:
    reply = op.reply if kind != "invoke" else None
    value = (
        _micro_operations(op, reply) if op.command == "TXN" else reply if op.argument is None else op.argument
    )
    return {
        "type": kind,
        "process": process,
        "f": op.command.lower(),
        "value": value,
        "key": op.key,
        "reply": reply,
        "workload": op.workload,
        "client": op.client,
        "number": op.number,
        "final": op.final,
    }


def _micro_operations(op: Op, replies: Any) -> list[list[object]]:
    """Return a transaction in the form of Elle's list-append test."""
    parts: Any = op.argument
    return [
        ["append", key, argument] if command == "RPUSH" else ["r", key, reply]
        for (command, key, argument), reply in zip(parts, replies or [None] * len(parts), strict=True)
    ]


def _as_json(value: object) -> str:
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else str(value)
