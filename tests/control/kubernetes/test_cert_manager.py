"""Certificates that the chart's Jobs get from a cert-manager issuer."""

import pytest
from cryptography import x509

from azimuth.cluster.control.kubernetes.api import secret_files
from azimuth.cluster.control.kubernetes.hooks import renew_certificates
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.errors import AzimuthError
from tests.control.kubernetes.fakes import FakeKubernetes, make_release
from tests.deploy.kubernetes.issuer import Issuer

TLS = {"issuerRef": {"name": "corp"}}


@pytest.fixture
def kubernetes(monkeypatch) -> FakeKubernetes:
    return FakeKubernetes(monkeypatch)


def test_new_shard_gets_certificates_and_no_ca_key_or_request_is_kept(kubernetes) -> None:
    kubernetes.sign = Issuer().status_for
    kubernetes.helm(tls=TLS)
    first = secret_files(kubernetes.get("secrets", "db-tls"))
    kubernetes.helm(tls=TLS, shards=2)
    files = secret_files(kubernetes.get("secrets", "db-tls"))
    assert first.items() < files.items() and "0002-003.key" in files and "ca.key" not in files
    assert kubernetes.get("secrets", "db-ca") is None and not kubernetes.find("certificaterequests", "")


def test_renewal_by_a_new_ca_keeps_trusting_the_old_one(kubernetes, tmp_path) -> None:
    kubernetes.sign = Issuer(days=20).status_for
    kubernetes.helm(tls=TLS)
    kubernetes.sign = Issuer().status_for
    assert len(renew_certificates(kubernetes, make_release(tls=TLS), tmp_path, JobWaiter(print, 0))) == 4
    assert (
        len(x509.load_pem_x509_certificates(secret_files(kubernetes.get("secrets", "db-tls"))["ca.crt"])) == 2
    )


def condition(kind: str, status: str, reason: str):
    return lambda _: {"conditions": [{"type": kind, "status": status, "reason": reason, "message": "why"}]}


@pytest.mark.parametrize(
    ("sign", "message"),
    [
        (condition("Denied", "True", "policy"), "refused db-admin-.*: why"),
        (condition("Ready", "False", "Failed"), "refused db-admin-.*: why"),
        (condition("Ready", "False", "Pending"), r"waiting for cert-manager to sign db-admin-.* \(why\)"),
        (lambda it: Issuer().status_for(it) | {"ca": None}, "not ACME"),
        (lambda it: Issuer().status_for(it) | {"ca": Issuer().status_for(it)["ca"]}, "not signed by the CA"),
        (lambda it: Issuer(days=1).status_for(it), "at least 3 days"),
    ],
    ids=["denied", "failed", "pending", "no CA", "another CA", "short-lived"],
)
def test_unusable_answer_of_the_issuer_fails_the_job_and_stores_nothing(kubernetes, sign, message) -> None:
    kubernetes.sign = sign
    with pytest.raises(AzimuthError, match=message):
        kubernetes.helm(tls=TLS)
    assert list(kubernetes.objects) == [("secrets", "db-auth")]
