"""Chooses among the servers of a source without cluster mode, by the history of their replication streams.

After a failover, the deposed primary may come back with older data, and may still be a primary. Its address
says nothing about that, even if it is the one in the user's URL. Only the replication ids and offsets do.
"""

from collections.abc import Sequence
from typing import NamedTuple

from azimuth.cluster.migration.process.config import Address
from azimuth.cluster.migration.process.connection import SourceRefused
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.node.psync.replication_id import is_same_shard


class Lineage(NamedTuple):
    """The part of a source's stream that a shard has applied."""

    replication_id: str
    offset: int
    written_offset: int  # the end of the last write; only keep-alives and messages come after it

    def is_stream_of(self, server: ServerInfo) -> bool:
        """Return whether `server` has this very stream, up to `offset` at least. A node of Azimuth catches up
        and checks that itself, before it answers PSYNC."""
        if server.is_azimuth:
            return is_same_shard(server.replication_id, self.replication_id)
        return server.replication_id == self.replication_id and server.offset >= self.offset

    def is_kept_by(self, server: ServerInfo) -> bool:
        """Return whether `server` certainly has every applied write."""
        if server.is_azimuth or server.replication_id == self.replication_id:
            return self.is_stream_of(server)
        return server.continues(self.replication_id, self.written_offset)


def has_reloaded_writes(before: ServerInfo, after: ServerInfo, written_offset: int) -> bool:
    """Return whether a server has restarted from an append-only file that holds its stream up to
    `written_offset`. `before` is its last known state, and `after` its state since the restart.

    Such a restart forgets the stream's id and offset, so only the file's size shows a lost write. New writes
    hide that. A larger file is therefore accepted only after an orderly shutdown, which flushes the file.
    """
    if before.address != after.address or before.offset < written_offset:
        return False
    if not before.field("aof_enabled") == after.field("aof_enabled") == "1":
        return False
    # A server does not count the base file that it has created at its first start.
    if before.number("aof_base_size") not in (0, after.number("aof_base_size")):  # it may be another file
        return False
    added = _appended_bytes(after) - _appended_bytes(before)
    return added >= 0 if before.is_shutting_down else added == 0


def _appended_bytes(info: ServerInfo) -> int:
    """Return the size of the commands that a server has appended since it last rewrote its file."""
    return info.number("aof_current_size") + info.number("aof_buffer_length") - info.number("aof_base_size")


class TwoPrimaries(SourceRefused):
    """A source of which several servers take writes, so that no single stream has all of them."""

    def __init__(self, one: ServerInfo, other: ServerInfo) -> None:
        super().__init__(
            f"both {one.address} and {other.address} are primaries, and each may have writes that the other "
            "lacks. Shut down the one that clients must not use, or make it a replica. If it no longer "
            "belongs to the source, run `azimuth replication start` with the address of the other one"
        )


class UnknownRole(SourceRefused):
    """A running server of the source that is no replica of the followed one, and cannot be asked whether it
    takes writes."""

    def __init__(self, primary: ServerInfo, other: Address, refusal: SourceRefused) -> None:
        super().__init__(
            f"{other} is not a replica of {primary.address}, so it may be a primary with other writes, and "
            f"its role cannot be read ({refusal}). Create the same user there. If it no longer belongs to "
            f"the source, run `azimuth replication start` with the address {primary.address}"
        )


def choose_server(servers: Sequence[ServerInfo], lineage: Lineage | None) -> ServerInfo | None:
    """Return the first of `servers` that continues `lineage`, or None if none does.

    A server with the same stream is preferred to one that has branched off it. Without a lineage, any primary
    will do. Raises TwoPrimaries if the choice is between several branches.
    """
    if lineage is None:
        branches = [server for server in servers if server.primary is None and not server.is_azimuth]
    else:
        working = [server for server in servers if not server.state.problem]
        if same := next(filter(lineage.is_stream_of, working), None):
            return same
        branches = list(filter(lineage.is_kept_by, working))
    for other in branches[1:]:
        if other.replication_id != branches[0].replication_id:
            raise TwoPrimaries(branches[0], other)
    return branches[0] if branches else None
