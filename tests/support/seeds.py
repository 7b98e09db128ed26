"""Divides the seeds or cases of a test among `make test`, the long tests and the soak."""

from collections.abc import Iterable, Sequence

import pytest


def seeds(quick: int, total: int | Sequence[int]) -> list[object]:
    """Return seeds for `parametrize`: `total` itself, or that many. The first `quick` have no marker.
    An eighth of the others are marked `nightly`, and the rest `extended`."""
    values = range(total) if isinstance(total, int) else total
    in_ci = quick + (len(values) - quick + 7) // 8
    extended = [pytest.param(seed, marks=pytest.mark.extended) for seed in values[in_ci:]]
    return [*first_quick(values[:in_ci], quick), *extended]


def first_quick(cases: Iterable[object], quick: int = 1) -> list[object]:
    """Return the values of one parameter, all but the first `quick` marked `nightly`."""
    cases = list(cases)
    return [*cases[:quick], *(pytest.param(case, marks=pytest.mark.nightly) for case in cases[quick:])]
