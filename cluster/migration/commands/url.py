"""Parses the URL of a migration's source. No error message quotes it, because it may contain a password."""

import re
from typing import Final
from urllib.parse import unquote

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.migration.process.config import Address, SourceConfig

DEFAULT_PORT: Final = 6379
FORM: Final = "redis://[USER[:PASSWORD]@]HOST[:PORT], or rediss:// for TLS"
_USES_TLS: Final = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
_LOCATION: Final = re.compile(
    r"(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?(?P<path>/[0-9]*)?"
)


def parse_url(url: str, *, has_password: bool = False) -> SourceConfig:
    """Return the address and the credentials in `url`. Raises ConfigError if it is invalid.

    Credentials may be percent-encoded. A single word before the `@` is the user if a password is given
    elsewhere (`has_password`), and otherwise the password, as for `redis-cli -u`.
    """
    url = url.strip()
    scheme = _SCHEME.match(url)
    if scheme and scheme[1].lower() not in _USES_TLS:
        raise ConfigError(f"the source's URL has an unknown scheme; write {FORM}")
    login, _, location = url[scheme.end() if scheme else 0 :].rpartition("@")
    found = _LOCATION.fullmatch(location)
    if found is None or not 0 < (port := int(found["port"] or DEFAULT_PORT)) < 65536:
        raise ConfigError(f"the source's URL is invalid; write {FORM}")
    if (found["path"] or "").strip("/0"):
        raise ConfigError("the source's URL selects a database, but all databases are copied: leave it out")
    user, colon, password = login.partition(":")
    if not colon and not has_password:
        user, password = "", login
    return SourceConfig(
        Address(found["ipv6"] or found["host"].lower(), port),
        tls=scheme is not None and _USES_TLS[scheme[1].lower()],
        user=unquote(user, errors="surrogateescape"),
        password=unquote(password, errors="surrogateescape"),
    )
