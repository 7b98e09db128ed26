"""What is only a record here, no directory: users, ACLs and groups. They come and go alike."""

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
    """With the tags of the request."""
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
    """As it is called in ARNs."""
    return f"{kind.replace('-', '')}/{name}"
