"""The certificates with which a node identifies itself to its peers, to the command line and to clients.

    DIR/ca.crt, ca.key         the certificate authority; its key is needed only to issue certificates
    DIR/0001-001.crt, .key     a node's certificate, for clients and for both directions between nodes
    DIR/admin.crt, admin.key   the command line's certificate

1. **Bound to node and cluster.** A certificate names `NODE.CLUSTER-ID.azimuth`. A caller requires the name of
   the node that it dials, and a node requires the name that the caller's hello claims. So a certificate of
   another node, or of another cluster with the same authority, is refused.
2. **Reloaded.** Replaced files are used for new connections without a restart. A certificate and key that do
   not match or cannot be read are logged and ignored.
3. Only TLS 1.2 and 1.3 are accepted. Clients log in as users and are not asked for certificates.
"""

import asyncio
import os
import ssl
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.security.pem import anonymous_file, read_pem_text, read_private_key
from azimuth.cluster.types import Log

if TYPE_CHECKING:
    from cryptography import x509

HOLDS_SHARED_STATE = False

ADMIN: Final = "admin"
AUTHORITY: Final = "ca"


def caller(config: ClusterConfig, beside: Path, name: str = ADMIN) -> Identity | None:
    """Return the TLS certificate files for `name`, or None if the cluster has no TLS. `name` is a node id or
    "admin". `beside` is the directory of cluster.toml.

    A node's host or pod usually has no admin certificate. Commands then use a node's certificate, which the
    Admin service accepts too.
    """
    if not config.tls:
        return None
    directory = config.tls_in(beside)
    if name == ADMIN:
        candidates = chain([ADMIN], (node.id for node in config.topology.nodes))
        name = next((each for each in candidates if os.path.exists(directory / f"{each}.key")), ADMIN)
    return Identity(directory, config.topology.cluster_id, name)


def identity(cluster_id: str, name: str) -> str:
    """Return the DNS name in the certificate of a node or of the command line: `NAME.CLUSTER-ID.azimuth`."""
    return f"{name}.{cluster_id}.azimuth"


@dataclass(frozen=True, slots=True)
class Identity:
    """The certificate files of one node or administrator. Methods raise ConfigError if the files cannot be
    used."""

    directory: Path
    cluster_id: str
    name: str  # a node's id, or ADMIN

    @property
    def certificate(self) -> Path:
        return self.directory / f"{self.name}.crt"

    @property
    def key(self) -> Path:
        return self.directory / f"{self.name}.key"

    @property
    def authority(self) -> Path:
        return self.directory / f"{AUTHORITY}.crt"

    def read(self) -> tuple[bytes, bytes, bytes]:
        """Return the contents of three files: the CA certificate, this identity's certificate, and its
        private key."""
        key = read_tls_file(self.key, read_private_key)
        return read_tls_file(self.authority), read_tls_file(self.certificate), key

    def changed(self) -> tuple[int, ...]:
        """Return the modification times of the CA certificate, the certificate and the private key, so that a
        caller can detect a replaced file."""
        found = []
        for path in (self.authority, self.certificate, self.key):
            try:
                found.append(path.stat().st_mtime_ns)
            except OSError:
                found.append(0)
        return tuple(found)

    def expires(self) -> datetime:
        return load_certificate(self.certificate).not_valid_after_utc

    def counters(self) -> dict[str, int]:
        """Return the status counters that say when the certificate expires."""
        certificate = load_certificate(self.certificate)
        end = certificate.not_valid_after_utc
        left_s = max(0, int((end - datetime.now(UTC)).total_seconds()))
        lifetime_s = max(1, int((end - certificate.not_valid_before_utc).total_seconds()))
        return {
            "tls_expires": int(end.timestamp()),
            "tls_left_s": left_s,
            "tls_lifetime_s": lifetime_s,
        }

    # -- ports ---------------------------------------------------------------------------------------------

    def client_port(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        self._load_into(context)
        return context

    def peer_port(self) -> ssl.SSLContext:
        """Return the TLS server context for the port on which other nodes connect. Clients must present a
        certificate signed by the cluster's CA. Use `names_of` to find out who connected."""
        context = self.client_port()
        self._trust(context)
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    def _load_into(self, context: ssl.SSLContext) -> None:
        certificate, key = read_tls_file(self.certificate), read_tls_file(self.key, read_private_key)
        try:
            with anonymous_file(certificate.decode()) as chain_path, anonymous_file(key.decode()) as key_path:
                context.load_cert_chain(chain_path, key_path, password="")  # never prompt for one
        except (OSError, ssl.SSLError) as error:
            reason = error.strerror or error.__class__.__name__
            raise ConfigError(f"tls: {self.certificate} and its key cannot be used: {reason}") from None

    def _trust(self, context: ssl.SSLContext) -> None:
        """Make `context` trust every certificate in the CA file, including intermediates, and negotiate
        HTTP/2 as gRPC requires."""
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.set_alpn_protocols(["h2"])
        load_authority(context, self.authority)

    # -- callers -------------------------------------------------------------------------------------------

    def peer_caller(self) -> ssl.SSLContext:
        """Return the TLS client context for connecting to another node. The server name must be the DNS name
        in that node's certificate, `NODE.CLUSTER-ID.azimuth`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        self._load_into(context)
        self._trust(context)
        return context

    def caller(self) -> grpc.ChannelCredentials:
        authority, certificate, key = self.read()
        return grpc.ssl_channel_credentials(authority, key, certificate)

    def wanting(self, name: str) -> list[tuple[str, str]]:
        """Return gRPC channel options that accept only the certificate of node `name`."""
        return [("grpc.ssl_target_name_override", identity(self.cluster_id, name))]

    def is_one_of(self, presented: Collection[str], names: Iterable[str]) -> bool:
        """Return whether a certificate belongs to one of the nodes or administrators in `names`. `presented`
        holds the certificate's DNS names, which must also match this cluster's id."""
        return any(identity(self.cluster_id, name) in presented for name in names)


def names_of(transport: asyncio.BaseTransport) -> frozenset[str]:
    """Return the DNS names in the peer's certificate, or an empty set if it has no certificate."""
    ssl_object = transport.get_extra_info("ssl_object")
    certificate = ssl_object.getpeercert() if ssl_object is not None else None
    return frozenset(value for kind, value in (certificate or {}).get("subjectAltName", ()) if kind == "DNS")


def load_authority(context: ssl.SSLContext, path: Path) -> None:
    """Make `context` trust the certificates in the file `path`. Raises ConfigError if it has none."""
    try:
        with anonymous_file(read_tls_file(path).decode()) as converted:
            context.load_verify_locations(converted)
    except ssl.SSLError:
        raise ConfigError(f"tls: {path} is not a certificate in PEM form") from None
    except OSError as error:
        raise ConfigError(f"tls: {path} cannot be used: {error.strerror}") from None


def read_tls_file(path: Path, read: Callable[[Path], str] = read_pem_text) -> bytes:
    """Return the contents of a PEM file, as `read` converts them. Raises ConfigError if it is unusable."""
    try:
        return read(path).encode()
    except ConfigError as error:
        raise ConfigError(f"tls: {error}") from None


def load_certificate(path: Path) -> x509.Certificate:
    return load_chain(path)[0]


def load_chain(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file. Raises ConfigError if the file is unreadable or has none."""
    from cryptography import x509  # slow to import, and most nodes have no TLS

    try:
        return x509.load_pem_x509_certificates(read_tls_file(path))
    except ValueError:
        raise ConfigError(f"tls: {path} is not a certificate in PEM form") from None


class Reloaded:
    """A callable that returns a port's TLS context, and rebuilds it when the certificate files change."""

    def __init__(self, own: Identity, make: Callable[[], ssl.SSLContext], log: Log) -> None:
        """Build the initial TLS context by calling `make`. It is rebuilt whenever the certificate files of
        `own` change. Raises ConfigError if the files cannot be used."""
        self._own = own
        self._make = make
        self._log = log
        self._seen = own.changed()
        self._context = make()
        self._certificates = self._load()

    def certificates(self) -> tuple[x509.Certificate, x509.Certificate]:
        """Return the node's certificate and the CA certificate, after reloading them if their files have
        changed."""
        self()
        return self._certificates

    def _load(self) -> tuple[x509.Certificate, x509.Certificate]:
        return load_certificate(self._own.certificate), load_certificate(self._own.authority)

    def __call__(self) -> ssl.SSLContext:
        if (now := self._own.changed()) != self._seen:
            self._seen = now
            try:
                self._context, self._certificates = self._make(), self._load()
                self._log.info("tls_reloaded", expires=self._own.expires().isoformat())
            except ConfigError as error:
                self._log.error("tls_not_reloaded", reason=str(error))
        return self._context
