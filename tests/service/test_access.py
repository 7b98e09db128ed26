"""The service copies an ACL into a cluster."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.service import access


@pytest.mark.parametrize(("gone", "last"), [([], "acl apply"), (["former"], "user delete")])
def test_only_the_last_change_of_an_acl_waits_for_unreachable_nodes(monkeypatch, gone, last):
    resources = {"acl": {"users": ["one", "two"]}, "user": {"access": "~* +@all", "passwords": []}}
    registry = Mock(**{"records.resource": lambda kind, name: resources[kind]})
    known = Access(1, {name: User(name, "~* +@all") for name in ("one", "two", "former")})
    changes = []

    def change_access(launcher, action, fields, *, awaits_staleness=True):
        changes.append((action, awaits_staleness))

    monkeypatch.setattr(access, "read_access", lambda launcher: known)
    monkeypatch.setattr(access, "let_tokens_in", Mock())
    monkeypatch.setattr(access, "change_access", change_access)
    access.apply_acl(registry, Mock(), "staff", gone)
    assert len(changes) == 4 + len(gone)
    assert [change for change in changes if change[1]] == changes[-1:] == [(last, True)]
