"""Test issuing, renewing, validating and reloading certificate files."""

import shutil
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from azimuth.cluster.control import certificates
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import ClusterConfig, check_exposure
from azimuth.cluster.system.security import tls
from azimuth.cluster.types import NullLog
from tests.system.security.planned_nodes import planned


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_certificates_are_issued_once_with_private_keys(tmp_path: Path) -> None:
    made = certificates.ensure_certificates(tmp_path / "tls", planned())
    assert made == ["admin", "0001-001", "0001-002", "0001-003"]
    before = contents(tmp_path / "tls")
    assert certificates.ensure_certificates(tmp_path / "tls", planned()) == []
    assert contents(tmp_path / "tls") == before
    keys = [path for path in (tmp_path / "tls").glob("*.key") if path.stat().st_mode & 0o077]
    assert keys == [], "others can read a key"


def test_missing_or_expiring_certificate_is_reissued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    (tmp_path / "0001-002.crt").unlink()
    assert certificates.ensure_certificates(tmp_path, planned()) == ["0001-002"]
    monkeypatch.setattr(certificates, "LEAF_DAYS", certificates.RENEW_DAYS - 1)
    (tmp_path / "0001-003.key").unlink()
    assert certificates.ensure_certificates(tmp_path, planned()) == ["0001-003"]
    monkeypatch.undo()
    assert certificates.expiries(tmp_path, planned())["0001-003"] < datetime.now(UTC) + timedelta(
        days=certificates.RENEW_DAYS
    )
    assert certificates.ensure_certificates(tmp_path, planned()) == ["0001-003"]
    assert len(certificates.ensure_certificates(tmp_path, planned(), renew=True)) == 4


def test_certificates_of_another_cluster_are_replaced(tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    other = replace(planned(), cluster_id="4567cdef")
    assert len(certificates.ensure_certificates(tmp_path, other)) == 4
    assert certificates.ensure_certificates(tmp_path, other) == []


def test_certificate_with_a_mismatched_key_is_reissued(tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    (tmp_path / "0001-002.key").write_bytes((tmp_path / "0001-001.key").read_bytes())
    assert certificates.ensure_certificates(tmp_path, planned()) == ["0001-002"]
    assert certificates.ensure_certificates(tmp_path, planned()) == []


def test_certificates_are_reissued_if_the_authority_is_missing(tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    for name in ("ca.crt", "ca.key", "0001-002.crt"):
        (tmp_path / name).unlink()
    assert len(certificates.ensure_certificates(tmp_path, planned())) == 4
    assert certificates.ensure_certificates(tmp_path, planned()) == []


def test_certificate_from_an_intermediate_authority_is_accepted(tmp_path: Path) -> None:
    """As with a company's own authority, the file holds the node's certificate and that of its issuer."""
    certificates.ensure_certificates(tmp_path, planned())
    certificates.ensure_certificates(tmp_path / "root", planned())
    root, root_key = certificates._authority(tmp_path / "root", "0123abcd")
    between, key = certificates._authority(tmp_path, "0123abcd")
    signed = certificates._builder(between.subject, root.subject, key, 100).sign(root_key, hashes.SHA256())
    (tmp_path / "ca.key").unlink()
    shutil.copy(tmp_path / "root" / "ca.crt", tmp_path / "ca.crt")
    pem = signed.public_bytes(serialization.Encoding.PEM)
    with pytest.raises(ConfigError, match=r"ca\.key is missing"):
        certificates.ensure_certificates(tmp_path, planned())
    for path in (*tmp_path.glob("0*.crt"), tmp_path / "admin.crt"):
        path.write_bytes(path.read_bytes() + pem)
    assert certificates.ensure_certificates(tmp_path, planned()) == []


@pytest.mark.parametrize(
    ("name", "data", "complaint"),
    [
        ("ca.crt", None, "ca.crt is missing beside .*ca.key: copy it"),
        ("ca.key", None, "ca.key is missing, so no certificates can be made here"),
        ("ca.key", b"nonsense", "ca.key is not a private key"),
        ("0001-001.crt", b"nonsense", "0001-001.crt is not a certificate"),
    ],
)
def test_missing_or_invalid_file_gives_a_one_line_error(
    tmp_path: Path, name: str, data: bytes | None, complaint: str
) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    (tmp_path / name).unlink()
    if data is not None:
        (tmp_path / name).write_bytes(data)
    (tmp_path / "0001-002.crt").unlink()
    with pytest.raises(ConfigError, match=complaint) as refused:
        certificates.ensure_certificates(tmp_path, planned())
    assert "\n" not in str(refused.value)


def test_clients_need_tls_1_2_at_least(tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    context = tls.Identity(tmp_path, "0123abcd", "0001-001").client_port()
    assert context.minimum_version is ssl.TLSVersion.TLSv1_2


def test_mismatched_certificate_and_key_are_refused(tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, planned())
    (tmp_path / "0001-001.key").write_bytes((tmp_path / "0001-002.key").read_bytes())
    with pytest.raises(ConfigError, match="cannot be used"):
        tls.Identity(tmp_path, "0123abcd", "0001-001").client_port()


def shakes_hands(server: ssl.SSLContext, authority: Path) -> bytes | None:
    """Perform a handshake and return the server's certificate, or None if the client rejected it."""
    client = ssl.create_default_context(cafile=str(authority))
    client.check_hostname = False
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    sides = [client_side, server.wrap_bio(to_server, to_client, server_side=True)]
    for _ in range(4):
        for side in list(sides):
            try:
                side.do_handshake()
                sides.remove(side)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:
                return None
    return client_side.getpeercert(binary_form=True) if not sides else None


def test_replaced_files_are_reloaded_once_certificate_and_key_match(tmp_path: Path) -> None:
    """An operator may copy the certificate first and its key a moment later."""
    certificates.ensure_certificates(tmp_path, planned())
    own = tls.Identity(tmp_path, "0123abcd", "0001-001")
    context = tls.Reloaded(own, own.client_port, NullLog())
    first = context()
    assert shakes_hands(first, tmp_path / "ca.crt")
    (tmp_path / "0001-001.crt").write_bytes((tmp_path / "0001-002.crt").read_bytes())
    assert context() is first
    (tmp_path / "0001-001.key").write_bytes((tmp_path / "0001-002.key").read_bytes())
    assert context() is not first
    assert shakes_hands(context(), tmp_path / "ca.crt")


def test_a_renewed_certificate_may_have_a_key_of_another_type(tmp_path: Path) -> None:
    """OpenSSL keeps one certificate per key type, so a reused context would still present the old
    certificate."""
    certificates.ensure_certificates(tmp_path, planned())
    own = tls.Identity(tmp_path, "0123abcd", "0001-001")
    context = tls.Reloaded(own, own.client_port, NullLog())
    old = x509.load_pem_x509_certificate((tmp_path / "0001-001.crt").read_bytes())
    authority = serialization.load_pem_private_key((tmp_path / "ca.key").read_bytes(), None)
    assert isinstance(authority, ec.EllipticCurvePrivateKey)
    key = rsa.generate_private_key(65537, 2048)
    builder = certificates._builder(old.subject, old.issuer, key, 100)  # type: ignore[arg-type]
    for extension in list(old.extensions)[1:]:
        builder = builder.add_extension(extension.value, extension.critical)
    certificates._write_pair(tmp_path, "0001-001", builder.sign(authority, hashes.SHA256()), key)  # type: ignore[arg-type]
    assert certificates.ensure_certificates(tmp_path, planned()) == []
    shown = shakes_hands(context(), tmp_path / "ca.crt")
    assert shown and x509.load_der_x509_certificate(shown).public_key() == key.public_key()


def test_beyond_loopback_nothing_starts_without_tls(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    check_exposure(ClusterConfig(planned()), path)
    exposed = planned("10.0.0.7")
    with pytest.raises(ConfigError, match=r"10\.0\.0\.7 is not on loopback"):
        check_exposure(ClusterConfig(exposed), path)
    check_exposure(ClusterConfig(exposed, tls="tls"), path)
    check_exposure(ClusterConfig(exposed, allow_insecure_network=True), path)
