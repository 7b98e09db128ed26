"""What a regression scenario is, and how a script's findings become lines.

A regression is a story that went wrong in some system before, told as a fixed script: same seed, same
faults at the same instants, every time. It returns one line for each
promise that was broken; none means that it holds. An assertion, in the script or in the product, is such a
line too: the product's own assertions are the sharpest checks there are.

A part that the simulator cannot play is held by a test on real processes (`on_processes`), which is printed
with every run.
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
    on_processes: str = ""  # the test that holds a part of it


def lines_of(error: BaseException) -> list[str]:
    """What an exception says, with the place that raised it."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    where = f" ({trace.tb_frame.f_code.co_name}, line {trace.tb_lineno})" if trace is not None else ""
    return [f"{type(error).__name__}: {error}{where}"]


def attempt(script: Callable[[], list[str] | None]) -> list[str]:
    """The lines of a script; whatever it raises is one."""
    try:
        return script() or []
    except Exception as error:  # a scenario reports, whatever happens
        return lines_of(error)
