"""Decides whether a source has lost data, before its full copy replaces the data of this shard.

A source that restarts without persistence asks for a full copy like one that has kept its data, and its
clients write new keys within milliseconds. This shard may then have the only copy of the old keys.

`check_source_kept_writes` refuses every older history. It is skipped if the operator has just named that
server, whereas `check_source_kept_data` refuses a large loss even then.

The rules use the key count of the whole source shard, which is committed with the position. All our shards
therefore compare about the same numbers, however few of the keys each of them holds.
"""

from typing import Final

from azimuth.cluster.migration.errors import CannotFollow
from azimuth.cluster.migration.link import ServerState
from azimuth.cluster.migration.record import Position

DATA_KEPT: Final = "The data copied so far were kept, and may be the only copy"


def check_source_kept_data(
    old: Position, replication_id: str, offset: int, server: ServerState | None, *, is_empty: bool
) -> None:
    """Raise CannotFollow if a full copy must not replace the data that were copied up to `old`.

    The copy is at `offset` of the stream `replication_id`, and `is_empty` if it has no key. It is refused if
    its server lacks some of the applied writes, and has kept less than half of the keys. A replica cannot
    tell how many keys its primary has kept, so its copy of an unrelated stream is always refused.
    """
    if not old.has_keys:
        return
    if old.is_mixed:  # it has no position to compare
        if server is not None and server.run_id != old.run_id and 2 * server.keys < old.source_keys:
            raise _data_loss(f"its key count fell from {old.source_keys:,} to {server.keys:,}")
        return
    if replication_id == old.replication_id and offset >= old.offset:  # an old disk keeps the id
        return
    if is_empty:
        raise _data_loss("it has restarted without data")
    if server is None:
        return
    shares_history = old.replication_id == server.previous_id
    if shares_history and old.offset <= server.previous_offset:
        return
    had = max(old.source_keys, 1)
    # Keys that clients have written since a restart do not make up for the lost ones.
    has_restarted = not shares_history and old.run_id not in ("", server.run_id)
    if has_restarted and server.loaded_keys is not None and 2 * server.loaded_keys < had:
        loaded = f"with {server.loaded_keys:,} of its {had:,} keys" if server.loaded_keys else "without data"
        raise _data_loss(f"it has restarted {loaded}")
    if 2 * server.keys < had:
        raise _data_loss(
            f"it has lost data in a restart or failover: its key count fell from {had:,} to {server.keys:,}"
        )
    if server.is_replica and not shares_history and replication_id != old.replication_id:
        raise _data_loss("it is a replica, and was reloaded from a primary that may have lost its data")


def check_source_kept_writes(
    old: Position, written_offset: int, replication_id: str, offset: int, server: ServerState
) -> None:
    """Raise CannotFollow unless `server` has the writes that were applied up to `old`, the last of which ends
    at `written_offset`. The server's copy is at `offset` of the stream `replication_id`.

    A server that loads an append-only file forgets its stream. It is believed if the link has found that file
    complete, and it has at least as many keys as before.
    """
    if not old.replication_id:
        return
    if old.replication_id in (replication_id, server.previous_id):
        reached = offset if old.replication_id == replication_id else server.previous_offset
        if reached < written_offset:
            raise _data_loss(
                f"it has gone back to older data in a restart or failover: it has the stream up to offset "
                f"{reached}, and this shard has writes up to {written_offset}"
            )
        return
    if server.is_replica or server.previous_id.strip("0"):
        has_writes = False
    elif server.run_id == old.run_id:  # a primary takes a new id when it frees its backlog
        has_writes = True
    else:
        has_writes = server.has_reloaded_writes and server.keys >= old.source_keys
    if not has_writes:
        raise _data_loss("it has restarted or failed over, and nothing shows that it still has every write")


def _data_loss(cause: str) -> CannotFollow:
    return CannotFollow(f"{cause}. {DATA_KEPT}")
