"""Replay files: a run's whole configuration as JSON.

A seed reproduces a run only while the run generator is unchanged, and no seed generates a shrunk run. A
replay file preserves both. Loading validates the file like any user input: an unknown key, a wrong type or an
impossible value raises a one-line ConfigError.
"""

import json
import math
import types
from collections.abc import Mapping
from dataclasses import MISSING, asdict, fields, is_dataclass
from typing import Any, Final, Literal, cast, get_args, get_origin, get_type_hints

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.scenario.schema import VALUE_BYTES_MAX, Subject
from azimuth.cluster.scenario.workloads.kinds import KINDS
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.phase_faults import PHASE_FAULTS
from azimuth.cluster.sim.kernel.config import OPERATORS_MAX, SimConfig
from azimuth.cluster.sim.limits import FEED_LIMITS, JOB_LIMITS, LIMITS, OPERATOR_LIMITS
from azimuth.cluster.sim.operators import choices

FORMAT: Final = 2
_FURTHER_LIMITS = JOB_LIMITS | OPERATOR_LIMITS | FEED_LIMITS


def dump(config: SimConfig, subject: str) -> str:
    """Return the JSON text of a replay file, which holds a run's configuration and the name of the system
    under test."""
    return json.dumps({"format": FORMAT, "subject": subject, "config": asdict(config)}, indent=1) + "\n"


def load(text: str, where: str) -> tuple[SimConfig, str]:
    """Parse a replay file and return the run's configuration and the name of the system under test.

    Raises ConfigError, prefixed with the file name `where`, if the file is invalid.
    """
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{where}: not JSON: {' '.join(str(error).split())}") from None
    if not isinstance(value, dict) or value.get("format") != FORMAT:
        raise ConfigError(f"{where}: not a replay of this version (format {FORMAT})")
    _refuse_unknown(value, ("format", "subject", "config"), where)
    subject = _convert(Subject, value.get("subject"), f"{where}: subject")
    config = _build(SimConfig, value.get("config"), f"{where}: config")
    _check(config, where)
    return config, cast(str, subject)


def _build[T](kind: type[T], value: object, where: str) -> T:
    if not isinstance(value, dict):
        raise ConfigError(f"{where} must be an object")
    hints = get_type_hints(kind)
    _refuse_unknown(value, tuple(hints), where)
    for each in fields(cast(Any, kind)):
        if each.name not in value and each.default is MISSING and each.default_factory is MISSING:
            raise ConfigError(f"{where}.{each.name} is missing")
    try:
        return kind(
            **{name: _convert(hints[name], value[name], f"{where}.{name}") for name in hints if name in value}
        )
    except ConfigError as error:  # RaftConfig's errors do not include the location
        text = str(error)
        raise ConfigError(text if text.startswith(where.partition(":")[0]) else f"{where}: {text}") from None


def _refuse_unknown(value: Mapping[str, object], names: tuple[str, ...], where: str) -> None:
    for name in value:
        if name not in names:
            raise ConfigError(f"{where}: unknown key {shown(name)}")


def _convert(hint: Any, value: object, where: str) -> object:
    """Convert a JSON value to the type `hint`. Raises ConfigError if the value does not match."""
    hint = getattr(hint, "__supertype__", hint)  # NewType
    origin, inner = get_origin(hint), get_args(hint)
    if is_dataclass(hint):
        return _build(cast(type, hint), value, where)
    if origin is tuple:
        if not isinstance(value, list):
            raise ConfigError(f"{where} must be a list")
        return tuple(_convert(inner[0], item, f"{where}[{place}]") for place, item in enumerate(value))
    if origin is types.UnionType:
        return None if value is None else _convert(inner[0], value, where)
    if origin is Literal:
        if value not in inner:
            raise ConfigError(f"{where} must be one of {', '.join(inner)}, not {shown(value)}")
        return value
    if isinstance(value, float) and not math.isfinite(value):
        raise ConfigError(f"{where} must be finite")
    if hint is float and isinstance(value, int) and not isinstance(value, bool) and abs(value) < 1 << 53:
        return float(value)
    if isinstance(value, hint) and isinstance(value, bool) == (hint is bool):
        return value
    raise ConfigError(f"{where} must be {_NAMES[hint]}, not {shown(value)}")


_NAMES: Final = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}


def _check(config: SimConfig, where: str) -> None:
    """Raise ConfigError if a value has the right type but is unknown or out of range."""
    for work in config.workloads:
        if work.kind not in KINDS:
            raise ConfigError(f"{where}: no workload {shown(work.kind)}; there are {', '.join(KINDS)}")
        if min(work.clients, work.keys, work.depth) < 1 or work.ops_per_second <= 0:
            raise ConfigError(f"{where}: {work.kind}: clients, keys, depth, ops_per_second must be positive")
        if not all(0 <= size <= VALUE_BYTES_MAX for size in work.sizes.choices):
            raise ConfigError(f"{where}: {work.kind}: value sizes must be from 0 to {VALUE_BYTES_MAX} bytes")
    for fault in config.faults:
        if fault.kind not in (known := PHASE_FAULTS if fault.phase else tuple(swarm.FAULTS)):
            kinds = ", ".join(sorted(known))
            raise ConfigError(f"{where}: no fault {shown(fault.kind)}; there are {kinds}")
        if not (0 <= fault.pick < 1 and 0 <= fault.amount <= 1 and min(fault.at_us, fault.duration_us) >= 0):
            raise ConfigError(f"{where}: {fault.kind}: pick or amount is not 0 … 1, or a time is negative")
    for command in config.commands:
        if command.kind not in choices.KINDS:
            raise ConfigError(
                f"{where}: no command {shown(command.kind)}; there are {', '.join(choices.KINDS)}"
            )
        if not 0 <= command.operator < OPERATORS_MAX:
            raise ConfigError(f"{where}: the operator of a command must be from 0 to {OPERATORS_MAX - 1}")
        if command.delay_us < 0 or not (config.starts_empty and config.snapshot_bytes):
            raise ConfigError(f"{where}: commands need starts_empty, snapshot_bytes and no negative delay")
    for limit in config.limits:
        if not (values := LIMITS.get(limit.name, ()) + _FURTHER_LIMITS.get(limit.name, ())):
            names = ", ".join(LIMITS | _FURTHER_LIMITS)
            raise ConfigError(f"{where}: no limit {shown(limit.name)}; there are {names}")
        if not min(values) <= limit.value <= max(values):
            raise ConfigError(f"{where}: {limit.name} must be from {min(values)} to {max(values)}")
    load = config.reference_load
    if load and min(load.keys, load.commands, load.pipeline_commands_max, load.repeats_max) < 1:
        raise ConfigError(f"{where}: reference_load: its counts must be positive")
    if not 0 <= config.victim < len(config.azs):
        raise ConfigError(f"{where}: victim {config.victim} is not one of the {len(config.azs)} azs")
    for least, most in ((config.delay_min_us, config.delay_max_us), (config.sync_min_us, config.sync_max_us)):
        if not 0 <= least <= most:
            raise ConfigError(f"{where}: {least} to {most} us is not a valid duration of a message or a sync")
