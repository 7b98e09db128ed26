"""Stores the shard and member changes that a node has learned, so that cluster.toml need not be current.

    DATA/layout.json    the newest member list of each shard that was added, removed or changed

A node learns these changes from `azimuth shard add`, `azimuth shard remove` and gossip
(cluster/shard/routing/member_directory.py). Without the file, a restart of all nodes would leave each with
only its cluster.toml, which may be older or read-only. A missing or damaged file is not an error, because
gossip repeats what any other node has stored.
"""

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node.layout_store import LayoutStore
from azimuth.cluster.node.stored_formats import check_members
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.system.directory import save_atomically
from azimuth.cluster.types import Log, ShardId

LAYOUT_NAME: Final = "layout.json"
FORMAT_VERSION: Final = 1  # implied by a file without the key `format`


def check_layout_format(data: Path) -> None:
    """Raise NewerFormat if a newer release has written the file in the data directory `data`. The node would
    otherwise ignore the file as damaged, and overwrite it."""
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        raw = json.loads((data / LAYOUT_NAME).read_bytes())
        if raw.get("format", FORMAT_VERSION) > FORMAT_VERSION:
            raise NewerFormat(f"{LAYOUT_NAME} has format {raw['format']}")
        for shard in raw["shards"].values():
            check_members(LAYOUT_NAME, bytes.fromhex(shard["members"]))


class LayoutFile(LayoutStore):
    """The file in which one node keeps the member lists that it has learned."""

    def __init__(
        self,
        data: Path,
        configured: Topology,
        spec: NodeSpec,
        log: Log,
        run_blocking: Callable[[Callable[[], None]], object],
    ) -> None:
        """Prepare the file of the node `spec`, whose data directory is `data`. `configured` is the topology
        in cluster.toml. `run_blocking(function)` runs a function on another thread."""
        super().__init__(configured, spec)
        self._path = data / LAYOUT_NAME
        self._log = log
        self._run_blocking = run_blocking
        self._saving = threading.Lock()

    def _read(self) -> list[MembersRecord]:
        """Read the stored member lists. Returns [] if the file is missing, damaged or of another cluster."""
        try:
            raw = json.loads(self._path.read_bytes())
            if raw["cluster_id"] != self._configured.cluster_id:
                raise ValueError("it belongs to another cluster")
            records = [
                MembersRecord(ShardId(f"{int(shard):04}"), int(it["version"]), bytes.fromhex(it["members"]))
                for shard, it in raw["shards"].items()
            ]
            for record in records:
                decode_nodes(record.data)
        except FileNotFoundError:
            return []
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            self._log.warning("layout_not_read", path=str(self._path), reason=str(error))
            return []
        return records

    def _start_writing(self) -> None:
        self._run_blocking(self._write)

    def _write(self) -> None:
        with self._saving:
            records = self._wanted
            if records == self._stored:
                return
            shards = {it.shard: {"version": it.version, "members": it.data.hex()} for it in records}
            text = json.dumps({"cluster_id": self._configured.cluster_id, "shards": shards})
            try:
                save_atomically(self._path, text.encode())
                self._stored = records
            except OSError as error:
                self._log.warning("layout_not_written", path=str(self._path), reason=error.strerror)
