"""Access control: users, the lists (ACLs) that admit them, and the changes to both. Pure.

The whole cluster shares one access record. Every shard stores it in its log as a CONTROL entry, so it is as
durable as data and reaches every node. Rules:

1. A record has a version, and the highest version wins, whether it comes from the log, a snapshot or gossip.
   So replaying an old entry changes nothing, and a snapshot may hold a record that is newer than its index.
2. Only the leader of the first shard assigns versions. The other shards copy its record.
3. Clients need not log in until a user exists. From then on Redis' `default` user is disabled, unless a user
   has that name or `open-access` is applied. Deleting the last user also resets the applied ACL, so the next
   user that is created makes logins mandatory again.
4. A password is stored as its SHA-256, as in Valkey. The command line tool hashes it and never sends it in
   clear text.

The terms are MemoryDB's: a user has an access string in Redis' ACL syntax, an ACL is a list of users, and one
ACL is in force.
"""

import inspect
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgpack

from azimuth.cluster.access.access_string import checked_access
from azimuth.cluster.errors import ConfigError

HOLDS_SHARED_STATE = False

FORMAT_VERSION: Final = 1
OPEN_ACCESS: Final = "open-access"  # built-in ACL that requires no login
ALL_PERMISSIONS: Final = "~* &* +@all"  # an access string
ALL_USERS: Final = "all-users"  # built-in ACL that admits every user
USERS_MAX, PASSWORDS_MAX, RECORD_BYTES_MAX = 1_000, 2, 512 << 10
# Stored instead of a password hash for a user who logs in with tokens (access/process/iam.py). No password
# has this hash.
BY_TOKEN: Final = b"iam".hex().ljust(64, "0")
_LIST_FIELDS: Final = ("passwords", "users")  # the other arguments of a change are strings
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,39}")
_HASH: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class User:
    name: str
    access: str  # rules without passwords, such as "~app:* +@read"; a leading "off" disables the user
    passwords: tuple[str, ...] = ()  # SHA-256 hashes in hex; if empty, any password is accepted

    @property
    def by_token(self) -> bool:
        return self.passwords == (BY_TOKEN,)

    @property
    def is_on(self) -> bool:
        return self.access.partition(" ")[0] != "off"


@dataclass(frozen=True, slots=True)
class Access:
    """The cluster's access control configuration: its users and its ACLs. An ACL is a named list of users,
    and the active ACL decides who may log in. Every change increases `version`."""

    version: int = 0
    users: Mapping[str, User] = field(default_factory=dict)
    acls: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    in_force: str = ""  # name of the applied ACL; "" admits all users, or any client if there are no users

    @property
    def is_open(self) -> bool:
        return self.in_force == OPEN_ACCESS or (not self.in_force and not self.users)

    def admitted(self) -> dict[str, User]:
        """Return the users that may log in, sorted by name. The result is empty if no login is required."""
        return {name: user for name, user in self.listed().items() if user.is_on}

    def listed(self) -> dict[str, User]:
        """Return the users in the ACL that is applied to the cluster, including disabled users."""
        if self.is_open:
            return {}
        names = self.users if self.in_force in ("", ALL_USERS) else self.acls[self.in_force]
        return {name: self.users[name] for name in sorted(names)}

    def encode(self) -> bytes:
        users = [[user.name, user.access, list(user.passwords)] for _, user in sorted(self.users.items())]
        acls = [[name, list(members)] for name, members in sorted(self.acls.items())]
        packed: bytes = msgpack.packb([FORMAT_VERSION, self.version, users, acls, self.in_force])
        return packed


def decode(data: bytes) -> Access:
    """Decode the cluster's users and ACLs. Names, rules and password hashes are validated, because the sender
    is not trusted.

    Raises ValueError if the data is malformed or has another format version.
    """
    try:
        version, number, users, acls, in_force = msgpack.unpackb(data)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        access = Access(
            version=int(number),
            users={
                name: User(_checked_name(name, "user"), checked_access(rules), _checked_passwords(passwords))
                for name, rules, passwords in users
            },
            acls={_checked_name(name, "ACL"): tuple(members) for name, members in acls},
            in_force=str(in_force),
        )
        if any(name not in access.users for members in access.acls.values() for name in members):
            raise ValueError("an ACL names an unknown user")
        access.admitted()
    except (ValueError, TypeError, KeyError, AttributeError, ConfigError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of users: {error}") from None
    return access


# -- changes: each returns the next record, or raises ConfigError with a one-line message --


def change(access: Access, action: str, fields: Mapping[str, Any]) -> Access:
    """Return a copy of the cluster's users and ACLs with one change applied.

    `action` names the change, such as "user create", and `fields` holds its arguments. If nothing changes,
    `access` is returned with the same version. Raises ConfigError if the change is invalid.
    """
    if action not in _ACTIONS:
        raise ConfigError(f"{action[:60]!r} is not a known action; there are {', '.join(_ACTIONS)}")
    _check_fields(action, fields)
    changed = _ACTIONS[action](access, **fields)
    if changed == access:
        return access
    if not changed.is_open and not changed.admitted():
        raise ConfigError("then no user could log in: enable another user first")
    changed = replace(changed, version=access.version + 1)
    if len(changed.encode()) > RECORD_BYTES_MAX:
        raise ConfigError(f"users and ACLs take more than {RECORD_BYTES_MAX >> 10} kB together")
    return changed


def _check_fields(action: str, fields: Mapping[str, Any]) -> None:
    """Raise ConfigError, naming the field, unless `fields` are the arguments that `action` takes."""
    if not isinstance(fields, Mapping):
        raise ConfigError(f"{action}: the arguments must be an object")
    _, *parameters = inspect.signature(_ACTIONS[action]).parameters.values()
    if unknown := sorted(fields.keys() - {parameter.name for parameter in parameters}):
        raise ConfigError(f"{action}: takes no argument {unknown[0][:60]!r}")
    for parameter in parameters:
        name, value = parameter.name, fields.get(parameter.name)
        if value is None:
            if parameter.default is not None:
                raise ConfigError(f"{action}: the argument {name!r} is missing")
        elif name in _LIST_FIELDS:
            if not isinstance(value, (list, tuple)) or not all(isinstance(item, str) for item in value):
                raise ConfigError(f"{action}: the argument {name!r} must be a list of strings")
        elif not isinstance(value, str):
            raise ConfigError(f"{action}: the argument {name!r} must be a string")


def _checked_name(name: str, what: str) -> str:
    if not _NAME.fullmatch(name) or name in (OPEN_ACCESS, ALL_USERS):
        raise ConfigError(
            f"{what} {name[:60]!r}: must begin with a letter; letters, digits and . _ -, at most 40"
        )
    return name


def _checked_passwords(passwords: Iterable[str]) -> tuple[str, ...]:
    hashes = tuple(passwords)
    if len(hashes) > PASSWORDS_MAX or not all(_HASH.fullmatch(one) for one in hashes):
        raise ConfigError(f"a user has at most {PASSWORDS_MAX} passwords, each given as its SHA-256")
    return hashes


def _create_user(access: Access, name: str, rules: str, passwords: list[str]) -> Access:
    user = User(_checked_name(name, "user"), checked_access(rules), _checked_passwords(passwords))
    known = access.users.get(name)
    if known is not None and known != user:
        raise ConfigError(
            f"there is a user {name} already, with other rights or passwords; see `user update`"
        )
    if len(access.users) >= USERS_MAX and known is None:
        raise ConfigError(f"there are {USERS_MAX} users, which is the most there can be")
    return replace(access, users={**access.users, name: user})


def _update_user(
    access: Access, name: str, rules: str | None = None, passwords: list[str] | None = None
) -> Access:
    user = _known_user(access, name)
    if rules is not None:
        user = replace(user, access=checked_access(rules))
    if passwords is not None:
        user = replace(user, passwords=_checked_passwords(passwords))
    return replace(access, users={**access.users, name: user})


def _delete_user(access: Access, name: str) -> Access:
    """Delete a user and remove it from all ACLs.

    Raises ConfigError if this is the last user who can log in. Deleting that user would either open the
    cluster to every client or lock all clients out.
    """
    _known_user(access, name)
    users = {other: user for other, user in access.users.items() if other != name}
    left = replace(
        access,
        users=users,
        acls={acl: tuple(one for one in members if one != name) for acl, members in access.acls.items()},
        in_force=access.in_force if users else "",  # the last user also resets the applied ACL
    )
    if access.admitted() and not left.admitted():
        raise ConfigError(
            f"{name} is the last user who can log in: apply another ACL first ({OPEN_ACCESS} lets all in)"
        )
    return left


def _known_user(access: Access, name: str) -> User:
    if name not in access.users:
        raise ConfigError(f"there is no user {name[:60]}")
    return access.users[name]


def _refuse_built_in(name: str) -> None:
    if name in (OPEN_ACCESS, ALL_USERS):
        raise ConfigError(f"the ACL {name} is built in: it can be applied, not changed")


def _create_acl(access: Access, name: str, users: list[str]) -> Access:
    _refuse_built_in(name)
    members = _members(access, users)
    if access.acls.get(_checked_name(name, "ACL"), members) != members:
        raise ConfigError(f"there is an ACL {name} already, with other users; see `acl update`")
    return replace(access, acls={**access.acls, name: members})


def _update_acl(access: Access, name: str, users: list[str]) -> Access:
    _refuse_built_in(name)
    members = _members(access, users)
    if name not in access.acls:
        raise ConfigError(f"there is no ACL {name[:60]}")
    return replace(access, acls={**access.acls, name: members})


def _members(access: Access, users: list[str]) -> tuple[str, ...]:
    if not users:
        raise ConfigError("an ACL needs at least one user")
    for name in users:
        _known_user(access, name)
    return tuple(sorted(set(users)))


def _delete_acl(access: Access, name: str) -> Access:
    _refuse_built_in(name)
    if name not in access.acls:
        raise ConfigError(f"there is no ACL {name[:60]}")
    if name == access.in_force:
        raise ConfigError(f"{name} is in force; apply another one first")
    return replace(access, acls={other: users for other, users in access.acls.items() if other != name})


def _apply_acl(access: Access, name: str) -> Access:
    if name not in (OPEN_ACCESS, ALL_USERS) and name not in access.acls:
        known = ", ".join([OPEN_ACCESS, ALL_USERS, *sorted(access.acls)])
        raise ConfigError(f"there is no ACL {name[:60]}; there are {known}")
    applied = replace(access, in_force=name)
    if not applied.is_open and not applied.admitted():
        raise ConfigError(f"{name} has no users, so no user could log in")
    return applied


def _replace_all(access: Access, record: str) -> Access:
    """Return the users and ACLs that `record` encodes in hex. It must have the version that it replaces."""
    try:
        wanted = decode(bytes.fromhex(record))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if wanted.version != access.version:
        raise ConfigError("another command has changed the users meanwhile: nothing was changed, try again")
    return wanted


_ACTIONS: Final[dict[str, Callable[..., Access]]] = {
    "user create": _create_user,
    "user update": _update_user,
    "user delete": _delete_user,
    "acl create": _create_acl,
    "acl update": _update_acl,
    "acl delete": _delete_acl,
    "acl apply": _apply_acl,
    "access replace": _replace_all,
}
