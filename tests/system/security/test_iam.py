"""Test IAM tokens that are signed by AWS's own signer."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.access.process.iam import IamKey, verifies
from azimuth.cluster.errors import ConfigError
from tests.system.security.iam_tokens import token

KEYS = {"AKID": IamKey("secret", "eu-west-1"), "AKONLY": IamKey("other", "eu-west-1", ("app",))}


def verified(given: str, *, later: timedelta = timedelta(0), user: str = "app") -> bool:
    return verifies(given, user, "shop", KEYS, (datetime.now(UTC) + later).timestamp())


def test_token_from_the_aws_signer_is_valid_for_15_minutes() -> None:
    assert verified(token())
    assert verified(token(service="elasticache"))
    assert verified(token(key="AKONLY", secret="other"))
    assert verified(token(), later=timedelta(minutes=14))
    assert not verified(token(), later=timedelta(minutes=16))
    assert not verified(token(), later=timedelta(minutes=-6))


@pytest.mark.parametrize(
    "changed",
    [
        {"cluster": "other"},
        {"user": "admin"},
        {"region": "us-east-1"},
        {"secret": "wrong"},
        {"key": "AKNOBODY"},
        {"service": "s3"},
    ],
)
def test_a_token_for_anything_else_is_refused(changed: dict[str, str]) -> None:
    assert not verified(token(**changed))


def test_token_for_a_user_outside_the_key_or_a_malformed_token_is_refused() -> None:
    assert not verified(token(key="AKONLY", secret="other", user="admin"), user="admin")
    good = token()
    for nonsense in (
        "",
        "shop/?",
        good[:-1],
        good + "ä",
        good + "%FF",
        good + "&User=admin",
        good.replace("connect", "Connect"),
        "\0" * 99,
    ):
        assert not verified(nonsense)


def test_truncated_key_file_is_an_error_until_it_is_replaced(tmp_path: Path) -> None:
    file = iam_keys.KeyFile(tmp_path)
    (tmp_path / iam_keys.NAME).write_text('{"AKID": {"sec')
    with pytest.raises(ConfigError, match="not a file of access keys"):
        file.read()
    iam_keys.save(tmp_path, KEYS)
    assert file.read() == KEYS


def test_concurrently_added_keys_are_all_kept(tmp_path: Path) -> None:
    def add(name: str) -> None:
        with iam_keys.changing(tmp_path) as keys:
            keys[name] = KEYS["AKID"]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, "abcdefgh"))
    assert sorted(iam_keys.load(tmp_path)) == list("abcdefgh")
