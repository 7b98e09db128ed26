from collections.abc import Iterator

import pytest

from tests.live.clients.faulty_node import FakeNode


@pytest.fixture
def node() -> Iterator[FakeNode]:
    fake = FakeNode()
    yield fake
    fake.close()
