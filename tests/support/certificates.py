"""Reads the names in a certificate."""

from pathlib import Path

from cryptography import x509

from azimuth.cluster.system.security.tls import load_certificate


def names_in(path: Path) -> set[str]:
    names = load_certificate(path).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {str(name.value) for name in names}
