import os
import sys

import pytest

from tests.live.faults import write_flags


@pytest.fixture(autouse=True)
def pwritev_with_flags():
    with pytest.MonkeyPatch.context() as patch:  # a test may undo the patches of its own `monkeypatch`
        if sys.platform == "linux" and not hasattr(os, "RWF_DSYNC"):
            patch.setattr(os, "pwritev", write_flags.pwritev)
        yield
