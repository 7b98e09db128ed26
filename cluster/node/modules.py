"""Decides which modules a node's engine loads, so that every member of a shard can apply its log.

A replica silently ignores a command that it does not know. So an engine loads only the modules that the
cluster requires (shard/modules.py), whatever files its node has *installed*.

Rules:
1. The leader of the first shard requires a module once every node of the cluster reports it as installed.
2. A primary has a module loaded only after its shard has committed the requirement, in at least the primary's
   version. The requirement therefore precedes every use in the log, also by a script or by RESTORE.
3. An engine is fed only while it has loaded all required modules.
4. A node that lacks a required module, or has an older version, stops its engine. It still votes and stores
   the log.
"""

from collections.abc import Callable, Collection
from typing import Final, Protocol

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.shard import modules
from azimuth.cluster.shard.modules import ALL_SHARDS, Versions
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import NodeId

REPORT_INTERVAL_US: Final = 100_000
REPORT_VALID_US: Final = 3_000_000


class LoadsModules(Protocol):
    """The part of an engine that loads modules."""

    loaded_modules: Versions  # of the process that runs now, or that ran last

    def use_modules(self, names: Collection[str]) -> None:
        """Load these installed modules into the running process, and into every later one."""
        ...


class ClusterModules(Part):
    """A node's installed and required modules."""

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        send_gossip: Callable[[NodeId], None],
        on_change: Callable[[], None],
    ) -> None:
        """Start without modules. `on_change` is called after `needed` has changed."""
        self.installed: Versions = {}
        self.needed: Versions = {}  # enough for this node's snapshots and for every entry that it has applied
        self._on_change = on_change
        self._send_gossip = send_gossip
        self._context = context
        self._settings = settings
        self._engine: LoadsModules | None = None
        self._is_started = False
        self._of_snapshots: Versions = {}
        self._of_cluster: Versions = {}  # the settings' requirements of all shards
        self._of_shard: Versions = {}  # the same, and those of this shard only
        self._committed: Versions = {}  # those that are known to be in this shard's log
        self._reports: dict[
            NodeId, tuple[Versions, int]
        ] = {}  # other nodes' modules, and the time of receipt
        self._next_report_us = 0
        settings.observers.append(self._read_settings)
        settings.commit_observers.append(self._read_settings)

    def install(self, installed: Versions, engine: LoadsModules | None) -> None:
        """Set the modules whose files this node has, before it starts. `engine` is None on a journal-only
        node."""
        self.installed, self._engine = installed, engine

    def on_start(self) -> None:
        """Choose the modules for the engine's first boot from the node's settings and snapshot."""
        context = self._context
        self._is_started = True
        if (snapshot := context.replica.rebuilds_from) is not None:
            self._of_snapshots = modules.highest(self._of_snapshots, dict(snapshot.modules))
        self._read_settings()

    @property
    def loaded(self) -> Versions:
        return {} if self._engine is None else self._engine.loaded_modules

    @property
    def in_use(self) -> Versions:
        """The required modules in this node's versions. Its new snapshots need these."""
        present = self._present
        return {name: present.get(name, version) for name, version in self.needed.items()}

    @property
    def _present(self) -> Versions:
        return {**self.installed, **self.loaded}  # a file may have been replaced since the node started

    def on_tick(self, now_us: int) -> None:
        if self.installed:
            self._report()
            self.update()

    def _read_settings(self) -> None:
        if not self._is_started:
            return
        shard = self._context.shard.id
        self._of_cluster = modules.needed_in(self._settings.values)
        self._of_shard = modules.needed_in(self._settings.values, shard)
        self._committed = modules.needed_in(self._settings.committed.values, shard)
        before, self.needed = self.needed, modules.highest(self._of_shard, self._of_snapshots)
        if self.needed != before:
            self._context.log.info("modules_required", modules=modules.describe(self.needed))
            self._on_change()
        self.update()

    # -- the engine (rules 2 to 4) --

    def update(self) -> None:
        """Load the required modules into the engine, or stop the engine if that is impossible."""
        replica = self._context.replica
        if replica.outdated or self._context.installing:
            return
        if lacking := modules.describe_missing(self.needed, self._present):
            self._context.log.error("modules_missing", reason=lacking)
            replica.stop_engine(
                f"lacks {lacking}, which the shard needs: put the file into `modules` under [engine] in "
                "cluster.toml, and restart the node"
            )
            return
        if self._engine is None:
            return
        wanted = self.in_use
        if wanted:
            replica.mark_modules_in_stream()
        if replica.serving in (Serving.PROMOTING, Serving.PRIMARY):
            if newer := modules.missing(wanted, self._of_shard):
                self._settings.set(modules.requirements(self._context.shard.id, newer))
            if modules.missing(wanted, self._committed):
                return
        self._engine.use_modules(wanted.keys())

    def has_loaded_all(self) -> bool:
        return not self.needed or not modules.missing(self.needed, self.loaded)

    def may_promote(self) -> bool:
        return self.has_loaded_all() and not modules.missing(self.loaded, self._committed)

    # -- requiring a new module (rule 1) --

    @property
    def _has_unrequired(self) -> bool:
        return not self.installed.keys() <= self._of_cluster.keys()

    def for_gossip(self) -> bytes:
        return modules.encode_versions(self.installed) if self._has_unrequired else b""

    def on_gossip(self, sender: NodeId, report: bytes) -> None:
        """Record which modules a peer has installed. The report is empty once all of them are required."""
        if not self._has_unrequired:
            return
        try:
            self._reports[sender] = modules.decode_versions(report), self._context.host.now_us()
        except ValueError as error:
            self._context.log.warning("modules_not_understood", peer=sender, reason=str(error))

    def _report(self) -> None:
        """Report modules that are not required yet to the first shard's leader. On that leader, require those
        that every node has reported."""
        context, now_us = self._context, self._context.host.now_us()
        if not self._has_unrequired:
            return
        first = context.topology.shards[0]
        leader = context.primary_of(first.id)
        if leader == context.node_id:
            self._require_common(now_us)
        elif now_us >= self._next_report_us:
            self._next_report_us = now_us + REPORT_INTERVAL_US
            for peer in (
                [leader] if leader else [node.id for node in first.nodes if node.id != context.node_id]
            ):
                self._send_gossip(peer)

    def _require_common(self, now_us: int) -> None:
        if not self._settings.accepts_changes:  # the list of nodes may be outdated
            return
        reports = [self._reports.get(peer, ({}, 0)) for peer in self._context.peers]
        current = [versions if now_us - at_us < REPORT_VALID_US else {} for versions, at_us in reports]
        everywhere = modules.common(self.installed, *current)
        if new := {name: version for name, version in everywhere.items() if name not in self._of_cluster}:
            self._settings.set(modules.requirements(ALL_SHARDS, new))
