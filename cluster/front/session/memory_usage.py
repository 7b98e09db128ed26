"""Estimates the memory that a node holds for one client, on both paths. Any buffer or state whose size a
client controls must be counted here."""

from typing import NamedTuple

from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN, WRITE_COPIES
from azimuth.cluster.front.session.session import Session


class MemoryUsage(NamedTuple):
    """A measurement of one client."""

    held_bytes: int
    transferred_bytes: int  # received from the client and sent to it, in total
    waits_for_node: bool  # the node, and not the client, is the reason why the bytes are still held
    unsent_bytes: int  # the part of `held_bytes` that the client frees by reading
    is_executing: bool  # the client has commands in flight, and none blocks
    copied_bytes: int  # an estimate for the other copies of the session's commands in flight


def memory_usage(session: Session) -> MemoryUsage:
    in_c, progress, replies = session.native.measure_memory(), session.output.send_progress(), session.replies
    # The event loop keeps the whole of a reply that it has partly sent. C reports that part itself.
    keeps_reply = progress.unsent > 0 and not session.native.client_id
    held_bytes = (
        in_c.held_bytes
        + max(progress.unsent, replies.large_reply_bytes if keeps_reply else 0)
        + session.input.memory_bytes
        + replies.memory_bytes
        + session.memory.unparsed_bytes
        + _state_bytes(session)
    )
    is_executing = in_c.awaits_replies or (bool(replies) and replies.blocked_in is None)
    is_waiting = is_executing or session.pipeline.stall is not None or session.pipeline.awaits_memory
    is_own_delay = session.output.is_backpressured or replies.blocked_in is not None
    is_own_delay |= session.pipeline.awaits_memory and progress.unsent > 0  # reading would free memory
    return MemoryUsage(
        held_bytes,
        progress.sent + session.connection_record.bytes_in,
        waits_for_node=is_waiting and not is_own_delay,
        unsent_bytes=progress.unsent,
        is_executing=is_executing,
        copied_bytes=(WRITE_COPIES - 1) * replies.command_bytes
        if replies.command_bytes >= GROWTH_BYTES_MIN and replies
        else 0,
    )


def _state_bytes(session: Session) -> int:
    """Return the size of the client's record, watched and tracked keys, subscriptions, blocking command and
    transaction. The record is also counted for C, and for each link, because all links may need it at
    once."""
    texts = session.name, *session.library.values(), *(session.credentials or ()), *session.tracking.commands
    size = sum(map(len, texts)) * (1 + bool(session.native_id) + session.memory.flow.links_max)
    size += session.watch.memory_bytes + session.tracking.memory_bytes + session.subscriber.memory_bytes
    if (blocking := session.replies.blocking) is not None:
        size += blocking.command.parsed_bytes
    if (transaction := session.transactions.current) is not None:
        # While their replies are pending, queued commands are already counted as commands in flight.
        in_flight_bytes = min(session.replies.command_bytes, transaction.size) if session.replies else 0
        size += transaction.memory_bytes - in_flight_bytes
    return size
