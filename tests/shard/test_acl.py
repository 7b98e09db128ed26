"""Tests of the access record: valid and invalid changes, and protection against locking all users out."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS, Access, change, decode
from azimuth.cluster.errors import ConfigError

HASH = "ab" * 32
ANN = {"name": "ann", "rules": "~a:*  +@read", "passwords": [HASH]}
BOB = {"name": "bob", "rules": "~* +@all", "passwords": []}


def changed(*steps: tuple[str, dict[str, Any]], access: Access | None = None) -> Access:
    access = access or Access()
    for action, fields in steps:
        access = change(access, action, fields)
    return access


ONE_BOB = changed(("user create", BOB))
TWO = changed(("user create", ANN), ("user create", BOB), ("acl create", {"name": "team", "users": ["ann"]}))


def test_login_is_not_required_until_a_user_exists() -> None:
    assert Access().is_open
    access = changed(("user create", ANN))
    assert not access.is_open
    assert list(access.admitted()) == ["ann"]
    assert access.users["ann"].access == "~a:* +@read"


def test_repeated_change_is_no_error_and_keeps_the_version() -> None:
    for action, fields in (("user create", ANN), ("acl create", {"name": "team", "users": ["ann", "ann"]})):
        assert change(TWO, action, fields) is TWO
    assert TWO.version == 3


def test_acl_admits_its_users_and_open_access_admits_every_client() -> None:
    team = changed(("acl apply", {"name": "team"}), access=TWO)
    assert list(team.admitted()) == ["ann"]
    assert changed(("acl apply", {"name": OPEN_ACCESS}), access=team).is_open
    assert list(changed(("acl apply", {"name": ALL_USERS}), access=team).admitted()) == ["ann", "bob"]


@pytest.mark.parametrize(
    ("action", "fields", "complaint"),
    [
        ("user create", {**ANN, "rules": "+@all"}, "there is a user ann already"),
        ("user create", {**ANN, "name": "azimuth admin"}, "must begin with a letter"),
        ("user create", {**ANN, "name": OPEN_ACCESS}, "must begin with a letter"),
        ("user create", {**ANN, "name": "eve", "rules": "+get >hunter2"}, "'>…' is not allowed there"),
        ("user create", {**ANN, "name": "eve", "rules": "nopass +get"}, "'nopass' is not allowed there"),
        ("user create", {**ANN, "name": "eve", "rules": "+get\x1b[0m"}, "printable"),
        ("user create", {**ANN, "name": "eve", "passwords": ["secret"]}, "each given as its SHA-256"),
        ("user create", {**ANN, "name": "eve", "passwords": [HASH] * 3}, "at most 2 passwords"),
        ("user update", {"name": "eve"}, "there is no user eve"),
        ("user delete", {"name": "eve"}, "there is no user eve"),
        ("acl create", {"name": "team", "users": ["bob"]}, "there is an ACL team already"),
        ("acl create", {"name": "none", "users": []}, "needs at least one user"),
        ("acl update", {"name": "team", "users": ["eve"]}, "there is no user eve"),
        ("acl apply", {"name": "nobody"}, "there are open-access, all-users, team"),
        ("acl delete", {"name": "nobody"}, "there is no ACL nobody"),
        ("acl delete", {"name": ALL_USERS}, "the ACL all-users is built in"),
        ("acl update", {"name": OPEN_ACCESS, "users": ["ann"]}, "the ACL open-access is built in"),
        ("acl create", {"name": ALL_USERS, "users": ["ann"]}, "the ACL all-users is built in"),
        ("user explode", {}, "is not a known action"),
        ("user create", {"colour": "red"}, "user create: takes no argument 'colour'"),
        ("user create", {"name": "eve", "rules": ""}, "the argument 'passwords' is missing"),
        ("user update", {"name": "ann", "rules": 7}, "the argument 'rules' must be a string"),
        ("acl create", {"name": "two", "users": "ann"}, "the argument 'users' must be a list of strings"),
        ("user delete", ["ann"], "the arguments must be an object"),
    ],
)
def test_invalid_change_is_refused_with_its_reason(
    action: str, fields: dict[str, Any], complaint: str
) -> None:
    with pytest.raises(ConfigError) as refused:
        change(TWO, action, fields)
    assert complaint in str(refused.value)
    assert "hunter2" not in str(refused.value)


def test_the_last_admitted_user_cannot_be_deleted() -> None:
    """Otherwise the cluster would suddenly be open, or closed for good."""
    one = changed(("user delete", {"name": "bob"}), access=TWO)
    team = changed(("acl apply", {"name": "team"}), access=TWO)
    for access in (one, team):
        with pytest.raises(ConfigError, match="ann is the last user who can log in"):
            change(access, "user delete", {"name": "ann"})
    assert changed(("acl apply", {"name": OPEN_ACCESS}), ("user delete", {"name": "ann"}), access=one).is_open


def test_new_user_after_the_last_was_deleted_requires_logins_again() -> None:
    """Deleting the last user requires `open-access`, and also resets it."""
    opened = changed(("user create", ANN), ("acl apply", {"name": OPEN_ACCESS}))
    empty = changed(("user delete", {"name": "ann"}), access=opened)
    assert empty.is_open
    assert list(changed(("user create", BOB), access=empty).admitted()) == ["bob"]


def test_access_record_round_trips() -> None:
    access = changed(("acl apply", {"name": "team"}), access=TWO)
    assert decode(access.encode()) == access


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="record"):
        decode(data)


@pytest.mark.parametrize(
    ("said", "kept"), [("on ~* +@all", "~* +@all"), ("OFF ~* +@all", "off ~* +@all"), ("on", "")]
)
def test_access_string_may_begin_with_on_or_off(said: str, kept: str) -> None:
    assert changed(("user create", {**ANN, "rules": said}), access=ONE_BOB).users["ann"].access == kept


def test_disabled_user_is_listed_but_cannot_log_in() -> None:
    access = changed(("user update", {"name": "ann", "rules": "off ~* +@all"}), access=TWO)
    assert (list(access.listed()), list(access.admitted())) == (["ann", "bob"], ["bob"])
    with pytest.raises(ConfigError, match="no user could log in"):
        change(access, "user update", {"name": "bob", "rules": "off"})
    with pytest.raises(ConfigError, match="no user could log in"):
        changed(("user create", {**ANN, "rules": "off"}))
