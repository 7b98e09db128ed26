"""Users of the model engine: which commands each may run.

Rules about commands and categories are modelled. Passwords are not, because a node gives its engine none,
and every user may access all keys and channels.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from azimuth.cluster.sim.model.commands import COMMAND_TABLE, FUNCTION_COMMANDS
from azimuth.cluster.sim.model.replies import Refused

DEFAULT = b"default"
_WITHOUT_EFFECT = (b"on", b"nopass", b"~*", b"&*")


def _categories(rows: Iterable[object]) -> Iterator[tuple[bytes, frozenset[bytes]]]:
    """Yield (name, ACL selectors) for each command and subcommand in `rows`, the reply of COMMAND.

    The selectors are the words that match the command in an ACL rule: its name, its parent's name, its
    categories and `@all`.
    """
    for row in rows:
        match row:
            case [bytes(name), _, _, _, _, _, list(categories), _, _, list(subcommands)]:
                yield name, frozenset({b"@all", name, name.partition(b"|")[0], *categories})
                yield from _categories(subcommands)


_NAMES = dict(_categories([*COMMAND_TABLE, *FUNCTION_COMMANDS]))


@lru_cache(maxsize=4096)
def _selected_by(selector: bytes) -> frozenset[bytes]:
    """Return the commands that `selector` matches. Each start of an engine applies the same rules."""
    return frozenset(command for command, names in _NAMES.items() if selector in names)


class Users:
    """The commands that each user may run. `default` may run all."""

    def __init__(self) -> None:
        self._allowed: dict[bytes, frozenset[bytes]] = {DEFAULT: frozenset(_NAMES)}
        # By user: the allowed first arguments of FAILOVER, from which scripts read the foreign slots
        self.failover_arguments: dict[bytes, list[bytes]] = {}

    def __contains__(self, user: bytes) -> bool:
        return user in self._allowed

    def set(self, user: bytes, rules: Sequence[bytes]) -> None:
        """Apply the rules of ACL SETUSER in order. Raises Refused for a rule that is not modelled."""
        allowed = self._allowed.get(user, frozenset())
        for rule in map(bytes.lower, rules):
            named = _selected_by(rule[1:])
            if rule in (b"reset", b"-failover"):
                allowed = frozenset() if rule == b"reset" else allowed
                self.failover_arguments.pop(user, None)
            elif rule.startswith(b"+failover|"):
                self.failover_arguments.setdefault(user, []).append(rule.partition(b"|")[2])
            elif rule[:1] == b"+" and named:
                allowed |= named
            elif rule[:1] == b"-" and named:
                allowed -= named
            elif rule not in _WITHOUT_EFFECT and not rule.startswith(b"+eval|"):  # allows one Lua script
                raise Refused(f"ERR Error in ACL SETUSER modifier '{rule.decode()}': not in the model")
        self._allowed[user] = allowed

    def delete(self, user: bytes) -> bool:
        """Delete a user and return whether it existed."""
        return self._allowed.pop(user, None) is not None

    def denial(self, user: bytes, command: bytes) -> str:
        """Return why the user may not run the command, or "" if it may."""
        if command in self._allowed.get(user, ()) or command in (b"auth", b"hello") or user == DEFAULT:
            return ""
        return f"User {user.decode()} has no permissions to run the '{command.decode()}' command"
