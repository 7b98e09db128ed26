"""The source's URL and the options that complete it."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.migration.commands.url import parse_url


@pytest.mark.parametrize(
    ("url", "shown", "user", "password"),
    [
        ("redis://db", "redis://db:6379", "", ""),
        (" REDISS://DB.example.com:7000/0\r\n", "rediss://db.example.com:7000", "", ""),
        ("valkeys://[::1]:1/", "rediss://[::1]:1", "", ""),
        ("10.0.0.5:6380", "redis://10.0.0.5:6380", "", ""),
        ("redis://:secret@db", "redis://db:6379", "", "secret"),
        ("redis://secret@db", "redis://db:6379", "", "secret"),
        ("redis://a%40b:p%3A%C3%A9+@db", "redis://db:6379", "a@b", "p:é+"),
        ("redis://me:a@b/c#d?e:f@db", "redis://db:6379", "me", "a@b/c#d?e:f"),
    ],
)
def test_url_is_parsed(url, shown, user, password):
    config = parse_url(url)
    assert (config.url, config.user, config.password) == (shown, user, password)


def test_single_word_is_the_user_if_the_password_is_given_elsewhere():
    config = parse_url("redis://sync@db", has_password=True)
    assert (config.user, config.password) == ("sync", "")


@pytest.mark.parametrize(
    "url",
    [
        "",
        "http://:secret@db",
        "redis://me:secret",
        "redis://:secret@db:0",
        "redis://db?password=secret",
        "db/3",
    ],
)
def test_invalid_url_is_refused_without_being_quoted(url):
    with pytest.raises(ConfigError) as caught:
        parse_url(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("url", ["redis://me:se/cr@et word@db", "redis://db?password=se/cr@et word"])
def test_audit_log_has_no_part_of_the_password(url, tmp_path):
    (tmp_path / "service.db").touch()  # makes it a directory with an audit log
    result = CliRunner().invoke(cli, ["replication", "start", url, "--dir", str(tmp_path)])
    assert result.exit_code != 0
    assert json.loads((tmp_path / "audit.jsonl").read_text())["with"]["url"] in (
        "redis://db:6379",
        "(invalid)",
    )
