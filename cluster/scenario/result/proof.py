"""Describe the client operations that prove a violation."""

from typing import Final

from azimuth.cluster.errors import one_line
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result, Violation

PROOF_OPS_MAX: Final = 12  # of one violation
REPLY_CHARS_MAX: Final = 100


def proof_lines(run: Observations, violation: Violation) -> list[str]:
    """Return one line for each operation that `violation` cites, in the order of the history."""
    return [describe_op(run, run.history[number]) for number in sorted(violation.ops)[:PROOF_OPS_MAX]]


def describe_op(run: Observations, op: Op) -> str:
    """Return the times, client, request and reply of `op`, and the node that answered if that is known."""
    began = f"{(op.began_us - run.began_us) / 1000:,.3f}"
    ended = "…" if op.ended_us >= NEVER_US else f"{(op.ended_us - run.began_us) / 1000:,.3f}"
    argument = "" if op.argument is None else f" {op.argument}"
    reply = one_line(repr(op.reply)) if op.result is Result.OK else ""
    if len(reply) > REPLY_CHARS_MAX:
        reply = f"{reply[: REPLY_CHARS_MAX // 2]} … {reply[-REPLY_CHARS_MAX // 2 :]}"
    text = f"#{op.number:<5} {began} to {ended} ms  client {op.client}  "
    request = f"SET {op.key}{argument} GET" if op.command == "SETGET" else f"{op.command} {op.key}{argument}"
    text += f"{request} → {op.result.value} {reply}".rstrip()
    if op.number in run.answered_by:
        text += f" from {run.answered_by[op.number]}"
    return f"{text} (read in the end)" if op.final else text
