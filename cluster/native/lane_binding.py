"""Python methods for the lanes of the C extension (lane.h), called by cluster/front/native/path.py."""

from collections.abc import Iterator
from contextlib import contextmanager

from azimuth.cluster.front.native.core import LostReplies, NativeRoute, WantedLane
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, Pointer, as_slice, locked, size_of


@contextmanager
def as_lost(lost: LostReplies) -> Iterator[Pointer]:
    """Convert `lost` to its C struct, which is valid inside the `with` block."""
    texts = {name: as_slice(getattr(lost, name)) for name in ("in_doubt", "try_again", "undone")}
    yield ffi.new("LostReplies *", {**lost._asdict(), **texts})


class LaneCalls(Guarded):
    """The methods that connect, close and inspect lanes. A lane id may belong to a lane that C has closed
    meanwhile; such a call has no effect."""

    @locked
    def serve(self, route: NativeRoute = NativeRoute.PRIMARY) -> None:
        """Start accepting clients' commands, and create the node's own lane on a primary."""
        self._front.route = getattr(lib, f"ROUTE_{route.name}")
        if route is NativeRoute.PRIMARY:
            lib.shared_lane(self._front, as_slice(b""))
        lib.thread_wake(self._thread)

    @locked
    def take_wanted_lanes(self) -> list[WantedLane]:
        """Return as many lanes as may be connected now. The caller must attach, fail or lose each."""
        front, wanted = self._front, list[WantedLane]()
        ids = ffi.addressof(front, "wanted")
        while len(wanted) + front.connecting_count < lib.CONNECTING_MAX and (
            lane := lib.lane_next(front, ids)
        ):
            is_nodes_own = not (lane.is_dedicated or size_of(lane.greeting))
            wanted.append(WantedLane(lane.id, lane.is_dedicated, is_nodes_own))
        return wanted

    @locked
    def attach(self, number: int, socket: int) -> None:
        """Give a lane its connection. C takes ownership of `socket`."""
        lane = lib.lane_find(self._front, number)
        if not lane:
            lib.thread_close_socket(socket)
            return
        lane.wire.socket = socket
        lib.lane_connected(self._front, lane)
        if socket >= 0 and not lib.thread_watch_lane(self._thread, lane):
            lib.lane_fail(self._front, lane)
        lib.thread_wake(self._thread)

    @locked
    def fail_lane(self, number: int) -> None:
        """Report that a lane's connection was lost, or could not be opened."""
        if lane := lib.lane_find(self._front, number):
            lib.lane_fail(self._front, lane)
            lib.thread_wake(self._thread)

    @locked
    def take_failed_lanes(self) -> list[int]:
        """Return the dedicated lanes whose connection is lost. The caller must pass each to `lose_lane`."""
        ids, failed = ffi.addressof(self._front, "failed"), []
        while lane := lib.lane_next(self._front, ids):
            if lane.is_dedicated:
                failed.append(lane.id)
        return failed

    @locked
    def lose_lane(self, number: int, lost: LostReplies) -> list[int]:
        """Close a lane and fail its commands in flight. Returns the client of a dedicated lane if it must be
        disconnected instead of getting an error."""
        lane = lib.lane_find(self._front, number)
        if not lane:
            return []
        owner = lane.owner
        with as_lost(lost) as errors:
            lib.lane_close(self._front, lane, errors)
        self._on_lanes_closed()
        return [owner.id] if owner and owner.must_close else []

    @locked
    def close_idle_lanes(self, *, at_once: bool) -> None:
        lib.front_close_idle_lanes(self._front, 0 if at_once else lib.IDLE_SWEEPS_MAX)
        self._on_lanes_closed()

    def _on_lanes_closed(self) -> None:
        """Close the sockets of closed lanes now, and let the data thread send their clients' errors."""
        lib.thread_free_lanes(self._thread)
        lib.thread_wake(self._thread)

    def dedicated_lanes(self) -> int:
        return int(self._front.dedicated_count)

    @locked
    def shared_lanes(self) -> int:
        """Return the number of shared lanes that have a connection, without the node's own."""
        shared = ffi.addressof(self._front, "shared")
        lanes = ffi.cast("Lane **", lib.buffer_start(shared))[0 : size_of(shared) // ffi.sizeof("Lane *")]
        return sum(lane.state != lib.LANE_WANTED and size_of(lane.greeting) > 0 for lane in lanes)

    @locked
    def retry_role(self) -> None:
        lib.front_retry_role(self._front)
        lib.thread_wake(self._thread)

    @locked
    def refuse_sent_reads(self, error: bytes, sent_until_us: int) -> None:
        lib.front_refuse_sent_reads(self._front, as_slice(error), sent_until_us)
        lib.thread_wake(self._thread)

    @locked
    def refuse_gathered(self, error: bytes) -> None:
        lib.front_refuse_gathered(self._front, as_slice(error))
        lib.thread_wake(self._thread)

    def silent_since_us(self) -> int:
        """Return since when a shared lane has waited for the engine, or 0 if none waits. Takes no lock."""
        return int(self._front.silent_since_us)

    @locked
    def has_settled(self, submitted: int) -> bool:
        return bool(lib.front_has_settled(self._front, submitted))
