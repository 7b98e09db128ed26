"""The service's audit logs: `audit.jsonl` for executed requests and `refused.jsonl` for refused ones.

A request's effect on a cluster is in that cluster's audit log, under the same event id
(cluster/control/audit.py).

The logged access key or login is the one that the request claims. It is not verified while the service has no
keys and no password.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from starlette.datastructures import Address

from azimuth.cluster.control.audit import Asker
from azimuth.cluster.runtime.logs.audit import without_secrets
from azimuth.cluster.runtime.logs.events import AUDIT_BYTES_MAX, REFUSED_NAME
from azimuth.cluster.runtime.logs.rotating_file import LineFile

ASKED: Final = "asked"  # the job argument that holds the requesting user
ITEMS_MAX: Final = 50


def by_key(access_key: str, client: Address | None) -> Asker:
    return Asker(f"access key {without_secrets(access_key)}", address_of(client))


def by_login(authorization: str, client: Address | None) -> Asker:
    user = login_of(authorization)[0]
    return Asker(f"console, {without_secrets(user)}" if user else "console", address_of(client))


def address_of(client: Address | None) -> str:
    return client.host if client is not None else ""


def login_of(authorization: str) -> tuple[str, bytes]:
    """Return the user and password of an HTTP basic authentication header. Both are empty if there is
    none."""
    kind, _, encoded = authorization.partition(" ")
    try:
        user, _, password = base64.b64decode(encoded, validate=True).partition(b":")
    except binascii.Error, ValueError:
        return "", b""
    return (user.decode(errors="replace"), password) if kind.lower() == "basic" else ("", b"")


def without_passwords(given: Any) -> Any:
    """Return request parameters in a form that is safe to log: secrets masked, None values dropped and lists
    truncated."""
    match given:
        case Mapping():
            present = {
                str(name): value for name, value in given.items() if value is not None and name != ASKED
            }
            return {
                name: "…" if "password" in name.lower() else without_passwords(value)
                for name, value in present.items()
            }
        case list() | tuple():
            return [without_passwords(each) for each in given[:ITEMS_MAX]]
        case bool() | int() | float():
            return given
        case _:
            return without_secrets(str(given))


def note_refused(root: Path, asker: Asker, why: str) -> None:
    """Append a refused login to `refused.jsonl`. The file is not synced, so that repeated attempts cannot
    keep the disk busy."""
    line = {
        "event": "login_refused",
        "by": asker.by,
        "address": asker.address,
        "refused": without_secrets(why),
        "timestamp": datetime.now(UTC).isoformat().replace("+00:00", "Z"),
    }
    LineFile(root / REFUSED_NAME, AUDIT_BYTES_MAX).add(json.dumps(line))
