"""Tokens as AWS' own signer makes them."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from botocore.credentials import Credentials
from botocore.hooks import HierarchicalEmitter
from botocore.model import ServiceId
from botocore.signers import RequestSigner

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security import iam_keys
from azimuth.cluster.runtime.security.iam import IamKey, verifies

KEYS = {"AKID": IamKey("secret", "eu-west-1"), "AKONLY": IamKey("other", "eu-west-1", ("app",))}


def token(
    key: str = "AKID",
    secret: str = "secret",
    cluster: str = "shop",
    user: str = "app",
    region: str = "eu-west-1",
    service: str = "memorydb",
) -> str:
    credentials = Credentials(key, secret)
    events = HierarchicalEmitter()  # the signer does not keep it alive
    signer = RequestSigner(ServiceId(service), region, service, "v4", credentials, events)
    request = {
        "method": "GET",
        "url": f"https://{cluster}/?Action=connect&User={user}",
        "body": {},
        "headers": {},
        "context": {},
    }
    signed: str = signer.generate_presigned_url(request, "connect", region_name=region, expires_in=900)
    return signed.removeprefix("https://")


def verified(given: str, *, later: timedelta = timedelta(0), user: str = "app") -> bool:
    return verifies(given, user, "shop", KEYS, (datetime.now(UTC) + later).timestamp())


def test_a_token_of_aws_signer_is_taken_for_a_quarter_of_an_hour() -> None:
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


def test_a_key_logs_in_only_its_users_and_nonsense_no_user() -> None:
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


def test_a_file_of_keys_that_is_half_copied_lets_no_client_in_and_ends_no_node(tmp_path: Path) -> None:
    file = iam_keys.KeyFile(tmp_path)
    (tmp_path / iam_keys.NAME).write_text('{"AKID": {"sec')
    assert file.keys() == {}
    with pytest.raises(ConfigError, match="not a file of access keys"):
        file.read()
    iam_keys.save(tmp_path, KEYS)
    assert file.keys() == KEYS


def test_keys_that_are_made_at_once_are_all_kept(tmp_path: Path) -> None:
    def add(name: str) -> None:
        with iam_keys.changing(tmp_path) as keys:
            keys[name] = KEYS["AKID"]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, "abcdefgh"))
    assert sorted(iam_keys.load(tmp_path)) == list("abcdefgh")
