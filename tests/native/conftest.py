import pytest

from azimuth.cluster import native
from tests.node.sharded_world import undeclared_write

__all__ = ["undeclared_write"]


@pytest.fixture
def without_bulk_lane(monkeypatch):
    """Keep all reads on the first shared lane, for a test whose engine has only that connection."""
    for limit in ("ordinary_reads_max", "ordinary_reply_bytes_max"):
        monkeypatch.setattr(native.core.lib.buffer_limits, limit, 1 << 30)
