"""Converts users' PEM files to the one form that OpenSSL, gRPC and `cryptography` all read.

These libraries differ in what they accept, so they get the converted text and never open the files.
"""

import base64
import ctypes
import os
import re
import ssl
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.system.text_files import read_pem

_JOINED_BLOCKS: Final = re.compile(r"(?<=-----)[ \t]*(?=-----BEGIN )")
_TRUSTED: Final = re.compile(r"-----BEGIN TRUSTED CERTIFICATE-----([^-]*)-----END TRUSTED CERTIFICATE-----")
_ENCRYPTED_KEY: Final = re.compile(r"-----BEGIN ENCRYPTED PRIVATE KEY-----|Proc-Type: *4,ENCRYPTED")
# By default, Python rejects certificates that lack optional extensions. Nodes accept them, so our clients do.
_STRICT: Final = ssl.VERIFY_X509_STRICT
_MFD_CLOEXEC: Final = 1
_REJECTED_USES_TAG: Final = 0xA0
# The DER forms of the extended key usages serverAuth, clientAuth and anyExtendedKeyUsage.
_TLS_USES: Final = tuple(map(bytes.fromhex, ("06082b06010505070301", "06082b06010505070302", "0604551d2500")))


def read_pem_text(path: Path) -> str:
    """Return the certificates and keys in a PEM file as ASCII text. Raises ConfigError if it is unreadable.

    Blocks that `cat` has joined on one line are separated, and each of OpenSSL's `TRUSTED CERTIFICATE` blocks
    becomes an ordinary certificate.
    """
    text = read_pem(path).decode("ascii", errors="ignore")  # only comments can have other characters
    return _TRUSTED.sub(_without_trust_settings, _JOINED_BLOCKS.sub("\n", text))


def read_private_key(path: Path) -> str:
    """Return the text of a private key's file. Raises ConfigError if it is unreadable or has a passphrase,
    for which OpenSSL would prompt."""
    text = read_pem_text(path)
    if _ENCRYPTED_KEY.search(text):
        raise ConfigError(
            f"{one_line(str(path))}: the key is encrypted with a passphrase; "
            "`openssl pkey -in FILE -out NEW_FILE` writes it without one"
        )
    return text


def client_context(authority: Path | str) -> ssl.SSLContext:
    """Return a TLS client context that trusts only the certificates in the file `authority`. Raises
    ConfigError or ssl.SSLError."""
    # With an empty text, the context would trust the system's certificates.
    context = ssl.create_default_context(cadata=read_pem_text(Path(authority)) or "\n")
    context.verify_flags &= ~_STRICT
    return context


def redis_py_options(authority: Path | str) -> dict[str, object]:
    """Return the options with which redis-py accepts the same servers as `client_context`, and also those
    that the system trusts. They can be passed as JSON. Raises ConfigError."""
    return {"ssl": True, "ssl_ca_data": read_pem_text(Path(authority)), "ssl_exclude_verify_flags": [_STRICT]}


@contextmanager
def anonymous_file(text: str) -> Iterator[str]:
    """Yield a path from which `text` can be read, for OpenSSL. On Linux the text never reaches a disk."""
    with open(_create_memfd(), "w+b") if sys.platform == "linux" else tempfile.TemporaryFile() as file:
        file.write(text.encode())
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"


def _create_memfd() -> int:
    """Return the descriptor of a new file in memory. A Python that was built for an old C library, such as
    conda-forge's, lacks `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"pem", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _without_trust_settings(block: re.Match[str]) -> str:
    """Return a `TRUSTED CERTIFICATE` block as an ordinary certificate, or "" if its settings reject it for
    TLS. A malformed block is returned unchanged."""
    try:
        certificate, _, rest = _split_der(base64.b64decode(block[1]))
        settings = _split_der(rest)[1] if rest else b""
        while settings:
            setting, uses, settings = _split_der(settings)
            if setting[0] == _REJECTED_USES_TAG and any(use in uses for use in _TLS_USES):
                return ""
    except ValueError, IndexError:
        return block[0]
    return ssl.DER_cert_to_PEM_cert(certificate).rstrip()


def _split_der(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the first DER element in `data`, its contents, and the bytes after it. Raises IndexError if
    `data` has no header."""
    start, length = 2, data[1]
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(data[2:start])
    return data[: start + length], data[start : start + length], data[start + length :]
