"""Seeds of random runs: the first ones in `make test`, the others in `make nightly-pure`."""

import pytest


def seeds(quick: int, total: int) -> list[object]:
    """For `parametrize`."""
    return [*range(quick), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(quick, total))]
