"""The data and the immediate actions of the console's tables: users, snapshots, parameters and cost."""

import hashlib
from typing import Any, Final

from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.backups import profile as profiles
from azimuth.cluster.backups.commands.catalog import delete_set, list_sets, load_set
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import HOST, UpOptions
from azimuth.cluster.control.monitoring.cost import bills, measure, read_prices
from azimuth.cluster.control.settings import set_parameters
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import PARAMETERS, without_effect
from azimuth.cluster.node.setting_names import NETWORK_ALLOW
from azimuth.cluster.operations.settings import Settings, read_settings
from azimuth.cluster.runtime.settings.schema import PARAMETER
from azimuth.cluster.service.service import Service
from azimuth.cluster.service.source_settings import (
    forget_unused,
    profile_to_restore,
    recorded,
)

Row = dict[str, Any]
PASSWORD_CHARS: Final = (16, 128)  # MemoryDB's limits
MEASURED_S: Final = 3.0


def snapshots(service: Service) -> Row:
    """Return the snapshots of all clusters in the service's store, newest first."""
    store = open_repository(str(service.snapshots))
    found = list_sets(store)
    rows = [
        {
            "name": each.name,
            "cluster": each.cluster_name,
            "created_ms": each.created_ms,
            "bytes": each.size,
            "shards": len(each.pieces),
        }
        for each in reversed(found.sets)
    ]
    return {"store": store.location, "snapshots": rows, "damaged": found.damaged}


def delete_snapshot(service: Service, name: str) -> Row:
    delete_set(open_repository(str(service.snapshots)), name)
    forget_unused(service)
    return {"name": name}


def snapshot_source(service: Service, name: str) -> Row:
    """Return what a restore of the snapshot `name` would copy from the snapshot's cluster."""
    snapshot = load_set(open_repository(str(service.snapshots)), name)
    profile = profile_to_restore(service, snapshot)
    return {
        "tls": profile.tls,
        "plain": profile.plain,
        "encrypted": bool(profile.key_provider),
        "users": len(profile.access.admitted()),
        "settings": len(profile.settings_with(*profiles.PARAMETERS, NETWORK_ALLOW)),
        "may_lose_login": recorded(service, snapshot.cluster_id).may_lose_login(snapshot),
    }


def restore(service: Service, body: Row) -> Row:
    """Start restoring the snapshot `body["snapshot"]` into a new cluster named `body["to"]`, with the
    protection and parameters of the snapshot's cluster. Raises ConfigError if a login might be lost, unless
    `body["allow_open"]` is set."""
    snapshot = load_set(open_repository(str(service.snapshots)), str(body.get("snapshot", "")))
    profile, source = profile_to_restore(service, snapshot), recorded(service, snapshot.cluster_id)
    if source.may_lose_login(snapshot) and not body.get("allow_open"):
        raise ConfigError(
            f"cluster {snapshot.cluster_name} may have required a login, and its users are not known: "
            "confirm that the new cluster admits every client"
        )
    shards = body.get("shards")
    plain = bool(body.get("plain", profile.plain and shards in (None, 1)))
    options = UpOptions(shards=1 if plain else shards, plain=plain, tls=profile.tls or None)
    # Later changes of the API's users must reach the new cluster too.
    follows_acl = source.service_acl == profile.access.in_force and service.records.resource(
        "acl", source.service_acl
    )
    acl = source.service_acl if follows_acl else None
    name, details = str(body.get("to", "")), {"ACLName": acl} if acl else {}
    made = service.create(name, options, details, snapshot=snapshot.name, acl=acl)
    return {"name": made.name}


def users(launcher: Launcher) -> Row:
    access = read_access(launcher)
    rows = [
        {
            "name": name,
            "access": user.access,
            "passwords": "token" if user.by_token else len(user.passwords),
            "admitted": name in access.admitted(),
        }
        for name, user in sorted(access.users.items())
    ]
    in_force = access.in_force or (ALL_USERS if access.users else OPEN_ACCESS)
    return {"users": rows, "acl": in_force, "is_open": access.is_open}


def change_user(launcher: Launcher, what: str, body: Row) -> Row:
    """Create, update or delete a user, as `what` selects. The password is hashed here and never passed on in
    clear."""
    fields: Row = {"name": str(body.get("name", ""))}
    if what not in ("create", "update", "delete"):
        raise ConfigError(f"cannot {what[:20]!r} a user")
    if what != "delete":
        if access := str(body.get("access") or ""):
            fields["rules"] = access
        if password := str(body.get("password") or ""):
            low, high = PASSWORD_CHARS
            if not low <= len(password) <= high:
                raise ConfigError(f"a password has {low} to {high} characters")
            fields["passwords"] = [hashlib.sha256(password.encode()).hexdigest()]
        elif what == "create":
            raise ConfigError("a new user needs a password")
    else:
        _prepare_deletion(launcher, fields["name"], allow_open=bool(body.get("allow_open")))
    changed = change_access(launcher, f"user {what}", fields)
    return {"name": fields["name"], "behind": list(changed.behind)}


def _prepare_deletion(launcher: Launcher, name: str, *, allow_open: bool) -> None:
    """Turn logins off if `name` is the last user who can log in. Raises ConfigError unless `allow_open`
    confirms that, no other user would remain, and only this machine can reach the cluster."""
    access = read_access(launcher)
    if list(access.admitted()) != [name]:
        return
    if len(access.users) > 1 or not allow_open:
        raise ConfigError(f"{name} is the last user who can log in: delete the others first, or enable one")
    if any(node.client_listener[0] != HOST for node in launcher.topology.nodes):
        raise ConfigError(
            f"other machines can reach the cluster, and {name} is its last user: create another"
        )
    change_access(launcher, "acl apply", {"name": OPEN_ACCESS})  # the deletion then resets the applied ACL


def parameters(launcher: Launcher) -> Row:
    """Return the engine parameters, and in `pending` the nodes that do not have them in effect."""
    settings = read_settings(launcher, PARAMETER)
    values = _parameter_values(settings)
    no_effect = without_effect(values)
    rows = [
        {
            "name": name,
            "value": values[name],
            "no_effect": no_effect.get(name),
            "default": known.default,
            "meaning": known.meaning,
            "choices": list(known.choices),
        }
        for name, known in PARAMETERS.items()
    ]
    return {"parameters": rows, "pending": dict(settings.pending), "stopped": settings.is_stopped}


def _parameter_values(settings: Settings) -> dict[str, str]:
    return {name: settings.values.get(PARAMETER + name, known.default) for name, known in PARAMETERS.items()}


def change_parameter(launcher: Launcher, body: Row) -> Row:
    """Set one engine parameter on all nodes, and return those that have not applied it as `pending`."""
    name, value = body.get("name"), body.get("value")
    if not isinstance(name, str) or not isinstance(value, str):
        raise ConfigError("a parameter's name and value must be strings")
    settings = set_parameters(launcher, {name: value.strip()})
    values = _parameter_values(settings)
    no_effect = without_effect(values).get(name)
    return {
        "name": name,
        "value": values.get(name),
        "pending": dict(settings.pending),
        "no_effect": no_effect,
    }


def cost(launcher: Launcher) -> Row:
    prices = read_prices()
    with launcher.admin() as admin:
        usage = measure(launcher, admin, MEASURED_S, lambda text: None)
    return {"bills": [bill.as_json() for bill in bills(usage, prices)], "prices": prices.as_json()}
