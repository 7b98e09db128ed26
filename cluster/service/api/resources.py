"""Creation and deletion of the resources that exist only as records: users, ACLs and groups."""

from collections.abc import Mapping
from typing import Any, Final

from azimuth.cluster.service.api.call import Call
from azimuth.cluster.service.api.model import tags_of

TITLES: Final = {
    "acl": "ACL",
    "parameter-group": "Parameter group",
    "subnet-group": "Subnet group",
    "user": "User",
}


def add_resource(call: Call, kind: str, name: str, resource: Mapping[str, Any]) -> None:
    """Store a new user, ACL, parameter group or subnet group with the tags from the API request, and add a
    "created" event."""
    records = call.service.records
    records.put_resource(kind, name, resource)
    records.put_resource("tags", _tagged(kind, name), tags_of(call.parameters))
    records.add_event(kind, name, f"{TITLES[kind]} created")


def remove_resource(call: Call, kind: str, name: str) -> None:
    records = call.service.records
    records.remove_resource(kind, name)
    records.remove_resource("tags", _tagged(kind, name))
    records.add_event(kind, name, f"{TITLES[kind]} deleted")


def _tagged(kind: str, name: str) -> str:
    """Return the database key under which a resource's tags are stored. The key is `kind/name`, spelled as in
    the resource's ARN."""
    return f"{kind.replace('-', '')}/{name}"
