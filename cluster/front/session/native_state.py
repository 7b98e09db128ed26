"""Gives a session the state that its client had on the native path."""

from collections.abc import Callable

from azimuth.cluster.errors import Err
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane
from azimuth.cluster.front.native.core import ClientState
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.effect_limits import limit_effects
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False


def restore_session(
    session: Session,
    state: ClientState,
    open_lane: Callable[[Callable[[], None], Blocking | None], ClientLane] | None,
) -> None:
    """Give a session the transaction and the watched keys that C has had. See `Session.restore`."""
    queued = None
    if state.queued is not None:
        bytes_max = session.pipeline.effect_bytes_max
        queued = [_limit_queued(Command(args, encode_command(args)), bytes_max) for args in state.queued]
    session.restore(queued, state.watched, watch_lost=state.watch_lost, open_lane=open_lane)


def _limit_queued(command: Command, bytes_max: int) -> Command:
    """Limit the effects of a command that C has queued. It stays queued even if the limit has fallen."""
    try:
        return limit_effects(command, None, bytes_max)
    except Err:
        return limit_effects(command, None)
