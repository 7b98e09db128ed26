"""The runtime's implementation of `Links` (migration/link.py)."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.az.topology import SlotRange, Topology, redis_shard_id
from azimuth.cluster.migration.link import Link, LinkEvents, SpoolFile
from azimuth.cluster.migration.manager import Migration
from azimuth.cluster.migration.process.config import SourceConfig, decode_config
from azimuth.cluster.migration.process.copy import CopyDecoder
from azimuth.cluster.migration.process.discovery import Discovery, Slots
from azimuth.cluster.migration.process.link import LinkState, SourceLink
from azimuth.cluster.migration.record import Definition, Position, Source
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT, EngineFormat
from azimuth.cluster.rdb.payload import convert_payload, libraries_in
from azimuth.cluster.runtime.valkey.index_records import load_index_records
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.types import Slot


class _AnyType:
    """All module types. An engine does not list its types, but it refuses a value that it cannot load."""

    def __contains__(self, name: object) -> bool:
        return True


ANY_TYPE: Final = _AnyType()


def slots_of(source: Source) -> Slots:
    return tuple(SlotRange(Slot(first), Slot(last)) for first, last in source.slots)


class SourceLinks:
    """The factory of a node's links. It keeps what outlives a link: the source's addresses, and each source
    shard's `LinkState`."""

    def __init__(
        self,
        topology: Callable[[], Topology],
        binary: Path,
        modules: Sequence[ModuleFile],
        migration: Migration,
        new_spool_file: Callable[[], SpoolFile],
        engine_format: Callable[[], EngineFormat] = lambda: DEFAULT_FORMAT,
    ) -> None:
        """`binary` and `modules` are those of the node's engine, and read the source's index definitions.
        `migration` commits the addresses that the links learn. Values are converted to `engine_format()`."""
        self._engine_format = engine_format
        self.states: dict[str, LinkState] = defaultdict(LinkState)  # by the source shard's name
        self.new_spool_file = new_spool_file
        self._topology = topology
        self._load_indexes = partial(load_index_records, binary, modules)
        self._settings = ("", b"")  # the id and the connection of the migration that `_discovery` is for
        self._discovery: Discovery | None = None
        self._migration = migration
        self._proposed: set[bytes] = set()  # connections that only add the addresses learned by `_discovery`

    def new_discovery(self, config: SourceConfig) -> Discovery:
        """Return a `Discovery` for a source that the node does not follow."""
        return Discovery(config, self._own_ids())

    def _own_ids(self) -> set[str]:
        topology = self._topology()
        return {redis_shard_id(topology.cluster_id, shard.id) for shard in topology.shards}

    def _save_config(self, config: SourceConfig) -> None:
        """Propose `config`, which extends the settings of `_discovery`. If other settings have been committed
        meanwhile, use those instead."""
        record = self._migration.record
        if record.definition.connection == self._settings[1]:
            self._proposed.add(connection := config.encode())
            self._migration.replace_connection(record.definition.connection, connection)
        elif record.is_active:
            self.discovery_of(record.definition)

    def discovery_of(self, definition: Definition) -> Discovery:
        """Return the `Discovery` that all links of a migration share. Raises ConfigError if this version
        cannot read its settings."""
        settings = definition.id, definition.connection
        if self._discovery is not None and settings == self._settings:
            return self._discovery
        config = decode_config(definition.connection)
        if self._discovery and definition.id == self._settings[0] and definition.connection in self._proposed:
            self._discovery.config = config  # its links are still running
        else:
            self._discovery = Discovery(config, self._own_ids(), self._save_config)
            self.states.clear()
        self._settings = settings
        self._proposed.clear()
        return self._discovery

    def open(self, definition: Definition, source: Source, position: Position, events: LinkEvents) -> Link:
        discovery = self.discovery_of(definition)
        discovery.known_ids.update(filter(None, [position.replication_id]))
        return SourceLink(
            discovery,
            slots_of(source),
            position,
            events,
            self.states[source.name],
            lambda: CopyDecoder(
                events.wants,
                ANY_TYPE,
                self._load_indexes if events.wants_indexes else None,
                self._engine_format(),
            ),
        )

    def convert_restore(self, words: Sequence[bytes]) -> Sequence[Sequence[bytes]]:
        engine = self._engine_format()
        try:
            payload = convert_payload(words[3], keeps_redis_types=engine.has_redis_types, form=engine.form)
        except RdbError as error:
            raise ValueError(str(error)) from None
        return [[*words[:3], payload, *words[4:]]]

    def libraries_in(self, payload: bytes) -> Sequence[bytes]:
        if (libraries := libraries_in(payload)) is None:
            raise ValueError("the payload is damaged, or has something other than function libraries")
        return libraries
