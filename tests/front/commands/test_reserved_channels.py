"""Clients cannot publish on the channel of the archive's time marks."""

import pytest

from azimuth.cluster.archive.marks import Archived, MarkFormat, MarkKind
from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.effect_limits import limit_effects


def publication(channel):
    args = [b"spublish", channel, b"1"]
    return Command(args, encode_command(args))


def test_only_the_channel_that_marks_use_is_refused():
    channel = MarkFormat("c1").command(MarkKind.REGULAR, Archived())[3]
    with pytest.raises(Err, match="reserved for the nodes"):
        limit_effects(publication(channel), None)
    assert limit_effects(publication(b"azimuth.news"), None).args[1] == b"azimuth.news"
