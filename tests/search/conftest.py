from contextlib import ExitStack

import pytest

from tests.search.engines import search_engine


@pytest.fixture(scope="package")
def standing_engines():
    with ExitStack() as stack:
        yield [stack.enter_context(search_engine()) for _ in range(4)]


@pytest.fixture
def engines(standing_engines):
    """Return four empty engines with the JSON and search modules."""
    for engine in standing_engines:
        engine.must("FLUSHALL")
        engine.must("DEBUG SET-ACTIVE-EXPIRE 1")
    return standing_engines
