"""What an access string lets a follower see."""

import pytest

from azimuth.cluster.node.psync.permissions import visibility_of


@pytest.mark.parametrize(
    "access",
    ["~* +@all", "ALLKEYS", "%R~*", "%RW~*", "%WR~*", "resetkeys ~*", "(~a +get) ~*", "~* resetdbs alldbs"],
)
def test_right_to_read_all_keys_is_recognised(access: str) -> None:
    assert visibility_of(access, 16).all_keys


@pytest.mark.parametrize(
    "access",
    [
        "+@all", "~app:* +@all", "~*:x", "%W~*", "~* resetkeys", "~a ( ~* +get )", "~a (+get ~*)", "&*",
        "~* db=0,1", "~* resetdbs",
    ],
)  # fmt: skip
def test_limited_user_may_not_read_all_keys(access: str) -> None:
    assert not visibility_of(access, 16).all_keys


def test_database_0_is_enough_where_there_is_no_other() -> None:
    assert visibility_of("~* db=0", 1).all_keys
    assert not visibility_of("~* db=1", 1).all_keys


def test_channels_are_a_separate_right() -> None:
    rules = ("&*", "allchannels", "", "&news", "&* resetchannels", "(&* +publish)")
    assert [visibility_of(f"~* {rule}", 1).all_channels for rule in rules] == [True] * 2 + [False] * 4
