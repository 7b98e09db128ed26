"""Reads the value of `--password-file`: a file or standard input with one password per line.

Blank lines are skipped. Spaces in any other line are part of the password, and cause a warning if
they are at its start or end.
"""

from typing import Final, TextIO

import click

from azimuth.cluster.system.text_files import decode_lines, read_limited, wide_encoding

BYTES_MAX: Final = 64 << 10
_OPTION: Final = "--password-file"


def read_passwords(file: TextIO) -> list[str]:
    """Return all passwords in `file`. Raises ConfigError if it is not a text file."""
    return _with_warning(decode_lines(_read_rest(file), _OPTION))


def read_first_password(file: TextIO) -> str:
    """Return the first password in `file`, or "" if it has none. Raises ConfigError if it is not a text file.

    If the first line has a password in UTF-8, this does not wait for the end of the input, so the password
    can be typed or come from a pipe that stays open.
    """
    data = file.buffer.readline(BYTES_MAX)
    if wide_encoding(data) or not data.endswith(b"\n") or not decode_lines(data, _OPTION):
        data += _read_rest(file)
    return next(iter(_with_warning(decode_lines(data, _OPTION)[:1])), "")


def _with_warning(passwords: list[str]) -> list[str]:
    """Return `passwords`, after a warning on stderr if one begins or ends with white space."""
    if any(password != password.strip() for password in passwords):
        click.echo(
            f"azimuth: {_OPTION}: the space at the start or end of a line is part of the password", err=True
        )
    return passwords


def _read_rest(file: TextIO) -> bytes:
    return read_limited(file.buffer, _OPTION, BYTES_MAX, "password file")
