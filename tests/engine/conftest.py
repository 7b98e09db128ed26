"""What the contract's tests share."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.engine.driving import KINDS, Maker, engines


@pytest.hookimpl(tryfirst=True)  # before -m chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """What holds for Valkey is tried with Redis, too, but not in `make test`."""
    for item in items:
        params = item.callspec.params.values() if hasattr(item, "callspec") else ()
        if item.path.parent == Path(__file__).parent and any(value == "redis" for value in params):
            item.add_marker(pytest.mark.nightly)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def make(runner: asyncio.Runner, kind: str, tmp_path: Path) -> Iterator[Maker]:
    """Boots engines. The test runs once for each kind."""
    yield from _maker(runner, kind, tmp_path)


@pytest.fixture
def make_valkey(runner: asyncio.Runner, tmp_path: Path) -> Iterator[Maker]:
    """Boots real Valkey processes."""
    yield from _maker(runner, "valkey", tmp_path)


def _maker(runner: asyncio.Runner, kind: str, directory: Path) -> Iterator[Maker]:
    stack = AsyncExitStack()
    yield runner.run(stack.enter_async_context(engines(kind, directory)))
    runner.run(stack.aclose())
