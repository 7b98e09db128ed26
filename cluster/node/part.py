"""The lifecycle of a node's parts. `Node` calls each hook on all its parts, in the order of `Node.parts`."""

from azimuth.cluster.shard.replica_host import Serving


class Part:
    """The base class of a node's parts. A part overrides the hooks that it needs."""

    def on_start(self) -> None:
        """Prepare for the start of a new shard replica: when the node starts, and after it has installed a
        snapshot."""

    def on_tick(self, now_us: int) -> None:
        """Run the work that is due on every Raft tick. An idle node skips ticks (`Node.quiesce_us`)."""

    def on_slow_tick(self, now_us: int) -> None:
        """Run the work that is due twice a second."""

    def on_serving_changed(self, serving: Serving) -> None:
        """Handle a new serving state of the shard replica, or the start or end of a primary's drain."""

    def on_topology(self) -> None:
        """Handle a change of the cluster's shards or members."""

    def on_lanes_lost(self) -> None:
        """Drop the work that waits for replies from the engine, because its connections were closed."""

    def on_stop(self) -> None:
        """Finish pending work and release resources, because the node stops."""
