"""The data thread ends a connection together with its last reply, so that the client sends nothing in
between."""

import pytest

from azimuth.cluster import native
from tests.native.stepped_core import InlineCore, SteppedCore

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


@pytest.mark.parametrize("size", [10, 1 << 20], ids=["sent at once", "sent in several turns"])
def test_connection_ends_with_its_last_reply_although_python_does_not_run(size):
    core, events = SteppedCore(), []
    end = core.open_socket(lambda data: events.append(len(data)), lambda: events.append("closed"))
    client = InlineCore.adopt(core, end.descriptor)
    core.write(client, bytes(size))
    core.finish(client, False)
    core.turn_log(False, 1)  # turns of the data thread only
    assert events[-1] == "closed" and sum(events[:-1]) == size
