"""The users of a test cluster, simulated or real."""

import hashlib
from collections.abc import Callable
from typing import Final

from azimuth.cluster.access.acl import Access, User

WRITER: Final = "writer"  # every client logs in as this user
READER: Final = "reader"  # may not write
REVOKED_COMMAND: Final = "strlen"  # no workload sends it
PASSWORD: Final = "password-of-a-test-cluster"


def temporary_password(version: int) -> str:
    """Return the second password that WRITER has in `version` of the users (faults/passwords.py)."""
    return f"temporary-password-{version}"


def is_revoked_in(version: int) -> bool:
    """Return whether READER lacks the permission for REVOKED_COMMAND in `version` of users that change it."""
    return version % 2 == 0


def access_of(version: int, *, changes_permission: bool = False) -> Access:
    """Return the users in `version`. The versions differ in the temporary password, and with
    `changes_permission` in a permission of READER."""
    revoked = f" -{REVOKED_COMMAND}" if changes_permission and is_revoked_in(version) else ""
    permanent, temporary = (
        hashlib.sha256(password.encode()).hexdigest() for password in (PASSWORD, temporary_password(version))
    )
    users = (
        User(WRITER, "~* &* +@all", (permanent, temporary)),
        User(READER, f"~* &* +@all -@write{revoked}", (permanent,)),
    )
    return Access(version, {user.name: user for user in users})


ACCESS: Final = access_of(1)


class Logins:
    """The password for new connections of WRITER."""

    def __init__(self) -> None:
        self.password = PASSWORD
        self._are_unanswered: list[Callable[[], bool]] = []

    def begin(self, is_unanswered: Callable[[], bool]) -> str:
        """Return the password for a new connection. `is_unanswered` returns whether its login may still be
        checked."""
        if self.password != PASSWORD:
            self._are_unanswered.append(is_unanswered)
        return self.password

    @property
    def is_temporary_one_unanswered(self) -> bool:
        """Whether a login with a temporary password may still be checked."""
        return any(is_unanswered() for is_unanswered in self._are_unanswered)
