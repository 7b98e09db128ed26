"""The record of the engine modules that a shard's log and snapshots need. Pure.

Each requirement is a cluster-wide setting (settings.py) whose name holds the facts:
`modules.SCOPE.VERSION.NAME`. The scope is "all", or the id of the one shard whose primary ran a newer
version. Requirements are only ever added, so merging settings cannot lose one. node/modules.py keeps the
record.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Final

Versions = Mapping[str, int]  # by the name in MODULE LIST, and any arguments: "bf(ERROR_RATE 0.001)"
PREFIX: Final = "modules."
ALL_SHARDS: Final = "all"


def requirements(scope: str, versions: Versions) -> dict[str, str]:
    """Return the settings that require `versions` of all shards, or of the shard `scope`."""
    return {f"{PREFIX}{scope}.{version}.{name}": "required" for name, version in sorted(versions.items())}


def needed_in(settings: Iterable[str], shard: str = ALL_SHARDS) -> dict[str, int]:
    """Return the lowest version of each module that `shard` can use, given the names of all settings."""
    needed: dict[str, int] = {}
    for setting in settings:
        if setting.startswith(PREFIX):
            scope, version, name = setting.removeprefix(PREFIX).split(".", 2)
            if scope in (ALL_SHARDS, shard):
                needed[name] = max(needed.get(name, 0), int(version))
    return needed


def highest(*sets: Versions) -> dict[str, int]:
    """Return every module that is in one of `sets`, with its highest version."""
    names = sorted({name for versions in sets for name in versions})
    return {name: max(versions.get(name, 0) for versions in sets) for name in names}


def common(first: Versions, *others: Versions) -> dict[str, int]:
    """Return the modules that are in all the given sets, each with its lowest version."""
    names = sorted(name for name in first if all(name in versions for versions in others))
    return {name: min(versions[name] for versions in (first, *others)) for name in names}


def missing(needed: Versions, present: Versions) -> dict[str, int]:
    """Return the `needed` modules that `present` lacks, or has in an older version."""
    return {name: version for name, version in sorted(needed.items()) if present.get(name, -1) < version}


def without_arguments(versions: Versions) -> dict[str, int]:
    """Return `versions` by the modules' plain names. Arguments matter for a log, but not for an RDB file."""
    return {name.partition("(")[0]: version for name, version in versions.items()}


def describe(versions: Versions) -> str:
    """Return text such as "ReJSON 20803, search 21005". The versions are the numbers of MODULE LIST."""
    return ", ".join(f"{name} {version}" for name, version in sorted(versions.items()))


def describe_missing(needed: Versions, present: Versions) -> str:
    """Return text such as "the module search 21005 (found: 20815)", or "" if `present` satisfies `needed`."""
    named = [
        f"{name} {version}" + (f" (found: {present[name]})" if name in present else "")
        for name, version in missing(needed, present).items()
    ]
    return f"the module{'s' * (len(named) > 1)} {', '.join(named)}" if named else ""


def encode_versions(versions: Versions) -> bytes:
    return json.dumps(versions, sort_keys=True).encode() if versions else b""


def checked_versions(record: object) -> dict[str, int]:
    """Return the parsed JSON `record` as module versions. Raises ValueError if it has another form."""
    if not isinstance(record, dict) or not all(type(it) is int and it >= 0 for it in record.values()):
        raise ValueError("not a version number for each module")
    return record


def decode_versions(data: bytes) -> dict[str, int]:
    """Decode the result of `encode_versions`. Raises ValueError if `data` is malformed."""
    return checked_versions(json.loads(data)) if data else {}
