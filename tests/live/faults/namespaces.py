"""The zones of tests with network namespaces, and the marker that skips those tests without root."""

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.netns import check_possible
from azimuth.cluster.types import Az

A, B, C = AZS = (Az("az-a"), Az("az-b"), Az("az-c"))


def why_not() -> str:
    try:
        check_possible()
    except ConfigError as error:
        return str(error)
    return ""


WHY_NOT = why_not()
needs_root = pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)
