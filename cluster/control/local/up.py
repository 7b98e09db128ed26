"""The logic of `azimuth up` and `down`: plan, check, create, start, wait, and roll back partial failures.

An omitted option takes its default for a new cluster, and its saved value for an existing one. An option that
contradicts the saved configuration is an error that names the option, because starting a cluster never
reconfigures it.
"""

import os
import random
import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from azimuth.cluster.az.regions import Region, Regions, default_replicas
from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.new_cluster import removed_on_error
from azimuth.cluster.control.local.port_range import EPHEMERAL_PORT_LEAST, client_port_range
from azimuth.cluster.control.local.ports import check_ports_free, once_released, port_is_free
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.control.slowness import given, with_scaled_timeouts
from azimuth.cluster.errors import ConfigError, EngineError, LaunchError, counted
from azimuth.cluster.node.setting_names import WRITE_STOP
from azimuth.cluster.operations.modules import await_modules, lacking_modules
from azimuth.cluster.operations.platform import SERVE_S, ShardLost
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.stop_writes import resume_writes
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.runtime.settings.schema import is_in_config
from azimuth.cluster.system.config import (
    KEYS,
    NEW_KEY_FILE,
    TLS_NAME,
    ClusterConfig,
    Durability,
    Limits,
    bus_port,
    check_survives_a_zone,
    flag_values,
    unsafe_placement,
)
from azimuth.cluster.system.config_options import Key
from azimuth.cluster.system.security.master_keys import (
    FileProvider,
    KeyUnavailable,
    absolute_provider,
    default_path,
    key_file,
    provider_of,
)
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.system.valkey.modules import find_modules, locate_modules
from azimuth.cluster.system.valkey.trial import try_engine
from azimuth.cluster.types import Az, NodeId
from azimuth.cluster.wal.encryption import KEY_BYTES

HOST = "127.0.0.1"
DEFAULT_SHARDS = 3
DEFAULT_REPLICAS = 2
DEFAULT_AZS = ("az-a", "az-b", "az-c")
DEFAULT_PORT = 7001
ELECTION_TIMEOUT_MS_LEAST = 30  # Raft's clock ticks every 10 ms
SEEDED_SERVE_S = 3600.0  # engines load all data first
Seed = Callable[[], None]  # writes data into the directories of new nodes before they start


@dataclass(frozen=True, slots=True)
class UpOptions:
    """The options of `azimuth up`. None means that an option was not given.

    A flag that is declared in system/config.py needs no field here. It has a field, of the same name, only
    if code reads or sets it before the configuration exists.
    """

    shards: int | None = None
    replicas: int | None = None
    azs: tuple[str, ...] | None = None
    port: int | None = None
    engine: str | None = None
    election_timeout_ms: tuple[int, int] | None = None
    allow_unsafe_placement: bool = False
    durability: Durability | None = None
    retention_days: int | None = None
    archive_days: int | None = None
    tls: bool | None = None
    plain: bool | None = None
    name: str | None = None  # used in identity tokens and in the names of daily snapshots
    store: str | None = None  # the snapshot store
    encrypt: str | None = None  # a key provider, or NEW_KEY_FILE to create a key file
    host: str | None = None  # a local address on which the nodes listen, and which they announce to clients
    regions: tuple[Region, ...] = ()
    preferred_region: str | None = None
    round_trip_ms: int | None = None
    modules: tuple[str, ...] = ()  # each a path and arguments
    other_flags: Mapping[str, Any] = field(default_factory=dict)  # declared flags without a field, by name

    @classmethod
    def from_arguments(cls, **arguments: Any) -> UpOptions:
        """Create the options from a command's arguments, which may include any declared flag. Raises
        TypeError for an unknown name."""
        without_field = {key.name for key in KEYS if key.option.flag} - {each.name for each in fields(cls)}
        other_flags = {name: arguments.pop(name) for name in sorted(without_field & arguments.keys())}
        return cls(**{"other_flags": other_flags, **arguments})

    def config_values(self) -> dict[Key, Any]:
        """Return the keys of cluster.toml whose declared flag was given, with their values."""
        return flag_values(
            {each.name: getattr(self, each.name) for each in fields(self)} | {**self.other_flags}
        )


@dataclass(frozen=True, slots=True)
class UpResult:
    created: bool  # whether the cluster is new
    started: list[NodeId]  # empty if the cluster was already running
    seconds: float  # until every shard served
    warnings: list[str]  # what --allow-unsafe-placement allowed
    # Nodes that exited after starting, with the reason; every shard serves without them
    failed: dict[NodeId, str]


def up(
    launcher: Launcher, options: UpOptions, on_progress: Progress | None = None, *, seed: Seed | None = None
) -> UpResult:
    """Create and start the cluster, or start the stopped nodes of an existing cluster.

    A restore passes the callback `seed`, which writes the data of a new cluster's nodes before they start.
    The cluster is then marked "restore incomplete", and the caller must clear that mark. Raises AzimuthError
    on failure, after rolling back.
    """
    begin = time.monotonic()
    launcher.check_usable()
    if launcher.exists():
        return _up_again(launcher, options, on_progress, begin)
    config = once_released(lambda: plan(options), on_progress)
    made = make(launcher, config, on_progress, seed=seed)
    return replace(made, seconds=time.monotonic() - begin)


def make(
    launcher: Launcher,
    config: ClusterConfig,
    on_progress: Progress | None = None,
    *,
    seed: Seed | None = None,
) -> UpResult:
    """Create and start a new cluster from `config`.

    A restore passes the callback `seed`, which writes the nodes' data before they start. The cluster is then
    marked "restore incomplete", and the caller must clear that mark. Raises AzimuthError on failure, after
    rolling back.
    """
    begin = time.monotonic()
    warnings = check_survives_a_zone(config, launcher.config_path)
    check_provider(config.encryption)
    made_directory = launcher.create(config, restoring=seed is not None)
    # Roll back only while holding the lock: another `up` may have found cluster.toml and be starting the
    # nodes.
    with launcher.locked(on_progress), removed_on_error(launcher, made_directory=made_directory):
        if seed is not None:
            seed()
        started, _ = _start_all(launcher, on_progress, timeout_s=SERVE_S if seed is None else SEEDED_SERVE_S)
    if config.snapshots.store:
        from azimuth.cluster.backups.commands.known_stores import remember_local_store  # slow to import

        remember_local_store(launcher, config, warnings.append)
    return UpResult(True, started, time.monotonic() - begin, warnings, {})


def _up_again(launcher: Launcher, options: UpOptions, on_progress: Progress | None, begin: float) -> UpResult:
    config = launcher.config
    if launcher.half_restored:
        raise ConfigError(launcher.half_restored)
    launcher.startable()
    asks_for_settings = options.preferred_region is not None or any(
        is_in_config(key.path) for key in options.config_values()
    )
    check_agrees(effective_config(launcher) if asks_for_settings else config, options)
    check_same_modules(launcher, options.modules)
    warnings = check_survives_a_zone(config, launcher.config_path)
    with launcher.locked(on_progress):
        launcher.renew_certificates()  # the nodes cannot be asked without a valid certificate
        launcher.check_releases(launcher.running())
        if len(launcher.running()) == len(launcher.node_ids()):
            _wait_again(launcher, on_progress)
            _cancel_deletion(launcher)
            return UpResult(False, [], time.monotonic() - begin, warnings, {})
        engine = find_engine(config.engine_path)
        check_engine(engine)
        try_engine(engine, modules=find_modules(config.modules, launcher.directory))
        before = set(launcher.running())
        try:
            started, failed = _start_all(launcher, on_progress, spare_the_rest=True)
        except ShardLost:
            raise  # the other shards serve, and `shard accept-loss` needs the nodes
        except BaseException:
            with uninterrupted():
                launcher.stop([node for node in launcher.node_ids() if node not in before])
            raise
        _cancel_deletion(launcher)
    return UpResult(False, started, time.monotonic() - begin, warnings, failed)


def _cancel_deletion(launcher: Launcher) -> None:
    """Resume the writes that a killed deletion has stopped (ending.py). The caller must hold the lock."""
    with launcher.admin() as admin:
        statuses = admin.statuses(sorted(launcher.running().keys() - launcher.paused()))
        if any(WRITE_STOP in status.unfinished for status in statuses.values()):
            resume_writes(launcher, admin)


def _wait_again(launcher: Launcher, on_progress: Progress | None) -> None:
    """Wait until an existing cluster serves, when `azimuth up` finds all its nodes already running.

    Running nodes may not serve yet, for example if an earlier `azimuth up` was killed just after starting
    them. Raises LaunchError if a shard cannot serve because nodes are paused.
    """
    paused = launcher.paused()
    awake = [node for node in launcher.node_ids() if node not in paused]
    launcher.wait_serving(awake, on_progress=on_progress)
    if len(launcher.electable_shards()) < len(launcher.topology.shards):
        zones = sorted({launcher.node(node).az for node in paused})
        raise LaunchError(
            f"not every shard can serve: {counted(len(paused), 'node')} in {', '.join(zones)} paused; "
            "`azimuth az resume` resumes a zone"
        )


def _start_all(
    launcher: Launcher, on_progress: Progress | None, spare_the_rest: bool = False, timeout_s: float = SERVE_S
) -> tuple[list[NodeId], dict[NodeId, str]]:
    """Start all stopped nodes and wait until the shards serve.

    Returns the started nodes, and a dict that maps each node that exited to its last line of output. An exit
    raises LaunchError, unless `spare_the_rest` is set and every shard still has a majority.
    """
    started = launcher.start(launcher.startable(), on_progress)
    if on_progress is not None:
        on_progress(f"started {counted(len(started), 'node')}")
    failed = launcher.wait_serving(None, timeout_s, on_progress, spare_the_rest=spare_the_rest)
    if launcher.state().isolated:
        launcher.apply_isolation()
    elif launcher.config.modules:
        await_modules(launcher, on_progress)
    if spare_the_rest:
        failed |= lacking_modules(launcher, started)
    return [node for node in started if node not in failed], failed


def plan(options: UpOptions) -> ClusterConfig:
    """Return the configuration of a new cluster, after checking engine, placement and ports. Raises
    ConfigError or EngineError."""
    durability = options.durability or "journal"
    if durability == "async" and options.election_timeout_ms is not None:
        raise ConfigError("--election-timeout-ms cannot be used with --durability async")
    if durability == "async" and (options.regions or options.round_trip_ms):
        raise ConfigError("--region and --round-trip-ms cannot be used with --durability async")
    if durability == "async" and options.retention_days:
        raise ConfigError("an asynchronous cluster has no snapshots: leave --retention-days out")
    if durability == "async" and options.archive_days:
        raise ConfigError("an asynchronous cluster has no log to archive: leave --archive-days out")
    engine = find_engine(options.engine)
    version = check_engine(engine)
    modules = find_modules(options.modules)
    if durability == "async" and not version.startswith("Valkey"):
        raise EngineError(f"engine {str(engine)!r}: --durability async needs a Valkey, this is {version}")
    regions = Regions(options.regions, options.preferred_region or "")
    replicas = default_replicas(regions) if regions else DEFAULT_REPLICAS
    topology = plan_topology(
        name=options.name or "azimuth",
        cluster_id=secrets.token_hex(8),
        shards=(1 if options.plain else DEFAULT_SHARDS) if options.shards is None else options.shards,
        replicas=replicas if options.replicas is None else options.replicas,
        azs=[Az(az) for az in options.azs or dict.fromkeys(regions.azs) or DEFAULT_AZS],
        host=options.host or HOST,
        base_port=DEFAULT_PORT if options.port is None else options.port,
        regions=regions,
    )
    if durability == "async":
        topology = without_journals(topology)
    unsafe = unsafe_placement(topology, durability)
    if unsafe and not options.allow_unsafe_placement:
        if regions:
            raise ConfigError(f"{unsafe[0]} (or use --allow-unsafe-placement)")
        few = "two AZs or more" if durability == "async" else "three AZs or more"
        raise ConfigError(f"{unsafe[0]} (use {few}, or --allow-unsafe-placement)")
    config = ClusterConfig(
        topology=topology,
        raft=scaled_raft(options.election_timeout_ms, options.round_trip_ms or 0),
        limits=Limits.for_round_trip(options.round_trip_ms or 0),
        engine_path=None if options.engine is None else str(engine),
        modules=tuple(map(str, modules)),
        allow_unsafe_placement=bool(unsafe),
        tls=TLS_NAME if options.tls else "",
    ).with_values(options.config_values())
    if options.encrypt is not None:
        config = replace(config, encryption=provider_for(options.encrypt, topology.cluster_id))
    if options.election_timeout_ms is None and durability == "journal":
        config = with_scaled_timeouts(config, given() or 1)
    check_ports_free(config)
    try_engine(engine, modules=modules)
    return config


def provider_for(asked: str, cluster_id: str) -> str:
    """Convert the user's choice of master key, such as `file:PATH` or `kms:KEY`, to the form that
    cluster.toml stores. A bare `--encrypt` gives the cluster's default key file. A file path is made
    absolute, because nodes run in other directories."""
    if asked == NEW_KEY_FILE:
        return f"file:{default_path(cluster_id)}"
    return absolute_provider(asked)


def check_provider(provider: str, used: Collection[str] = ()) -> None:
    """Check that the master key named by `provider` works, by encrypting and decrypting a random key with it.
    If `provider` names a key file that does not exist, create the file, unless it is that of a provider that
    has been `used`: its volume may only be unmounted."""
    if not provider:
        return
    found = provider_of(provider)
    if isinstance(found, FileProvider) and not found.exists():
        files = [os.path.realpath(path) for it in (provider, *used) if (path := key_file(it))]
        if files[0] in files[1:]:
            raise KeyUnavailable(
                f"key file {files[0]}: is missing, and data are encrypted with it: mount its volume, or put "
                "a copy back"
            )
        found.create()
    key = secrets.token_bytes(KEY_BYTES)
    if found.unwrap(found.wrap(key)) != key:
        raise ConfigError(f"{provider}: does not give back the key that it wrapped")


def without_journals(topology: Topology) -> Topology:
    """Return `topology` without the nodes that only store the log (journal-only nodes). An asynchronous
    cluster does not use them."""
    shards = tuple(
        replace(shard, nodes=tuple(node for node in shard.nodes if not node.journal_only))
        for shard in topology.shards
    )
    return replace(topology, shards=shards)


def scaled_raft(election_timeout_ms: tuple[int, int] | None, round_trip_ms: int = 0) -> RaftConfig:
    """Return the Raft timing configuration for the election timeout range (min, max).

    The heartbeat interval and the leader lease are scaled in proportion to the minimum timeout. None gives
    the default timing for nodes that are `round_trip_ms` apart.
    """
    if election_timeout_ms is None:
        return RaftConfig.for_round_trip(round_trip_ms)
    low, high = election_timeout_ms
    if low < ELECTION_TIMEOUT_MS_LEAST or high <= low:
        raise ConfigError(
            f"--election-timeout-ms {low},{high}: MIN must be at least {ELECTION_TIMEOUT_MS_LEAST} "
            "and MAX above MIN"
        )
    derived_ms = RaftConfig.for_round_trip(round_trip_ms).election_timeout_min_ms
    if round_trip_ms and low < derived_ms:
        raise ConfigError(
            f"--election-timeout-ms {low},{high}: MIN must be at least {derived_ms} with --round-trip-ms "
            f"{round_trip_ms}; or leave it out"
        )
    default = RaftConfig()
    return RaftConfig(
        election_timeout_min_ms=low,
        election_timeout_max_ms=high,
        heartbeat_ms=low * default.heartbeat_ms // default.election_timeout_min_ms,
        lease_ms=low * default.lease_ms // default.election_timeout_min_ms,
        round_trip_ms=round_trip_ms,
    )


def check_agrees(config: ClusterConfig, options: UpOptions) -> None:
    """Raise ConfigError if an option given to `azimuth up` contradicts the existing cluster's
    configuration."""
    if options.encrypt and not config.encryption:
        raise ConfigError("this cluster is not encrypted; `azimuth keys enable` encrypts it while it runs")
    if options.archive_days not in (None, config.snapshots.archive_days):
        raise ConfigError(
            f"this cluster has --archive-days {config.snapshots.archive_days}: `azimuth snapshot schedule "
            f"--archive-days {options.archive_days}` changes that"
        )
    topology = config.topology
    saved_replicas = sum(not (node.journal_only or node.joining) for node in topology.shards[0].nodes) - 1
    saved_engine = config.engine_path
    asked_engine = None if options.engine is None else str(find_engine(options.engine))
    pairs: Sequence[tuple[str, object, object]] = (
        ("--shards", options.shards, len(topology.shards)),
        ("--replicas", options.replicas, saved_replicas),
        ("--azs", options.azs and ",".join(options.azs), ",".join(topology.azs)),
        ("--region", regions_text(options.regions) or None, regions_text(topology.regions.each) or "none"),
        ("--preferred-region", options.preferred_region, topology.regions.preferred or "none"),
        ("--round-trip-ms", options.round_trip_ms, config.raft.round_trip_ms),
        ("--port", options.port, min(node.port for node in topology.nodes)),
        ("--engine", asked_engine, saved_engine or "the bundled one"),
        *((key.flag_name, asked, config.value_of(key)) for key, asked in options.config_values().items()),
        ("--tls", options.tls, bool(config.tls)),
        (
            "--encrypt",
            options.encrypt and asked_provider(options.encrypt, config),
            config.encryption,
        ),
        (
            "--election-timeout-ms",
            options.election_timeout_ms and "{},{}".format(*options.election_timeout_ms),
            f"{config.raft.election_timeout_min_ms},{config.raft.election_timeout_max_ms}",
        ),
    )
    for name, asked, saved in pairs:
        if asked is not None and asked != saved:
            shown = "none" if saved == "" else saved
            raise ConfigError(
                f"this cluster has {name} {shown}, not {asked}: leave {name} out, or use another --dir"
            )


def check_same_modules(launcher: Launcher, asked: Sequence[str]) -> None:
    """Raise ConfigError if `--module` is given and differs from the modules of the existing cluster."""
    saved = locate_modules(launcher.config.modules, launcher.directory)
    if asked and set(locate_modules(asked)) != set(saved):
        raise ConfigError(
            f"this cluster has other modules ({', '.join(map(str, saved)) or 'none'}): leave --module out, "
            "or change them with `azimuth upgrade --module`"
        )


def regions_text(regions: Sequence[Region]) -> str:
    """Return `regions` in the syntax of `--region`, sorted by name."""
    return " ".join(f"{region.name}={','.join(sorted(region.azs))}" for region in sorted(regions))


def asked_provider(asked: str, config: ClusterConfig) -> str:
    """Convert the user's choice of master key, such as the value of `--encrypt`, to the form that
    cluster.toml stores. If the option has no value and the cluster is already encrypted, return the
    configured key provider."""
    if asked == NEW_KEY_FILE and config.encryption:
        return config.encryption
    return provider_for(asked, config.topology.cluster_id)


def free_base_port(
    shards: int, replicas: int, azs: Sequence[str], within: Sequence[int] = (), host: str = HOST
) -> int:
    """Find a free range of ports for a new cluster of this size, and return the first client port.

    The range suits both a durable and an asynchronous cluster. The client ports are chosen from `within`,
    by default from `client_port_range()`.
    Ephemeral ports are avoided, because an outgoing connection could take the port of a stopped node. Raises
    ConfigError if no range is found.
    """
    chance, within = random.Random(), within or client_port_range()
    for _ in range(100):
        port = chance.choice(within)
        topology = plan_topology(
            name="probe", cluster_id="probe", shards=shards, replicas=replicas,
            azs=[Az(az) for az in azs], host=host, base_port=port,
        )  # fmt: skip
        ports = [p for node in topology.nodes for p in (node.port, node.peer_port, bus_port(node))]
        fits = topology.nodes[-1].port in within
        if fits and max(ports) < EPHEMERAL_PORT_LEAST and all(port_is_free(host, port) for port in ports):
            return port
    raise ConfigError("no free range of ports found")


def down(launcher: Launcher, wipe: bool = False) -> list[NodeId]:
    """Stop all nodes and return those that were running. With `wipe`, also delete the data. Commands use
    ending.py, which completes the backups first."""
    launcher.config  # noqa: B018  # raises if there is no cluster, before a lock file is created
    with launcher.locked():
        # A node that another directory has removed may still run here.
        ended = launcher.stop(sorted({*launcher.node_ids(), *launcher.running()}))
        if wipe:
            launcher.startable()
            launcher.check_unsupervised(launcher.answering_elsewhere())  # they would lose their data
            launcher.wipe()
    return ended
