"""The user and ACL operations. Both are shared by all clusters, and changes are pushed to those affected
(access.py)."""

import hashlib
import tempfile
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import redis

from azimuth.cluster.access.access_string import checked_access
from azimuth.cluster.access.acl import ALL_USERS, BY_TOKEN, OPEN_ACCESS, PASSWORDS_MAX
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service.api.call import Answer, Call, operation
from azimuth.cluster.service.api.faults import Fault, bad_combination, bad_value
from azimuth.cluster.service.api.resources import add_resource, remove_resource
from azimuth.cluster.system.valkey.binary import find_engine

DEFAULT_USER: Final = "default"
PASSWORD_CHARS: Final = (16, 128)
NAME_CHARS_MAX: Final = 40
MINIMUM_ENGINE: Final = "6.2"
# The member of `User` that each filter of DescribeUsers compares. Filter names are matched without hyphens.
_FILTERS: Final = {"name": "Name", "username": "Name", "accessstring": "AccessString"}


def _busy(call: Call) -> set[str]:
    """Return the names of the ACLs that are still being applied to a cluster."""
    return {
        str(job.arguments.get("acl"))
        for job in call.service.records.jobs(unfinished=True, last=-1)
        if job.work == "access"
    }


def clusters_of(call: Call, acl: str) -> list[str]:
    return [
        cluster.name
        for cluster in call.service.clusters()
        if cluster.record.details.get("ACLName", OPEN_ACCESS) == acl
    ]


def _update_clusters(call: Call, acls: Iterable[str], gone: Iterable[str] = ()) -> None:
    for acl in acls:
        for cluster in clusters_of(call, acl):
            call.service.begin(cluster, "access", {"acl": acl, "gone": list(gone)})


# -- users -------------------------------------------------------------------------------------------------


def found_user(call: Call, name: str) -> dict[str, Any]:
    found = call.service.records.resource("user", name.lower())
    if found is None:
        raise Fault("UserNotFoundFault", f"User {name[:80]} not found.")
    return found


def _acls_of(call: Call, user: str) -> list[str]:
    return [name for name, acl in call.service.records.resources("acl").items() if user in acl["users"]]


def _user_answer(call: Call, name: str, user: dict[str, Any], status: str = "") -> Answer:
    acls = _acls_of(call, name)
    by_token = user["passwords"] == [BY_TOKEN]
    return {
        "Name": name,
        "Status": status or ("modifying" if _busy(call) & set(acls) else "active"),
        "AccessString": user["said"],
        "ACLNames": acls,
        "MinimumEngineVersion": MINIMUM_ENGINE,
        "Authentication": {"Type": "iam"}
        if by_token
        else {"Type": "password", "PasswordCount": len(user["passwords"])},
        "ARN": call.arn("user", name),
    }


def _default_user(call: Call) -> Answer:
    """Describe the built-in `default` user, which needs no password, as the MemoryDB API's `User`
    structure."""
    return {
        "Name": DEFAULT_USER,
        "Status": "active",
        "AccessString": "on ~* &* +@all",
        "ACLNames": [OPEN_ACCESS],
        "MinimumEngineVersion": MINIMUM_ENGINE,
        "Authentication": {"Type": "no-password"},
        "ARN": call.arn("user", DEFAULT_USER),
    }


def _passwords(mode: dict[str, Any]) -> list[str]:
    """Return the password hashes for an `AuthenticationMode`. Passwords are never stored in clear. Raises
    Fault."""
    passwords, kind = mode.get("Passwords", []), mode.get("Type", "password")
    if kind == "iam":
        if passwords:
            raise bad_combination("AuthenticationMode: a user with identity tokens has no passwords.")
        return [BY_TOKEN]
    low, high = PASSWORD_CHARS
    if not 1 <= len(passwords) <= PASSWORDS_MAX or not all(low <= len(each) <= high for each in passwords):
        raise bad_value(
            f"AuthenticationMode: give 1 or {PASSWORDS_MAX} passwords of {low} to {high} characters."
        )
    return [hashlib.sha256(each.encode()).hexdigest() for each in passwords]


@lru_cache(100)
def _access(text: str) -> str:
    """Validate a user's ACL rules (access string) by trying them on a temporary empty engine, and return them
    in normalized form. Raises Fault if they are invalid.

    Without this check, a cluster's engines would reject the rules only after the API request has been
    answered.
    """
    try:
        access = checked_access(text)
        with (
            tempfile.TemporaryDirectory() as empty,
            loaded(find_engine(None), DataFile(Path(empty) / "none.rdb"), "no data") as engine,
        ):
            engine.client.execute_command("ACL", "SETUSER", "probe", *access.split())
    except (ConfigError, redis.ResponseError) as error:
        raise bad_value(f"AccessString: {error}") from None
    return access


def _checked_name(name: str, what: str) -> str:
    if len(name) > NAME_CHARS_MAX:
        raise bad_value(f"{what}: at most {NAME_CHARS_MAX} characters.")
    return name.lower()


def _own_user_name(call: Call) -> str:
    """Return the name of the user that the request changes. Raises Fault if that is the built-in user."""
    name: str = call["UserName"].lower()
    if name == DEFAULT_USER:
        raise bad_value(f"The user {DEFAULT_USER} cannot be changed or deleted.")
    return name


@operation("CreateUser", "real")
def create_user(call: Call) -> Answer:
    name = _checked_name(call["UserName"], "UserName")
    user = {
        "said": call["AccessString"],
        "access": _access(call["AccessString"]),
        "passwords": _passwords(call["AuthenticationMode"]),
    }
    with call.service.records.changing():
        if name == DEFAULT_USER or call.service.records.resource("user", name) is not None:
            raise Fault("UserAlreadyExistsFault", f"User {name} already exists.")
        add_resource(call, "user", name, user)
    return {"User": _user_answer(call, name, user)}


@operation("UpdateUser", "real")
def update_user(call: Call) -> Answer:
    name = _own_user_name(call)
    access_string = call.get("AccessString")
    rights = {} if access_string is None else {"said": access_string, "access": _access(access_string)}
    with call.service.records.changing():
        user = found_user(call, name) | rights
        if "AuthenticationMode" in call.parameters:
            user["passwords"] = _passwords(call["AuthenticationMode"])
        call.service.records.put_resource("user", name, user)
        _update_clusters(call, _acls_of(call, name))
    return {"User": _user_answer(call, name, user)}


@operation("DeleteUser", "real")
def delete_user(call: Call) -> Answer:
    """Delete a user and remove the user from all ACLs."""
    name = _own_user_name(call)
    with call.service.records.changing():
        user, acls = found_user(call, name), _acls_of(call, name)
        answer = _user_answer(call, name, user, "deleting")
        for acl in acls:
            listed = call.service.records.resource("acl", acl) or {"users": []}
            listed["users"].remove(name)
            if not listed["users"] and clusters_of(call, acl):
                raise Fault("InvalidUserStateFault", f"{name} is the last user of {acl}, which is in use.")
            call.service.records.put_resource("acl", acl, listed)
        remove_resource(call, "user", name)
        _update_clusters(call, acls, [name])
    return {"User": answer}


@operation("DescribeUsers", "real")
def describe_users(call: Call) -> Answer:
    name = call.get("UserName")
    if name is None:
        stored = call.service.records.resources("user")
        users = [_default_user(call), *(_user_answer(call, each, user) for each, user in stored.items())]
        users.sort(key=lambda user: str(user["Name"]))
    elif name.lower() == DEFAULT_USER:
        users = [_default_user(call)]
    else:
        users = [_user_answer(call, name.lower(), found_user(call, name))]
    for user_filter in call.get("Filters", []):
        member = _FILTERS.get(user_filter["Name"].lower().replace("-", ""))
        if member is None:
            raise bad_value(
                f"Filters: {user_filter['Name'][:80]!r} is not a filter; use user-name or access-string."
            )
        wanted = [value.lower() if member == "Name" else value for value in user_filter["Values"]]
        users = [user for user in users if user[member] in wanted]
    return {"Users": users}


# -- ACLs --------------------------------------------------------------------------------------------------


def _found_acl(call: Call, name: str) -> dict[str, Any]:
    found = call.service.records.resource("acl", name.lower())
    if found is None:
        raise Fault("ACLNotFoundFault", f"ACL {name[:80]} not found.")
    return found


def _acl_answer(call: Call, name: str, users: list[str], status: str = "") -> Answer:
    return {
        "Name": name,
        "Status": status or ("modifying" if name in _busy(call) else "active"),
        "UserNames": users,
        "MinimumEngineVersion": MINIMUM_ENGINE,
        "Clusters": clusters_of(call, name),
        "ARN": call.arn("acl", name),
    }


def _checked_users(call: Call, names: list[str]) -> list[str]:
    users = [name.lower() for name in names]
    if len(set(users)) < len(users):
        raise Fault("DuplicateUserNameFault", "A user is named twice.")
    for name in users:
        if name == DEFAULT_USER:
            raise bad_value(f"{DEFAULT_USER} is only in {OPEN_ACCESS}.")
        found_user(call, name)
    return users


def _refuse_open_access(name: str) -> None:
    if name == OPEN_ACCESS:
        raise Fault("InvalidACLStateFault", f"{OPEN_ACCESS} cannot be changed.")


@operation("CreateACL", "real")
def create_acl(call: Call) -> Answer:
    name = _checked_name(call["ACLName"], "ACLName")
    with call.service.records.changing():
        if name in (OPEN_ACCESS, ALL_USERS) or call.service.records.resource("acl", name) is not None:
            raise Fault("ACLAlreadyExistsFault", f"ACL {name} already exists.")
        users = _checked_users(call, call.get("UserNames", []))
        add_resource(call, "acl", name, {"users": users})
    return {"ACL": _acl_answer(call, name, users)}


@operation("UpdateACL", "real")
def update_acl(call: Call) -> Answer:
    name = call["ACLName"].lower()
    _refuse_open_access(name)
    with call.service.records.changing():
        users = _found_acl(call, name)["users"]
        comes = _checked_users(call, call.get("UserNamesToAdd", []))
        goes = [user.lower() for user in call.get("UserNamesToRemove", [])]
        if not comes and not goes:
            raise bad_combination("Give UserNamesToAdd or UserNamesToRemove.")
        if twice := set(comes) & set(users):
            raise Fault("DuplicateUserNameFault", f"{sorted(twice)[0]} is on the list already.")
        if absent := set(goes) - set(users):
            raise bad_value(f"UserNamesToRemove: {sorted(absent)[0]} is not on the list.")
        users = [user for user in (*users, *comes) if user not in goes]
        if not users and clusters_of(call, name):
            raise Fault("InvalidACLStateFault", f"{name} is in use: then no client could log in.")
        call.service.records.put_resource("acl", name, {"users": users})
        _update_clusters(call, [name])
    return {"ACL": _acl_answer(call, name, users)}


@operation("DeleteACL", "real")
def delete_acl(call: Call) -> Answer:
    name = call["ACLName"].lower()
    _refuse_open_access(name)
    with call.service.records.changing():
        users = _found_acl(call, name)["users"]
        if clusters := clusters_of(call, name):
            raise Fault("InvalidACLStateFault", f"ACL {name} is in use by {', '.join(clusters)}.")
        remove_resource(call, "acl", name)
    return {"ACL": _acl_answer(call, name, users, "deleting")}


@operation("DescribeACLs", "real")
def describe_acls(call: Call) -> Answer:
    name = call.get("ACLName")
    if name is not None and name.lower() != OPEN_ACCESS:
        return {"ACLs": [_acl_answer(call, name.lower(), _found_acl(call, name)["users"])]}
    listed = {OPEN_ACCESS: {"users": [DEFAULT_USER]}}
    if name is None:
        listed |= call.service.records.resources("acl")
    return {"ACLs": [_acl_answer(call, each, acl["users"]) for each, acl in sorted(listed.items())]}
