"""Every AWS client signs with the credentials that are current."""

import os

import pytest
from botocore.exceptions import ClientError, NoCredentialsError

from azimuth.cluster.control.aws import aws_client
from azimuth.cluster.system.security.master_keys import provider_of
from tests.support.outside_services import running_kms

REQUEST = {"KeyId": "one", "Plaintext": b"key"}


@pytest.fixture
def kms(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with running_kms() as server:
        for name, value in server.environment.items():
            if "ACCESS_KEY" not in name:
                monkeypatch.setenv(name, value)
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
        monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
        yield server


def write_credentials(directory, key):
    (directory / "credentials").write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=x\n")


def export_credentials(monkeypatch, key):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")


@pytest.mark.parametrize("user", ["client", "key provider"])
def test_replaced_file_is_used_for_the_next_request(kms, tmp_path, user):
    write_credentials(tmp_path, "old")
    client, provider = aws_client("kms", None), provider_of("kms:one")
    for key in ("old", "renewed"):
        write_credentials(tmp_path, key)
        if user == "client":
            client.encrypt(**REQUEST)
        else:
            provider.wrap(bytes(32))
        assert f"Credential={key}/" in kms.authorization


def test_credentials_are_looked_up_again_after_a_refusal(kms, monkeypatch):
    export_credentials(monkeypatch, "old")
    client = aws_client("kms", None)
    export_credentials(monkeypatch, "renewed")
    kms.error = 400, "UnrecognizedClientException"
    with pytest.raises(ClientError):
        client.encrypt(**REQUEST)
    kms.error = None
    client.encrypt(**REQUEST)
    assert "Credential=renewed/" in kms.authorization


def test_credentials_that_were_missing_at_first_are_found_later(kms, monkeypatch):
    client = aws_client("kms", None)
    with pytest.raises(NoCredentialsError):
        client.encrypt(**REQUEST)
    export_credentials(monkeypatch, "late")
    client.encrypt(**REQUEST)
    assert "Credential=late/" in kms.authorization


def test_half_written_file_keeps_the_earlier_credentials(kms, tmp_path):
    write_credentials(tmp_path, "old")
    client = aws_client("kms", None)
    (tmp_path / "credentials").write_text("[defau")
    client.encrypt(**REQUEST)
    assert "Credential=old/" in kms.authorization
