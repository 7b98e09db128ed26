"""The product's limits for buffers and batches that a run may lower, so that its short commands reach them.

Each limit only divides work into steps, selects the code that does it, or shortens a wait, so no checker
depends on its value.
The limits are not settings of a node, and a run changes them for its whole Python process.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Final

from azimuth.cluster import native
from azimuth.cluster.sim.kernel.config import LoweredLimit

IN_C: Final = "native"  # the fields of cluster/native/include/buffer_limits.h

# The values from which a run draws. Any other name is a module of `azimuth.cluster` and one of its constants.
LIMITS: Final[dict[str, tuple[int, ...]]] = {
    "native.inflight_max": (2, 20),
    "native.backpressure_bytes": (50, 500),
    "native.backlog_bytes_max": (300, 2_000),
    "native.batch_commands_max": (2, 5),
    "native.uncopied_reply_bytes": (1, 40),
    "native.stream_window_bytes": (600, 4_000),
    "native.frame_payload_bytes_max": (7, 100),
    "native.unsent_bytes_max": (1, 1, 100),
    "native.unaccepted_bytes_max": (1,),
    "native.repeated_bytes_max": (1,),
    "native.gather_bytes": (1, 200),
    "native.entry_bytes_max": (200, 1_000),
    "native.socket_bytes_max": (200, 2_000),
    "front.engine.lane.BATCH_COMMANDS_MAX": (2, 5),
    "front.engine.lane.STEP_BYTES": (100, 1_000),
    "front.engine.lane_queue.CONNECTING_MAX": (1, 2),
    "forwarder.settler.CONNECTING_MAX": (2, 4),
    "front.session.pipeline.INFLIGHT_MAX": (3, 20),
    "node.clients.unblock_queue.BATCH_CLIENTS_MAX": (1, 2),
    "node.messages.replay.STEP_WORK": (1, 5),
    "node.psync.stream_edits._PIECE_BYTES": (7, 100),
    "node.publication_queue.SENDS_PER_TURN_MAX": (1,),
    "node.settlement.record_search.STEP_BYTES": (1, 300),
    "node.settlement.record_search.STEP_ENTRIES": (1, 3),
    "node.settlement.record_search.WINDOW_ENTRIES": (1, 3),
    "node.settlement.recorder.IDLE_RECORDS_BYTES_MAX": (1, 200),
    "node.settlement.recorder.WAITING_BYTES": (500, 2_000),
    "node.settlement.recorder.WAITING_ENTRIES": (5, 20),
    "raft.leader.leadership.SLICE_ENTRIES_MAX": (2, 10),
    "router.zone_reads.RETRY_US": (50_000,),
    "shard.publications._PIECE_BYTES": (7, 100),
    "shard.replica.FEED_CHUNK_BYTES": (1, 300),
    "shard.slot_moves.manager.SCAN_KEYS": (10, 30),
    "shard.slot_moves.source.BATCH_KEYS": (3, 10),
    "shard.slot_moves.source.PIECE_BYTES": (200, 1_000),
    "shard.slot_moves.source.SCAN_KEYS": (3, 10),
    "shard.slot_moves.source.STEP_KEYS": (1, 10),
    "shard.slot_moves.source._FEED_BYTES": (7, 100),
    "shard.snapshot.replay_job.SLICE_BYTES": (300, 2_000),
    "shard.snapshot.store.READ_BYTES": (100, 1_000),
    "shard.uncommitted.KEYS_MAX": (1, 4),
    "shard.uncommitted.PARSE_BYTES_MAX": (50, 500),
}
# The further values for runs with background work (faults/background_work.py)
JOB_LIMITS: Final[dict[str, tuple[int, ...]]] = {
    "node.archive.session.READS_MAX": (1, 2),
    "node.archive.time_marker.UNANSWERED_MAX": (2, 5),
    "node.clients.key_search.STEP_WORK": (2, 20),
    "node.gossip.SMALL_CLUSTER_SHARDS_MAX": (1,),
    "node.migration.applier.UNCOMMITTED_BYTES_MAX": (300, 2_000),
    "node.migration.connection.BATCH_BYTES": (50, 500),
    "node.migration.connection.BUFFER_BYTES_MAX": (500, 2_000),
    "node.migration.source_reader.SCAN_KEYS": (1, 3),
    "node.script_replication.BATCH_BYTES_MAX": (200,),
    "raft.leader.progress.INFLIGHT_BYTES_MAX": (2_000, 8_000),
    "shard.archive.layout.COMPLETENESS_CHANGES_KEPT": (1, 2),
    "shard.archive.pages.PAGE_NAMES": (2, 5),
    "shard.batcher.BLOCK_BYTES": (300, 2_000),
    "shard.batcher.HANDOFF_BYTES_MAX": (200, 2_000),
    "shard.batcher.INFLIGHT_BYTES_MAX": (2_000, 8_000),
    "shard.effect_scanner.STEP_BYTES": (50, 500),
    "shard.log_reader.READ_BYTES": (100, 1_000),
    "shard.sequencer.REMEMBERED_MAX": (5,),
    "shard.slot_moves.copier.FOLLOWED_BYTES": (1, 1, 20),
    "shard.slot_moves.copier.SNAPSHOT_BYTES": (40, 200, 200),
    "shard.slot_moves.manager.SCAN_KEYS": (1, 1, 1, 4),
    "shard.slot_moves.source.BATCH_KEYS": (3, 5),
    "shard.slot_moves.source.DISTANT_PIECE_KEYS": (8, 20),
    "shard.slot_moves.source.END_US": (50_000, 500_000),
    "shard.slot_moves.source.HOLD_US": (25_000, 25_000, 100_000),
    "shard.slot_moves.source.OFFER_US": (3_000_000,),
    "shard.slot_moves.source.SCAN_KEYS": (1, 4, 30),
    "shard.slot_moves.source.STEP_KEYS": (1, 4),
    "shard.slot_moves.target.QUESTION_INTERVAL_US": (30_000,),
    "shard.slot_moves.target.SILENCE_US": (10_000, 100_000),
    "shard.slot_moves.verifier.DIFFERENCES_MAX": (0, 2),
    "shard.slot_moves.writes.PARSE_BYTES": (100, 1_000),
    "shard.snapshot.store.VALIDATION_STEP_BYTES": (100, 1_000),
    "slot_moves.pieces.TRANSACTION_WRITES_MAX": (1, 2),
    "wal.group_commit.GROUP_BYTES_MAX": (500, 4_000),
}
# The waits that most runs with random operators shorten, so that more commands fit into them
OPERATOR_LIMITS: Final[dict[str, tuple[int, ...]]] = {
    "node.admin.CHANGE_TIMEOUT_S": (1,),
    "node.history.UPLOAD_PAUSE_US": (400_000,),
    "shard.sequencer.PAUSE_US": (100_000,),
    "shard.sequencer.RESEND_US": (50_000,),
}
# The values for runs that read the change feed
FEED_LIMITS: Final[dict[str, tuple[int, ...]]] = {
    "changes.log_server.POLL_US": (20_000, 100_000),  # longer than the product's, to save time
    "changes.log_server.TURN_BYTES": (400, 1 << 20),
    "changes.decoder.PARSE_BYTES": (100, 1 << 20),
    "changes.merger.EXPIRIES_MAX": (1, 1_000),
}
# Replay files keep the former names of these constants.
_MOVED: Final = {
    "node.publication_queue.SENDS_PER_TURN_MAX": "node.messages.relay.SENDS_PER_TURN_MAX",
    "shard.publications._PIECE_BYTES": "shard.stream._PARSE_PIECE_BYTES",
    "shard.slot_moves.manager.SCAN_KEYS": "shard.slot_moves.cleanup.SCAN_KEYS",
    "shard.slot_moves.source.BATCH_KEYS": "shard.slot_moves.requests.PIECE_COMMANDS",
    "shard.slot_moves.source.DISTANT_PIECE_KEYS": "shard.slot_moves.requests.PIECE_COMMANDS",
    "shard.slot_moves.source.PIECE_BYTES": "shard.slot_moves.requests.PIECE_BYTES",
    "shard.slot_moves.source.SCAN_KEYS": "shard.slot_moves.copier.SCAN_KEYS",
    "shard.slot_moves.source.STEP_KEYS": "shard.slot_moves.copier.DIRTY_KEYS_MAX",
    "shard.slot_moves.source._FEED_BYTES": "shard.stream._PARSE_PIECE_BYTES",
}
# The names seed the draws too, so they also keep the former packages.
_MOVED_PACKAGES: Final = {
    "front.engine.": "front.lanes.",
    "node.archive.": "archive.",
    "node.migration.": "migration.",
    "shard.archive.": "archive.",
    "shard.slot_moves.": "slot_moves.",
}


def _location(limit: str) -> tuple[str, str]:
    """Return the module and the constant that the name `limit` stands for."""
    path = _MOVED.get(limit, limit)
    for former, current in _MOVED_PACKAGES.items():
        path = path.replace(former, current)
    module, _, name = path.rpartition(".")
    return module, name


@contextmanager
def lowered(limits: Sequence[LoweredLimit]) -> Iterator[None]:
    """Apply `limits` until the `with` block ends. Those of C are skipped if the extension is missing."""
    with ExitStack() as stack:
        for limit in limits:
            module, name = _location(limit.name)
            if module != IN_C:
                owner = import_module(f"azimuth.cluster.{module}")
            elif native.core is not None:
                owner = native.core.lib.buffer_limits
            else:
                continue
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, limit.value)
        yield
