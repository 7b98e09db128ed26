"""An exported file is readable for the server that will load it, or the export says why not."""

import pytest

from azimuth.cluster.backups.commands.export_format import format_of_server, make_readable
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.rdb.packed import ListpackForm
from tests.rdb.samples import rdb_file, record, small_hash, strings


def file_in(form):
    return rdb_file(11, record(16, b"key", small_hash(form)))


@pytest.mark.parametrize("written", [ListpackForm.PADDED, ListpackForm.UNPADDED])
def test_value_with_two_encodings_needs_the_name_of_the_server(tmp_path, written):
    (path := tmp_path / "one.rdb").write_bytes(file_in(written))
    with pytest.raises(ConfigError, match=r"key 'key' has a value .*--for valkey-9\.0\.3"):
        make_readable(path, None)
    for server, form in (("valkey-9.0.3", ListpackForm.PADDED), ("redis-8.8.0", ListpackForm.UNPADDED)):
        make_readable(path, format_of_server(server))
        assert path.read_bytes() == file_in(form)


def test_newer_version_is_reported(tmp_path):
    (path := tmp_path / "one.rdb").write_bytes(rdb_file(80, record(0, b"key", strings(b"v"))))
    assert make_readable(path, None).startswith("Valkey 9")
    with pytest.raises(ConfigError, match="needs Valkey 9"):
        make_readable(path, format_of_server("redis-8.8.0"))


@pytest.mark.parametrize("server", ["valkey-9.1", "redis-6.2.0", "other"])
def test_unknown_server_is_refused_with_examples(server):
    with pytest.raises(ConfigError, match="such as"):
        format_of_server(server)
