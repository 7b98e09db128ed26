"""A simulated operator that loads a data file into a running shard (cluster/shard/snapshot/bulk_load.py).

A real restore fills an empty shard. Here the file holds the shard's current data plus one key, so the load
fits into any run, and the checkers notice if it discards a write.
"""

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import google_crc32c

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.snapshot.bulk_load import Upload
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

STEP_US_MAX = 30_000
DATABASE = 0  # the clients' database; a slot move would leave a key in another one behind


def load(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    Loading(sim, machines[0]).go_on(int(fault.amount**3 * STEP_US_MAX))
    return nothing


def _with_key(file: bytes, key: bytes) -> bytes:
    newer, db = file.startswith(model_snapshot.NEWER_MAGIC), Keyspace(lambda members, count: members[:count])
    model_snapshot.load(db, file, newer=newer)
    db.select(DATABASE)
    db.data[key] = b"loaded"
    return model_snapshot.dump(db, newer=newer)


class Loading:
    """A simulated bulk load of a data file into a running shard.

    The file holds the primary's current data plus one new key. The upload is a series of calls to the
    primary: begin, one call per chunk, and finish. `steps` holds the remaining calls, and is cleared if the
    primary rejects one.
    """

    def __init__(self, sim: SimCluster, primary: Machine) -> None:
        self.steps: list[Callable[[], None]] = []
        self.key = f"{{{sim.tags[primary.shard]}}}loaded{sim.world.now}".encode()
        self._sim = sim
        self._process = primary.process
        node = self._node = primary.node
        if not (isinstance(node, AzimuthNode) and node.serves and node.engine is not None):
            return
        self._seen = node.replica.commit_offset
        is_committed = node.engine.role() == [b"master", self._seen, []]
        if not is_committed or sim.owner(key_slot(self.key)) != primary.shard:
            return
        data, size = _with_key(node.engine.snapshot(), self.key), sim.config.chunk_bytes
        manifest = Snapshot(
            cluster_id="", shard="", slots=tuple(node.inner.moves.owned()), index=0, term=0, offset=0,
            stream_crc32c=0, digest="0" * 40, engine_version=node.replica.engine_version, size=len(data),
            sha256=hashlib.sha256(data).hexdigest(), crc32c=google_crc32c.value(data),
        )  # fmt: skip
        sim.owners.uploaded_files[manifest.sha256] = data
        pieces = [partial(self._add, data[at : at + size]) for at in range(0, len(data), size)]
        self.steps = [partial(self._begin, node, manifest), *pieces, self._finish]

    def go_on(self, step_us: int) -> None:
        if self.steps and not self._sim.faults_are_permanent:
            self.step()
            self._sim.world.after(step_us, partial(self.go_on, step_us))

    def step(self) -> None:
        """Make the next call of a simulated bulk load on the primary: begin, send a chunk, or finish.

        Like an RPC, the call waits while the primary's process is paused, and is lost if the process has
        ended.
        """
        assert self._process is not None
        self._process.guarded(partial(self._try, self.steps.pop(0)))

    def _try(self, step: Callable[[], None]) -> None:
        assert isinstance(self._node, AzimuthNode)
        left, self.steps = self.steps, []
        with suppress(ValueError):
            step()
            self.steps = left
        self._node.inner.touch()

    def _begin(self, node: AzimuthNode, manifest: Snapshot) -> None:
        self._upload: Upload | None = None
        self._upload = node.inner.begin_upload(manifest, self._seen)

    def _add(self, piece: bytes) -> None:
        if self._upload is not None:
            self._upload.add(piece)

    def _finish(self) -> None:
        if self._upload is not None:
            self._upload.finish()
