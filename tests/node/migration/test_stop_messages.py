"""The reason that a shard gives when its engine rejects a command of the source."""

import pytest

from azimuth.cluster.migration.errors import name_newer_option

pytestmark = pytest.mark.nightly


def test_only_an_option_of_that_command_is_named_and_never_a_value():
    assert "option DIFF of Redis 8" in name_newer_option(b"bitop diff to a b".split())
    assert "option COUNT of Redis 8" in name_newer_option(b"ZUNIONSTORE d 1 secret AGGREGATE COUNT".split())
    assert name_newer_option(b"BITOP AND to a b".split()) == name_newer_option(b"SET k DIFF".split()) == ""
