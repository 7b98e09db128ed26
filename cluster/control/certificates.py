"""Issues a cluster's TLS certificates and reports their expiry. system/security/tls.py describes their
contents.

Certificates from the user's own authority also work, if they have the same file names and subject names.
"""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.directory import make_directories, save_atomically
from azimuth.cluster.system.security.tls import (
    ADMIN,
    AUTHORITY,
    identity,
    load_certificate,
    load_chain,
    read_tls_file,
)
from azimuth.cluster.types import NodeId

AUTHORITY_DAYS, LEAF_DAYS, RENEW_DAYS = 3650, 398, 30
CLOCKS_APART: Final = timedelta(hours=1)
_POD_HOST: Final = re.compile(r"[^.]+\.(?P<service>[^.]+\.[^.]+\.svc(\..+)?)")  # POD.SERVICE.NAMESPACE.svc…


def ensure_certificates(
    directory: Path, topology: Topology, *, renew: bool = False, extra_hosts: Sequence[str] = ()
) -> list[str]:
    """Issue the admin and node certificates that are missing, unusable or about to expire.

    With `renew`, all of them are reissued, but the CA certificate is kept. Nodes' new certificates are also
    valid for the names and addresses in `extra_hosts`. Returns the names of the issued certificates. Raises
    ConfigError if the files cannot be read or written.
    """
    due = due_certificates(directory, topology, renew=renew)
    if not due:
        return []
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        authority, key = _authority(directory, topology.cluster_id)
        for name in due:
            _make_leaf(directory, name, _all_names(topology, name, extra_hosts), authority, key)
    except OSError as error:
        raise ConfigError(f"tls: {error.filename}: {(error.strerror or '').lower()}") from None
    return due


def due_certificates(directory: Path, topology: Topology, *, renew: bool) -> list[str]:
    """Return the names of the certificates that are missing, unusable or about to expire, or with `renew` of
    all."""
    soon = datetime.now(UTC) + timedelta(days=RENEW_DAYS)
    return [
        name
        for name in (ADMIN, *(node.id for node in topology.nodes))
        if renew or not _is_valid(directory, name, _required_names(topology, name), soon)
    ]


def key_and_signing_request(topology: Topology, name: str, extra_hosts: Sequence[str]) -> tuple[bytes, bytes]:
    """Return a new private key for the node or administrator `name`, and the request with which another
    authority can issue its certificate. Both are in PEM form."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .add_extension(x509.SubjectAlternativeName(_all_names(topology, name, extra_hosts)), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _private_pem(key), request.public_bytes(serialization.Encoding.PEM)


def unusable_certificates(directory: Path, topology: Topology) -> list[str]:
    """Return the names of the admin and node certificates that are missing, invalid or expired."""
    names, now = [ADMIN, *(node.id for node in topology.nodes)], datetime.now(UTC)
    return [name for name in names if not _is_valid(directory, name, _required_names(topology, name), now)]


def _required_names(topology: Topology, name: str) -> list[x509.GeneralName]:
    """Return the subject alternative names that the certificate `name` must have: its identity and, for a
    node, the host that it announces to clients."""
    node = topology.find(NodeId(name))
    announced = _addresses(node.announce_host)[:1] if node is not None and node.announce_host else []
    return [x509.DNSName(identity(topology.cluster_id, name)), *announced]


def _is_valid(directory: Path, name: str, required: Sequence[x509.GeneralName], until: datetime) -> bool:
    """Return whether the certificate `name` in `directory` can still be used.

    It must exist, have the `required` names, last until `until`, match its private key, and be signed by the
    directory's certificate authority.
    """
    path, key = directory / f"{name}.crt", directory / f"{name}.key"
    if not path.exists() or not key.exists():
        return False
    chain = load_chain(path)
    try:
        names = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return False
    return (
        chain[0].not_valid_after_utc >= until
        and all(one in names for one in required)
        and _key_matches(key, chain[0])
        and _is_signed(chain, directory / f"{AUTHORITY}.crt")
    )


def _key_matches(key: Path, certificate: x509.Certificate) -> bool:
    try:
        private = serialization.load_pem_private_key(read_tls_file(key), None)
    except ValueError, TypeError, UnsupportedAlgorithm:  # malformed or password-protected
        return False
    return private.public_key() == certificate.public_key()


def _is_signed(chain: Sequence[x509.Certificate], authority: Path) -> bool:
    """Return whether the certificate `chain` leads to a CA certificate in the file `authority`."""
    authorities = load_chain(authority) if authority.exists() else []
    for certificate, above in zip_longest(chain, chain[1:]):
        if any(_is_issued_by(certificate, one) for one in authorities):
            return True
        if above is None or not _is_issued_by(certificate, above):
            return False
    return False


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def ensure_authority(directory: Path, name: str) -> None:
    """Create a certificate authority in `directory` unless there is one already. Raises ConfigError.

    This is for an authority that several clusters share. Each new cluster gets a copy of the authority's
    files.
    """
    make_directories(directory)
    try:
        _authority(directory, name)
    except OSError as error:
        raise ConfigError(f"tls: cannot write to {directory}: {error.strerror}") from None


def _authority(directory: Path, cluster_id: str) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Load the certificate and key of the authority in `directory`, or create them if there are none."""
    path = directory / f"{AUTHORITY}.key"
    if path.exists():
        try:
            key = serialization.load_pem_private_key(read_tls_file(path), None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            raise ConfigError(f"tls: {path} is not a private key, or it has a password") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ConfigError(
                f"tls: {path} was not made by azimuth; make the certificates with your own authority"
            )
        if not (directory / f"{AUTHORITY}.crt").exists():
            raise ConfigError(
                f"tls: {AUTHORITY}.crt is missing beside {path}: copy it from where clients have it, "
                f"or remove {AUTHORITY}.key to begin with a new authority"
            )
        found = load_certificate(directory / f"{AUTHORITY}.crt")
        if found.public_key() != key.public_key():
            raise ConfigError(f"tls: {path} is not the key of the {AUTHORITY}.crt beside it")
        return found, key
    if (directory / f"{AUTHORITY}.crt").exists():
        raise ConfigError(f"tls: {path} is missing, so no certificates can be made here")
    key = ec.generate_private_key(ec.SECP256R1())
    name = _authority_name(cluster_id)
    usage = x509.KeyUsage(
        digital_signature=True, key_cert_sign=True, crl_sign=True, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False,
        decipher_only=False,
    )  # fmt: skip
    made = (
        _builder(name, name, key, AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write_pair(directory, AUTHORITY, made, key)
    return made, key


def _authority_name(cluster_id: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"azimuth {cluster_id}")])


def generated_files(directory: Path, cluster_id: str) -> list[Path]:
    """Return the certificates and keys in `directory` that this module has made for one cluster, including
    those of removed nodes. A file to which the user has added certificates does not count."""
    found = []
    for path in sorted(directory.glob("*.crt")):
        with suppress(ConfigError):
            chain, key = load_chain(path), path.with_suffix(".key")
            ours = [each for each in chain if _is_generated(each, path.stem, cluster_id)]
            found += [path] if ours == chain else []
            found += [key] if any(_key_matches(key, each) for each in ours) else []
    return [path for path in found if not path.is_symlink()]


def _is_generated(certificate: x509.Certificate, name: str, cluster_id: str) -> bool:
    """Return whether this module has made `certificate` as the certificate `name` of a cluster.

    A certificate that the user has issued, even with the cluster's authority, may have the same names, but
    not the exact lifetime of `_builder`.
    """
    if name == AUTHORITY:
        return certificate.subject == _authority_name(cluster_id)
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return lifetime == timedelta(days=LEAF_DAYS) + CLOCKS_APART and any(
        isinstance(each.value, x509.SubjectAlternativeName)
        and x509.DNSName(identity(cluster_id, name)) in each.value
        for each in certificate.extensions
    )


def _all_names(topology: Topology, name: str, extra_hosts: Sequence[str]) -> list[x509.GeneralName]:
    """Return the subject alternative names for a new certificate of the node or administrator `name`."""
    node = topology.find(NodeId(name))
    hosts = (
        () if node is None else (node.host, node.client_address[0], *_pod_aliases(node.host), *extra_hosts)
    )
    addresses = [entry for host in hosts for entry in _addresses(host)]
    return list(dict.fromkeys([x509.DNSName(identity(topology.cluster_id, name)), *addresses]))


def _make_leaf(
    directory: Path,
    name: str,
    names: Sequence[x509.GeneralName],
    authority: x509.Certificate,
    authority_key: ec.EllipticCurvePrivateKey,
) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    made = (
        _builder(
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]), authority.subject, key, LEAF_DAYS
        )
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            critical=False,
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), critical=False
        )
        .sign(authority_key, hashes.SHA256())
    )
    _write_pair(directory, name, made, key)


def service_names(host: str) -> list[str]:
    """Return all names of the Kubernetes Service `host`, which has the form
    SERVICE.NAMESPACE.svc[.DOMAIN]."""
    labels = host.split(".")
    return [*(".".join(labels[:count]) for count in (1, 2, 3)), host]


def _pod_aliases(host: str) -> list[str]:
    """Return the other names under which clients reach the Kubernetes pod `host`: those of its Service, and
    loopback for `kubectl port-forward`. Returns [] if `host` is not a pod's name."""
    pod = _POD_HOST.fullmatch(host)
    return [] if pod is None else [*service_names(pod["service"]), "127.0.0.1"]


def _addresses(host: str) -> list[x509.GeneralName]:
    """Return the subject alternative names for a node on `host`. A loopback address adds `localhost`."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return [x509.DNSName(host)]
    local: list[x509.GeneralName] = [x509.DNSName("localhost")] if address.is_loopback else []
    return [x509.IPAddress(address), *local]


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCKS_APART)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _write_pair(
    directory: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> None:
    """Write a private key and its certificate, each atomically. The key is written first, so that a crash
    cannot leave a certificate without a key."""
    save_atomically(directory / f"{name}.key", _private_pem(key), 0o600)
    save_atomically(directory / f"{name}.crt", certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def expiries(directory: Path, topology: Topology) -> dict[str, datetime]:
    """Return the expiry time of each of the cluster's certificates that exists in `directory`."""
    names: Sequence[str] = [AUTHORITY, ADMIN, *(node.id for node in topology.nodes)]
    paths = {name: directory / f"{name}.crt" for name in names}
    return {name: load_certificate(path).not_valid_after_utc for name, path in paths.items() if path.exists()}


def expiry_message(directory: Path, names: Iterable[str]) -> str:
    """Return an error message if one of the named certificates has expired, otherwise "". Ignores missing
    files."""
    paths = [directory / f"{name}.crt" for name in names]
    first = min((load_certificate(path).not_valid_after_utc for path in paths if path.exists()), default=None)
    if first is None or first > datetime.now(UTC):
        return ""
    return f"certificates ended on {first:%Y-%m-%d}: run `azimuth certs`"
