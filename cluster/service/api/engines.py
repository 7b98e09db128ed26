"""The engine versions that clients may request. The installed Valkey serves all of them.

`EngineVersion` reports the requested version, and `EnginePatchVersion` the installed one.
"""

from functools import cache
from typing import Final, NamedTuple

from azimuth.cluster.service.api.call import Answer, Call, operation
from azimuth.cluster.service.api.faults import bad_value
from azimuth.cluster.system.valkey.binary import check_engine, find_engine


class Engine(NamedTuple):
    engine: str
    version: str
    family: str  # the parameter group family

    @property
    def rank(self) -> int:
        """The position of this engine version in the list of versions, oldest first. A cluster cannot be
        changed to a version with a lower rank."""
        return ENGINES.index(self)

    @property
    def default_group(self) -> str:
        return f"default.{self.family.replace('_', '-')}"


ENGINES: Final = (  # the oldest first
    Engine("redis", "6.2", "memorydb_redis6"),
    Engine("redis", "7.0", "memorydb_redis7"),
    Engine("redis", "7.1", "memorydb_redis7"),
    Engine("valkey", "7.2", "memorydb_valkey7"),
    Engine("valkey", "7.3", "memorydb_valkey7"),
)
DEFAULT_ENGINE: Final = ("valkey", "7.3")
FAMILIES: Final = tuple(dict.fromkeys(each.family for each in ENGINES))


def engine_of(engine: str | None, version: str | None) -> Engine:
    """Return the newest engine that matches the requested name and version. Raises Fault if none does."""
    engine = engine and engine.lower()
    fitting = [
        each
        for each in ENGINES
        if engine in (None, each.engine) and version in (None, each.version, each.version + ".0")
    ]
    if not fitting:
        known = ", ".join(f"{each.engine} {each.version}" for each in ENGINES)
        raise bad_value(f"EngineVersion: no {engine or 'engine'} {version or ''}; there are {known}.")
    return fitting[-1]


@cache
def installed_engine() -> str:
    """Return the version of the installed engine, such as "9.1.0"."""
    return check_engine(find_engine(None)).split()[-1]


@operation("DescribeEngineVersions", "real")
def describe_engine_versions(call: Call) -> Answer:
    engine, version, family = (call.get(name) for name in ("Engine", "EngineVersion", "ParameterGroupFamily"))
    found = [
        each
        for each in ENGINES
        if engine in (None, each.engine) and version in (None, each.version) and family in (None, each.family)
    ]
    if call.get("DefaultOnly"):
        found = list({each.engine: each for each in found}.values())
    return {
        "EngineVersions": [
            {
                "Engine": each.engine,
                "EngineVersion": each.version,
                "EnginePatchVersion": installed_engine(),
                "ParameterGroupFamily": each.family,
            }
            for each in found
        ]
    }
