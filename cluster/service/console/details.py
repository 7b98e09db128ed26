"""The data and the immediate actions of the console's tables: users, snapshots, parameters and cost."""

import hashlib
from typing import Any, Final

from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.backups.commands.catalog import delete_set, list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.control.monitoring.cost import bills, measure, read_prices
from azimuth.cluster.control.settings import set_parameters
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import PARAMETERS, without_effect
from azimuth.cluster.operations.settings import Settings, read_settings
from azimuth.cluster.runtime.settings.schema import PARAMETER
from azimuth.cluster.service.service import Service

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
    return {"name": name}


def restore(service: Service, body: Row) -> Row:
    """Start restoring the snapshot `body["snapshot"]` into a new cluster named `body["to"]`."""
    options = UpOptions(shards=int(body["shards"]) if body.get("shards") else None)
    if body.get("plain"):
        options = UpOptions(shards=1, plain=True)
    made = service.create(str(body.get("to", "")), options, snapshot=str(body.get("snapshot", "")))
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
    changed = change_access(launcher, f"user {what}", fields)
    return {"name": fields["name"], "behind": list(changed.behind)}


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
    no_effect = without_effect(_parameter_values(settings)).get(name)
    return {"name": name, "pending": dict(settings.pending), "no_effect": no_effect}


def cost(launcher: Launcher) -> Row:
    prices = read_prices()
    with launcher.admin() as admin:
        usage = measure(launcher, admin, MEASURED_S, lambda text: None)
    return {"bills": [bill.as_json() for bill in bills(usage, prices)], "prices": prices.as_json()}
