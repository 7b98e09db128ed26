"""Validates requests and responses against MemoryDB's service model, which botocore ships.

Not every client validates, and none checks every value. Unknown request members are dropped, as MemoryDB does
for newer clients.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

import botocore.session
from botocore.model import OperationModel, ServiceModel, Shape
from botocore.utils import parse_timestamp
from botocore.validate import ParamValidator

from azimuth.cluster.service.api.faults import Fault, bad_value

TAGS_MAX: Final = 50


@cache
def service_model() -> ServiceModel:
    return botocore.session.Session().get_service_model("memorydb")


@cache
def pages() -> dict[str, str]:
    """Return a dict that maps each paginated API operation to the response field that holds its list of
    results."""
    model = (
        botocore.session.Session().get_component("data_loader").load_service_model("memorydb", "paginators-1")
    )
    return {name: str(each["result_key"]) for name, each in model["pagination"].items()}


def operation_model(name: str) -> OperationModel:
    """Return botocore's description of the MemoryDB operation `name`. Raises Fault if there is no such
    operation."""
    if name not in service_model().operation_names:
        raise Fault("UnknownOperationException", f"there is no operation {name[:80]!r}")
    return service_model().operation_model(name)


def checked_request(operation: OperationModel, request: object) -> dict[str, Any]:
    """Validate an API request against botocore's description of `operation`, and return its parameters
    without unknown fields. Raises Fault if the request is invalid."""
    shape = operation.input_shape
    if not isinstance(request, dict):
        raise Fault("SerializationException", "the request is not a structure")
    known = _known(shape, request)
    report = ParamValidator().validate(known, shape)
    if report.has_errors():
        raise bad_value(" ".join(report.generate_report().split()))
    for violation in _violations(shape, known, ""):
        raise bad_value(violation)
    found: dict[str, Any] = known
    return found


def _known(shape: Shape, value: Any) -> Any:
    """Return a copy of the request data `value` with only the non-null fields that the botocore `shape`
    defines. Timestamps are parsed into datetimes."""
    if shape.type_name == "structure" and isinstance(value, dict):
        members = shape.members
        return {
            name: _known(members[name], each)
            for name, each in value.items()
            if name in members and each is not None
        }
    if shape.type_name == "list" and isinstance(value, list):
        return [_known(shape.member, each) for each in value]
    if isinstance(value, str) and any("\ud800" <= character <= "\udfff" for character in value):
        raise Fault("SerializationException", "the text is not valid Unicode")
    if shape.type_name == "timestamp" and isinstance(value, (int, float, str)):
        try:
            return parse_timestamp(value).astimezone(UTC)
        except ValueError, OverflowError, OSError:
            raise Fault("SerializationException", f"no time: {str(value)[:80]!r}") from None
    return value


def _violations(shape: Shape, value: Any, name: str) -> Iterator[str]:
    """Yield a message for each string in `value` that violates an enum, pattern or maximum length in the
    botocore `shape`. botocore's own validator does not check these."""
    if shape.type_name == "structure":
        for member, each in value.items():
            yield from _violations(shape.members[member], each, member)
    elif shape.type_name == "list":
        for each in value:
            yield from _violations(shape.member, each, name)
    elif shape.type_name == "string":
        allowed, pattern = shape.metadata.get("enum"), shape.metadata.get("pattern")
        if allowed and value not in allowed:
            yield f"{name}: {value[:80]!r} must be one of {', '.join(allowed)}"
        if pattern and not re.fullmatch(pattern, value):
            yield f"{name}: {value[:80]!r} must match {pattern}"
        if len(value) > shape.metadata.get("max", len(value)):
            yield f"{name}: at most {shape.metadata['max']} characters"


def shaped(shape: Shape, value: Any) -> Any:
    """Return the API response `value` without the fields that are None. Raises KeyError for a field that the
    botocore `shape` does not define, because that is a bug."""
    if shape.type_name == "structure":
        unknown = value.keys() - shape.members.keys()
        if unknown:
            raise KeyError(f"{shape.name} has no {sorted(unknown)}")
        return {name: shaped(shape.members[name], each) for name, each in value.items() if each is not None}
    if shape.type_name == "list":
        return [shaped(shape.member, each) for each in value]
    return value


def at(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)


def tags_of(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return the request's tags as a dict. Raises Fault if there are too many."""
    tags = {tag["Key"]: tag.get("Value", "") for tag in parameters.get("Tags", []) if "Key" in tag}
    return checked_tags(tags)


def checked_tags(tags: dict[str, str]) -> dict[str, str]:
    if len(tags) > TAGS_MAX:
        raise Fault("TagQuotaPerResourceExceeded", f"A resource has at most {TAGS_MAX} tags.")
    return tags
