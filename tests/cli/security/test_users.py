"""`azimuth user` reports correctly who can log in. The access record is changed in process, without a
node."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.security import users as command
from azimuth.cluster.access.acl import OPEN_ACCESS, Access, change
from azimuth.cluster.access.operations import Changed
from tests.support.stock_engine import stock_engine, valkey_binary

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def record(monkeypatch: pytest.MonkeyPatch) -> list[Access]:
    """Replace the cluster's access record with a list of versions, of which the last is current."""
    versions = [Access()]

    def change_access(_: object, action: str, fields: dict[str, Any], *_hooks: object) -> Changed:
        versions.append(change(versions[-1], action, fields))
        return Changed(versions[-1], ())

    monkeypatch.setattr(command, "change_access", change_access)
    monkeypatch.setattr(command, "read_access", lambda _: versions[-1])
    return versions


def output(*words: str) -> str:
    ended = CliRunner().invoke(cli, words, catch_exceptions=False)
    assert ended.exit_code == 0
    return ended.stdout


def created(name: str) -> str:
    return output("user", "create", name, "--no-password")


def test_create_reports_whether_the_new_user_can_log_in(record: list[Access]) -> None:
    assert created("alice") == "user alice: can log in\n"
    output("acl", "create", "team", "--users", "alice")
    output("acl", "apply", "team")
    assert "cannot log in: the ACL in force is team" in created("bob")
    assert created("alice") == "user alice: can log in\n"
    output("acl", "apply", OPEN_ACCESS)
    assert "no login is required: `azimuth acl apply all-users` changes that" in created("carol")


def test_change_names_the_nodes_that_still_accept_the_previous_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "change_access", lambda *_: Changed(Access(), ("0001-001",)))
    ended = CliRunner().invoke(cli, ["user", "delete", "alice"], catch_exceptions=False)
    assert (ended.exit_code, ended.stdout) == (3, "user alice: gone (not yet on 0001-001)\n")
    assert "may still accept the previous users" in ended.stderr
    ended = CliRunner().invoke(cli, ["user", "delete", "alice", "--json"], catch_exceptions=False)
    assert (ended.exit_code, json.loads(ended.stdout)["behind"]) == (3, ["0001-001"])


def test_default_user_without_password_means_no_login_is_required(record: list[Access]) -> None:
    assert "no login is required" in created("default")
    assert "no login is required" in created("alice")
    assert "no login is required" in output("user", "list")


@pytest.mark.process
def test_documented_access_strings_allow_cluster_commands_and_deny_dangerous_ones() -> None:
    text = (ROOT / "docs" / "operate" / "access.md").read_text() + (
        ROOT / "cli/security/users.py"
    ).read_text()
    examples = sorted(set(re.findall(r'--access "([^"]+)"', text)))
    assert examples
    allowed = ("GET app:1", "CLUSTER SLOTS", "COMMAND", "PING", "READONLY")
    refused = ("KEYS *", "FLUSHALL", "FLUSHDB", "CLIENT PAUSE 1", "CLIENT KILL x", "CONFIG GET x")
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        for access in examples:
            assert connection.call(b"ACL", b"SETUSER", b"app", b"reset", *access.encode().split()) == b"OK"
            for words in (*allowed, *refused):
                answer = connection.call(b"ACL", b"DRYRUN", b"app", *words.encode().split())
                assert (answer == b"OK") == (words in allowed), f"{access}: {words}"
