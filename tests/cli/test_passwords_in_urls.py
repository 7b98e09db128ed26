"""No message shows a part of a password that was given in a URL."""

import pytest

from azimuth.cluster.control.aws import NotSent
from azimuth.cluster.migration.commands.url import parse_url
from azimuth.cluster.runtime.logs.audit import without_secrets
from tests.cli.in_process import azimuth

PASSWORDS = [f"Qx1{separator}Zy2" for separator in (",", " ", "/", "@", ":", "#", "?", "'", "@ ")]


@pytest.mark.parametrize("password", PASSWORDS)
def test_errors_and_the_audit_log_show_no_part_of_a_password(tmp_path, password):
    url = f"redis://app:{password}@localhost:1"
    texts = [without_secrets(url), str(NotSent(f"{url}: could not connect to {url}"))]
    for arguments in (
        ["router", url],
        ["router", *url.split()],
        ["router", url.removeprefix("redis://")],
        ["router", f"localhost:1,password={password}"],
        ["router", "--port", url],
        ["router", "--ca", url],
        ["replication", "start", *f"{url}/9".split()],
        ["snapshot", "list", "--store", url],
        ["snapshot", "list", "--store", url.replace("redis", "s3")],
        ["status", url],
        ["status", "--dir", url],
    ):
        done = azimuth(*arguments, cwd=tmp_path)
        assert done.returncode, arguments
        texts.append(done.stdout + done.stderr)
    assert [text for text in texts if "Qx1" in text or "Zy2" in text] == []


@pytest.mark.parametrize("password", PASSWORDS)
def test_password_of_a_source_needs_no_percent_encoding(password):
    assert parse_url(f"redis://app:{password}@localhost:1").password == password


def test_url_without_a_login_is_not_masked():
    text = "redis://localhost:7001 and redis://[::1]:7001 do not answer; run `ssh root@host`"
    assert without_secrets(text) == text
