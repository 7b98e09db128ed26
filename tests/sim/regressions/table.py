"""The definition of a regression scenario, and helpers that turn exceptions into failure lines.

A regression reproduces a bug that some system has had, as a fixed script with the same seed and the same
faults at the same times. It returns one line for each broken guarantee, and none if it passes. A failed
assertion in the script or in the product also becomes a line.

A part that the simulator cannot reproduce is covered by a test on real processes (`on_processes`), whose name
is printed with every run.
"""

from collections.abc import Callable
from dataclasses import dataclass

Scenario = Callable[[], list[str]]


@dataclass(frozen=True, slots=True)
class Regression:
    number: int
    name: str
    holds: str  # what must hold, one sentence
    run: Scenario
    on_processes: str = ""  # the test on real processes that covers the rest


def lines_of(error: BaseException) -> list[str]:
    """Return a failure line with the exception's text and the place that raised it."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    where = f" ({trace.tb_frame.f_code.co_name}, line {trace.tb_lineno})" if trace is not None else ""
    return [f"{type(error).__name__}: {error}{where}"]


def attempt(script: Callable[[], list[str] | None]) -> list[str]:
    """Run `script` and return its failure lines. An exception becomes a line."""
    try:
        return script() or []
    except Exception as error:  # report every exception as a failure
        return lines_of(error)
