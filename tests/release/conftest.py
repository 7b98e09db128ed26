import pytest

from tests.release.clones import create_clone


@pytest.fixture
def clone(tmp_path):
    """A Git clone with one commit."""
    return create_clone(tmp_path)
