"""The evidence that a server's append-only file has kept every write through a restart."""

import pytest

from azimuth.cluster.migration.process.config import Address
from azimuth.cluster.migration.process.lineage import has_reloaded_writes
from azimuth.cluster.migration.process.server_info import ServerInfo

ORDERLY = {"shutdown_in_milliseconds": 9}


def server(host="a", **changes):
    fields = {"aof_enabled": 1, "aof_base_size": 88, "aof_current_size": 900, "master_repl_offset": 500}
    return ServerInfo(Address(host, 1), "".join(f"{k}:{v}\n" for k, v in (fields | changes).items()))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(server(), server(), True, id="unchanged file"),
        pytest.param(server(aof_base_size=0, aof_current_size=812), server(), True, id="first restart"),
        pytest.param(server(**ORDERLY), server(aof_current_size=950), True, id="new writes after a shutdown"),
        pytest.param(server(), server(aof_current_size=950), False, id="new writes after a crash"),
        pytest.param(server(**ORDERLY), server(aof_current_size=850), False, id="shorter file"),
        pytest.param(server(aof_buffer_length=30), server(), False, id="lost buffer"),
        pytest.param(server(**ORDERLY), server(aof_base_size=80), False, id="another base file"),
        pytest.param(server(master_repl_offset=499), server(), False, id="write after the last poll"),
        pytest.param(server(), server("b"), False, id="another server"),
        pytest.param(server(aof_enabled=0), server(), False, id="file was not written"),
    ],
)
def test_file_is_trusted_only_if_its_size_shows_that_nothing_was_lost(before, after, expected):
    assert has_reloaded_writes(before, after, written_offset=500) is expected
