"""Seeds for randomized tests: the first few run in `make test`, the rest in `make nightly-pure`."""

import pytest


def seeds(quick: int, total: int) -> list[object]:
    """Return `total` seeds for `parametrize`. All but the first `quick` are marked as nightly."""
    return [*range(quick), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(quick, total))]
