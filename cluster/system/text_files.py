"""The reader for all text files that users supply: configuration, scenarios, passwords, keys, certificates.

Editors and shells save the same text in different ways. A byte order mark, UTF-16 or UTF-32 with such a mark,
and Windows or classic Mac line endings all give the same result as plain UTF-8. Any other encoding is refused
with an error that names the file and the cause.
"""

import codecs
import re
from pathlib import Path
from typing import BinaryIO, Final

from azimuth.cluster.errors import ConfigError, one_line

PEM_BYTES_MAX: Final = 4 << 20
# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_WIDE_ENCODINGS: Final = {
    codecs.BOM_UTF32_LE: "UTF-32",
    codecs.BOM_UTF32_BE: "UTF-32",
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
}
_LINE_END: Final = re.compile(r"\r\r?\n|\r")
_BOM_AT_LINE_START: Final = re.compile("^\ufeff+", re.MULTILINE)  # `cat a b` leaves one inside the file


def read_text(path: Path, bytes_max: int, what: str) -> str:
    """Return the text of a user's file, as `decode_text` does. Raises ConfigError if the file is unreadable,
    not text, or larger than `bytes_max`. `what` names the expected kind of file in the message."""
    return decode_text(_read_file(path, bytes_max, what), str(path))


def read_limited(stream: BinaryIO, source: str, bytes_max: int, what: str) -> bytes:
    """Read `stream` to its end. Raises ConfigError, which names `source`, if it exceeds `bytes_max`."""
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise ConfigError(f"{one_line(source)}: larger than {bytes_max >> 10} kB; this is not a {what}")
    return data


def decode_text(data: bytes, source: str) -> str:
    """Decode the contents of a text file. The result has no byte order mark, and its lines end with "\\n".
    Raises ConfigError, which names `source`, if the encoding is not supported."""
    encoding = wide_encoding(data) or "UTF-8"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        raise ConfigError(f"{one_line(source)}:{line}: not {encoding}; save the file as UTF-8") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ConfigError(
            f"{one_line(source)}:{line}: a NUL byte, as in binary files or UTF-16 without a byte order mark; "
            "save the file as UTF-8"
        )
    return _BOM_AT_LINE_START.sub("", _LINE_END.sub("\n", text))


def decode_lines(data: bytes, source: str) -> list[str]:
    """Decode a text file as `decode_text` does, and return its lines that are not blank."""
    return [line for line in decode_text(data, source).split("\n") if line.strip()]


def wide_encoding(data: bytes) -> str | None:
    """Return "UTF-16" or "UTF-32" if `data` begins with the byte order mark of that encoding."""
    return next((name for mark, name in _WIDE_ENCODINGS.items() if data.startswith(mark)), None)


def read_pem(path: Path) -> bytes:
    """Return the contents of a certificate or key file, without byte order marks and with "\\n" line endings.

    The users' clients open the same file themselves. So this function raises ConfigError for the
    forms that they cannot read, such as UTF-16, and also if the file is unreadable.
    """
    data, source = _read_file(path, PEM_BYTES_MAX, "certificate or key"), one_line(str(path))
    if encoding := wide_encoding(data):
        raise ConfigError(f"{source}: is {encoding}, which TLS libraries cannot read; save the file as UTF-8")
    if b"\0" in data:
        raise ConfigError(f"{source}: is binary (DER or PKCS #12) or UTF-16; save it in PEM form, as UTF-8")
    if b"\r" in data and b"\n" not in data:
        raise ConfigError(f"{source}: its lines end with CR, which TLS libraries cannot read; use LF or CRLF")
    # The text around the PEM blocks may be in any encoding.
    return decode_text(data.decode(errors="replace").encode(), source).encode()


def _read_file(path: Path, bytes_max: int, what: str) -> bytes:
    try:
        with path.open("rb") as stream:
            return read_limited(stream, str(path), bytes_max, what)
    except OSError as error:
        reason = (error.strerror or type(error).__name__).lower()
        raise ConfigError(f"{one_line(str(path))}: {reason}") from None
