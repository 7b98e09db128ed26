"""Certificates work in the forms in which users have them, and an encrypted key is refused by name."""

import base64
import json
import os
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from redis import SSLConnection

from azimuth.cluster.control.certificates import ensure_authority, ensure_certificates, unusable_certificates
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.pem import anonymous_file, client_context, redis_py_options
from azimuth.cluster.system.security.tls import Identity, load_chain
from tests.deploy.kubernetes.issuer import Issuer
from tests.support.topologies import make_topology

TOPOLOGY = make_topology()
# What `openssl x509 -addtrust serverAuth` and `-addreject serverAuth` append to a certificate.
TRUST, REJECT = "300c300a06082b06010505070301", "300ca00a06082b06010505070301"


@pytest.fixture
def own(tmp_path):
    ensure_certificates(tmp_path, TOPOLOGY)
    ensure_authority(tmp_path / "other", "other")
    return Identity(tmp_path, TOPOLOGY.cluster_id, "0001-001")


def trusted(pem, settings):
    body = base64.encodebytes(ssl.PEM_cert_to_DER_cert(pem) + bytes.fromhex(settings)).decode()
    return f"-----BEGIN TRUSTED CERTIFICATE-----\n{body}-----END TRUSTED CERTIFICATE-----\n"


@pytest.mark.parametrize("separator", ["", " ", "\r\n"])
@pytest.mark.parametrize("settings", [None, "", TRUST])
def test_joined_and_trusted_certificates_are_accepted(own, separator, settings):
    other = (own.directory / "other" / "ca.crt").read_text()
    expected = load_chain(own.directory / "other" / "ca.crt") + load_chain(own.authority)
    for path, before in ((own.authority, other.strip() + separator), (own.certificate, "")):
        path.write_text(
            before + (path.read_text() if settings is None else trusted(path.read_text(), settings))
        )
    assert load_chain(own.authority) == expected
    assert unusable_certificates(own.directory, TOPOLOGY) == []
    for context in (own.peer_port(), own.peer_caller(), client_context(own.authority)):
        assert len(context.get_ca_certs()) == 2
    assert b"TRUSTED" not in b"".join(own.read())


def test_authority_that_is_rejected_for_tls_is_not_trusted(own):
    own.authority.write_text(trusted(own.authority.read_text(), REJECT))
    with pytest.raises(ConfigError, match="not a certificate"):
        own.peer_caller()
    with pytest.raises(ssl.SSLError):
        client_context(own.authority)


@pytest.mark.parametrize("form", ["PKCS8", "TraditionalOpenSSL"])
def test_encrypted_key_is_refused_with_the_remedy(own, form):
    key = serialization.load_pem_private_key(own.key.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    form = getattr(serialization.PrivateFormat, form)
    own.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, encryption))
    for use in (own.client_port, own.caller):
        with pytest.raises(ConfigError, match=r"0001-001\.key: the key is encrypted .* `openssl pkey"):
            use()


def test_clients_accept_a_certificate_without_optional_extensions(tmp_path):
    key, usages = ec.generate_private_key(ec.SECP256R1()), ["server auth"]
    names = x509.SubjectAlternativeName([x509.DNSName("localhost")])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name.from_rfc4514_string("CN=node"))
    request = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    text = base64.b64encode(request.public_bytes(serialization.Encoding.PEM))
    signed = Issuer().status_for({"spec": {"request": text, "usages": usages}})
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    (chain := tmp_path / "node.pem").write_bytes(
        base64.b64decode(signed["certificate"]) + key.private_bytes(*form)
    )
    (authority := tmp_path / "ca.crt").write_bytes(base64.b64decode(signed["ca"]))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(chain)

    def connect(wrap):
        ours, theirs = socket.socketpair()
        with ours, theirs, ThreadPoolExecutor(1) as pool:
            accepted = pool.submit(server.wrap_socket, theirs, server_side=True)
            with wrap(ours) as connection, accepted.result():
                return connection.getpeercert()["subjectAltName"]

    options = json.loads(json.dumps(redis_py_options(authority)))
    assert options.pop("ssl")
    for wrap in (
        partial(client_context(authority).wrap_socket, server_hostname="localhost"),
        SSLConnection(host="localhost", **options)._wrap_socket_with_ssl,
    ):
        assert connect(wrap) == (("DNS", "localhost"),)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(
            partial(ssl.create_default_context(cafile=authority).wrap_socket, server_hostname="localhost")
        )


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
def test_text_for_openssl_stays_in_memory_whatever_python_was_built_with(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with anonymous_file("secret") as path, open(path, encoding="ascii") as file:
        assert file.read() == "secret"
        assert os.readlink(path).startswith("/memfd:")
        assert not os.get_inheritable(int(path.rpartition("/")[2]))
