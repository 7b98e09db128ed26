"""The address and credentials of a migration's source, in the form that each shard stores in its log."""

import json
import ssl
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.pem import anonymous_file

FORMAT_VERSION: Final = 1


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Parse the result of `str(address)`."""
    host, _, port = text.rpartition(":")
    return Address(host.strip("[]"), int(port))


@dataclass(frozen=True)
class SourceConfig:
    """Everything that a node needs to connect to the source. Certificates are included as PEM text, because
    the files exist only where the command ran."""

    address: Address
    tls: bool = False
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    ca: str = field(default="", repr=False)  # empty: the node's system certificates are trusted
    certificate: str = field(default="", repr=False)
    key: str = field(default="", repr=False)
    server_name: str = ""  # expected in the source's certificate instead of its host
    # As reported by the source when the migration started, so that it can be found after its failover:
    other_addresses: tuple[Address, ...] = ()
    known_ids: tuple[str, ...] = ()  # of its cluster nodes, or else of its replication stream

    @property
    def url(self) -> str:
        """The source's URL without user and password."""
        return f"{'rediss' if self.tls else 'redis'}://{self.address}"

    def encode(self) -> bytes:
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        return json.dumps({"version": FORMAT_VERSION, **values}).encode()

    def check_certificates(self) -> None:
        """Raise ConfigError if a certificate or the key cannot be used."""
        _ = self.tls_context

    @cached_property
    def tls_context(self) -> ssl.SSLContext:
        """The TLS client context. Raises ConfigError if a certificate or the key cannot be used."""
        try:
            context = ssl.create_default_context(cadata=self.ca or None)
        except ssl.SSLError, ValueError, TypeError:
            raise ConfigError("--cacert is not a certificate in PEM form") from None
        # Python rejects certificates that lack optional extensions, which Redis' own tools accept.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.certificate:
            try:
                with anonymous_file(self.certificate) as certificate, anonymous_file(self.key) as key:
                    context.load_cert_chain(certificate, key, password="")  # never prompt for one
            except ssl.SSLError:
                raise ConfigError(
                    "--cert and --key must be a certificate and its key in PEM form, without a passphrase"
                ) from None
        return context


def decode_config(data: bytes) -> SourceConfig:
    """Decode the result of `SourceConfig.encode`. Raises ConfigError if it is malformed or too new."""
    try:
        values = json.loads(data)
        if (version := values.pop("version")) != FORMAT_VERSION:
            raise ConfigError(f"the source's settings have format {version}: upgrade this node")
        values["address"] = Address(*values["address"])
        values["other_addresses"] = tuple(Address(*each) for each in values["other_addresses"])
        values["known_ids"] = tuple(values["known_ids"])
        return SourceConfig(**values)
    except ValueError, TypeError, KeyError, AttributeError:
        raise ConfigError("the source's settings are malformed") from None
