"""The `Users` of a router, which leaves all decisions to the nodes."""

from collections.abc import Callable

from azimuth.cluster.front.protocol.command_table import CommandSpec

HOLDS_SHARED_STATE = False


class ForwardedUsers:
    """The logins that nodes have accepted. The primary checks the permission for each command."""

    def __init__(
        self, is_accepted: Callable[[tuple[bytes, bytes]], bool], first_user: Callable[[], str]
    ) -> None:
        self._is_accepted = is_accepted
        self.first_user = first_user

    def log_in(self, name: str, password: bytes) -> bool:
        return self._is_accepted((name.encode(), password))

    def by_token(self, name: str) -> bool:
        return False  # the node closes the connection when the login ends

    def may(self, user: str, spec: CommandSpec) -> bool:
        return True
