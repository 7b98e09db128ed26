"""Parameter groups, which configure the engines of their clusters, and subnet groups, which choose the zones
of new clusters.

A subnet is only a name. `subnet-az-b` is in zone az-b. Subnets with Amazon-style ids are assigned to az-a,
az-b and az-c in the order of the group.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

from azimuth.cluster.control.local.up import DEFAULT_AZS
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import (
    NO_DEFRAG,
    PARAMETERS,
    canonical_name,
    checked,
    without_effect,
)
from azimuth.cluster.service.api.call import Answer, Call, operation
from azimuth.cluster.service.api.engines import ENGINES, FAMILIES
from azimuth.cluster.service.api.faults import Fault, bad_combination, bad_value
from azimuth.cluster.service.api.resources import add_resource, remove_resource
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.trial import can_defragment

VPC: Final = "vpc-azimuth"
DEFAULT_SUBNET_GROUP: Final = "default"
_DEFAULT_SUBNETS: Final = {
    "description": "Default subnet group",
    "subnets": [f"subnet-{zone}" for zone in DEFAULT_AZS],
}
_GROUP_NAME: Final = re.compile(r"[a-z](-?[a-z0-9]){0,254}")
_AMAZONS_ID: Final = re.compile(r"[0-9a-f]{8}([0-9a-f]{9})?")
_SUBNET: Final = re.compile(r"subnet-([A-Za-z0-9][A-Za-z0-9_.-]{0,62})")


def checked_name(name: str, what: str) -> str:
    """Return a group name in lower case. Raises Fault if it is invalid."""
    if not _GROUP_NAME.fullmatch(name.lower()):
        raise bad_value(f"{what}: {name[:80]!r} must be letters, digits and single hyphens, a letter first.")
    return name.lower()


# -- parameter groups --------------------------------------------------------------------------------------

_DEFAULTS: Final = {
    engine.default_group: {
        "family": engine.family,
        "description": f"Default parameter group for {engine.family}",
        "values": {},
    }
    for engine in ENGINES
}


def parameter_groups(call: Call) -> dict[str, Any]:
    return {**_DEFAULTS, **call.service.records.resources("parameter-group")}


def found_parameter_group(call: Call, name: str) -> dict[str, Any]:
    found: dict[str, Any] | None = parameter_groups(call).get(name.lower())
    if found is None:
        raise Fault("ParameterGroupNotFoundFault", f"Parameter group {name[:80]} not found.")
    return found


def parameter_values(call: Call, name: str) -> dict[str, str]:
    """Return the parameters of the group `name` that differ from the engine's defaults."""
    values: dict[str, str] = found_parameter_group(call, name)["values"]
    return values


def _own_group(call: Call) -> tuple[str, dict[str, Any]]:
    """Return the name and record of the request's parameter group. Raises Fault if it is a default group,
    which is read-only."""
    name = call["ParameterGroupName"].lower()
    group = found_parameter_group(call, name)
    if name in _DEFAULTS:
        raise Fault("InvalidParameterGroupStateFault", f"{name} is a default group: it cannot be changed.")
    return name, group


def _group_answer(call: Call, name: str, group: dict[str, Any]) -> Answer:
    return {
        "Name": name,
        "Family": group["family"],
        "Description": group["description"],
        "ARN": call.arn("parametergroup", name),
    }


def _users_of_group(call: Call, name: str) -> list[str]:
    return [
        cluster.name
        for cluster in call.service.clusters()
        if cluster.record.details.get("ParameterGroupName") == name
    ]


@operation("CreateParameterGroup", "real")
def create_parameter_group(call: Call) -> Answer:
    name = checked_name(call["ParameterGroupName"], "ParameterGroupName")
    if call["Family"] not in FAMILIES:
        raise bad_value(f"Family: {call['Family'][:80]!r} must be one of {', '.join(FAMILIES)}.")
    group = {"family": call["Family"], "description": call.get("Description", ""), "values": {}}
    with call.service.records.changing():
        if name in parameter_groups(call):
            raise Fault("ParameterGroupAlreadyExistsFault", f"Parameter group {name} already exists.")
        add_resource(call, "parameter-group", name, group)
    return {"ParameterGroup": _group_answer(call, name, group)}


@operation("UpdateParameterGroup", "real")
def update_parameter_group(call: Call) -> Answer:
    name, _ = _own_group(call)
    try:
        requested = {each["ParameterName"]: each["ParameterValue"] for each in call["ParameterNameValues"]}
        changed = checked(requested, "")
    except KeyError as error:
        raise bad_combination(f"ParameterNameValues: {error.args[0]} is missing.") from None
    except ConfigError as error:
        raise bad_value(str(error)) from None
    # Names and values are stored as given, because Terraform compares them with its configuration.
    given = {canonical_name(key): (key.lower(), value) for key, value in requested.items()}
    answer = _changed(call, name, lambda old: _without(old, changed) | dict(given.values()))
    for parameter, reason in _no_effect(parameter_values(call, name)).items():
        if parameter in changed:
            call.service.records.add_event("parameter-group", name, f"{parameter} has no effect: {reason}")
    return answer


def _without(values: dict[str, str], names: Iterable[str]) -> dict[str, str]:
    """Return `values` without the parameters `names`, whichever of their aliases is used."""
    removed = set(map(canonical_name, names))
    return {key: value for key, value in values.items() if canonical_name(key) not in removed}


def _no_effect(values: dict[str, str]) -> dict[str, str]:
    """Return the reason for each parameter that has no effect in a group with `values`, by canonical name."""
    effective = {name: known.default for name, known in PARAMETERS.items()}
    effective |= {canonical_name(name): value for name, value in values.items()}
    if can_defragment(find_engine(None)):
        return without_effect(effective)
    return without_effect(effective) | {name: NO_DEFRAG for name in PARAMETERS if "defrag" in name}


@operation("ResetParameterGroup", "real")
def reset_parameter_group(call: Call) -> Answer:
    name, _ = _own_group(call)
    names = call.get("ParameterNames", [])
    if bool(names) == bool(call.get("AllParameters")):
        raise bad_combination("Give AllParameters or ParameterNames, not both.")
    unknown = [each for each in names if canonical_name(each) not in PARAMETERS]
    if unknown:
        raise bad_value(f"ParameterNames: there is no parameter {unknown[0][:80]!r}.")
    return _changed(call, name, lambda old: _without(old, names or old))


def _changed(call: Call, name: str, change: Any) -> Answer:
    """Update the parameter group `name`, and return the API response.

    `change` gets the group's old values and returns the new ones. Also queues a job to reconfigure each
    cluster that uses the group.
    """
    with call.service.records.changing():
        group = found_parameter_group(call, name)
        group["values"] = change(group["values"])
        call.service.records.put_resource("parameter-group", name, group)
        for cluster in _users_of_group(call, name):
            call.service.begin(cluster, "parameters", {"parameters": group["values"]})
    return {"ParameterGroup": _group_answer(call, name, group)}


@operation("DeleteParameterGroup", "real")
def delete_parameter_group(call: Call) -> Answer:
    name, group = _own_group(call)
    with call.service.records.changing():
        if users := _users_of_group(call, name):
            raise Fault("InvalidParameterGroupStateFault", f"{name} is in use by {', '.join(users)}.")
        remove_resource(call, "parameter-group", name)
    return {"ParameterGroup": _group_answer(call, name, group)}


@operation("DescribeParameterGroups", "real")
def describe_parameter_groups(call: Call) -> Answer:
    name = call.get("ParameterGroupName")
    groups = {name.lower(): found_parameter_group(call, name)} if name else parameter_groups(call)
    return {"ParameterGroups": [_group_answer(call, each, group) for each, group in sorted(groups.items())]}


@operation("DescribeParameters", "real")
def describe_parameters(call: Call) -> Answer:
    group = found_parameter_group(call, call["ParameterGroupName"])
    no_effect = _no_effect(group["values"])
    given = {canonical_name(name): (name, value) for name, value in group["values"].items()}
    described = []
    for name, known in PARAMETERS.items():
        shown_name, value = given.get(name, (_name_in_family(name, group["family"]), known.default))
        described.append(
            {
                "Name": shown_name,
                "Value": value,
                "Description": f"No effect: {no_effect[name]}" if name in no_effect else known.meaning,
                "DataType": "string" if known.choices or not known.default else "integer",
                "AllowedValues": ",".join(known.choices)
                or (f"{known.least}-{known.most}" if known.default else ""),
                "MinimumEngineVersion": "6.2",
            }
        )
    return {"Parameters": sorted(described, key=lambda parameter: parameter["Name"])}


def _name_in_family(name: str, family: str) -> str:
    """Return the name of a parameter in `family`. Redis 7 renamed the ziplist parameters to listpack."""
    is_renamed = family == "memorydb_redis6" and name.startswith(("hash-", "zset-", "list-"))
    return name.replace("listpack", "ziplist") if is_renamed else name


# -- subnet groups -----------------------------------------------------------------------------------------


def zones_within(subnets: Sequence[str]) -> dict[str, str]:
    """Return the zone of each subnet. Raises Fault if a subnet name is invalid."""
    zones: dict[str, str] = {}
    for subnet in subnets:
        found = _SUBNET.fullmatch(subnet)
        if found is None:
            raise Fault("InvalidSubnet", f"{subnet[:80]!r} is not a subnet; use a name like subnet-az-a.")
        spread = DEFAULT_AZS[len(zones) % len(DEFAULT_AZS)]
        zones.setdefault(subnet, spread if _AMAZONS_ID.fullmatch(found[1]) else found[1])
    return zones


def zones_of(call: Call) -> tuple[str, ...]:
    """Return the availability zones for a new cluster, taken from the request's subnet group.

    The list is padded to three with default zones, because a Raft majority survives the loss of a zone only
    with three or more zones.
    """
    name = call.get("SubnetGroupName")
    if not name:
        return DEFAULT_AZS
    named = tuple(dict.fromkeys(zones_within(_found_subnet_group(call, name)["subnets"]).values()))
    spare = [zone for zone in DEFAULT_AZS if zone not in named]
    return (*named, *spare[: max(0, len(DEFAULT_AZS) - len(named))])


def subnet_groups(call: Call) -> dict[str, Any]:
    """Return all subnet groups by name. A group `default` that was created with release 0.2.0 takes the place
    of the built-in one."""
    return {DEFAULT_SUBNET_GROUP: _DEFAULT_SUBNETS, **call.service.records.resources("subnet-group")}


def _own_subnet_group(call: Call, name: str) -> dict[str, Any]:
    """Return the subnet group `name`. Raises Fault if it does not exist, or is the built-in one."""
    group = _found_subnet_group(call, name)
    if group is _DEFAULT_SUBNETS:
        raise bad_value(f"The subnet group {name} is reserved: it cannot be changed or deleted.")
    return group


def _found_subnet_group(call: Call, name: str) -> dict[str, Any]:
    found: dict[str, Any] | None = subnet_groups(call).get(name.lower())
    if found is None:
        raise Fault("SubnetGroupNotFoundFault", f"Subnet group {name[:80]} not found.")
    return found


def _subnet_answer(call: Call, name: str, group: dict[str, Any]) -> Answer:
    return {
        "Name": name,
        "Description": group["description"],
        "VpcId": VPC,
        "Subnets": [
            {
                "Identifier": subnet,
                "AvailabilityZone": {"Name": zone},
                "SupportedNetworkTypes": ["ipv4"],
            }
            for subnet, zone in zones_within(group["subnets"]).items()
        ],
        "ARN": call.arn("subnetgroup", name),
        "SupportedNetworkTypes": ["ipv4"],
    }


@operation("CreateSubnetGroup", "real")
def create_subnet_group(call: Call) -> Answer:
    name = checked_name(call["SubnetGroupName"], "SubnetGroupName")
    if not call["SubnetIds"]:
        raise Fault("InvalidSubnet", "SubnetIds: at least one subnet is needed.")
    zones_within(call["SubnetIds"])
    group = {"description": call.get("Description", ""), "subnets": call["SubnetIds"]}
    with call.service.records.changing():
        if name in subnet_groups(call):
            raise Fault("SubnetGroupAlreadyExistsFault", f"Subnet group {name} already exists.")
        add_resource(call, "subnet-group", name, group)
    return {"SubnetGroup": _subnet_answer(call, name, group)}


@operation("UpdateSubnetGroup", "real")
def update_subnet_group(call: Call) -> Answer:
    name = call["SubnetGroupName"].lower()
    with call.service.records.changing():
        group = _own_subnet_group(call, name)
        group["description"] = call.get("Description", group["description"])
        subnets = call.get("SubnetIds") or group["subnets"]
        old, new = zones_within(group["subnets"]), zones_within(subnets)
        if _users_of_subnets(call, name) and not set(old.values()) <= set(new.values()):
            raise Fault("SubnetInUse", f"Clusters of {name} lie in a zone that would be gone.")
        group["subnets"] = subnets
        call.service.records.put_resource("subnet-group", name, group)
    return {"SubnetGroup": _subnet_answer(call, name, group)}


def _users_of_subnets(call: Call, name: str) -> list[str]:
    return [
        cluster.name
        for cluster in call.service.clusters()
        if str(cluster.record.details.get("SubnetGroupName", "")).lower() == name
    ]


@operation("DeleteSubnetGroup", "real")
def delete_subnet_group(call: Call) -> Answer:
    name = call["SubnetGroupName"].lower()
    with call.service.records.changing():
        group = _own_subnet_group(call, name)
        if users := _users_of_subnets(call, name):
            raise Fault("SubnetGroupInUseFault", f"{name} is in use by {', '.join(users)}.")
        remove_resource(call, "subnet-group", name)
    return {"SubnetGroup": _subnet_answer(call, name, group)}


@operation("DescribeSubnetGroups", "real")
def describe_subnet_groups(call: Call) -> Answer:
    name = call.get("SubnetGroupName")
    groups = {name.lower(): _found_subnet_group(call, name)} if name else subnet_groups(call)
    return {"SubnetGroups": [_subnet_answer(call, each, group) for each, group in sorted(groups.items())]}
