"""Fixtures that boot engines: the model, Valkey, and Redis if there is one."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.engine_driver import KINDS, Maker, engines


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def make(runner: asyncio.Runner, kind: str, tmp_path: Path) -> Iterator[Maker]:
    """A function that boots engines. The test runs once for each kind of engine."""
    yield from _maker(runner, kind, tmp_path)


@pytest.fixture
def make_valkey(runner: asyncio.Runner, tmp_path: Path) -> Iterator[Maker]:
    """A function that boots real Valkey processes."""
    yield from _maker(runner, "valkey", tmp_path)


def _maker(runner: asyncio.Runner, kind: str, directory: Path) -> Iterator[Maker]:
    stack = AsyncExitStack()
    yield runner.run(stack.enter_async_context(engines(kind, directory)))
    runner.run(stack.aclose())
