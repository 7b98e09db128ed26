"""Holds and then refuses the commands that a stale node must not run (access/staleness.py).

With stale data, these are the commands that show data or wait for changes. With stale users, they are logins
and nearly all other commands, because an open connection may belong to a user that has been deleted. The
parameter `cluster-allow-reads-when-down` lifts both rules. Writes still need current users (`Clients.route`).

A node whose data are incomplete, because it is copying another server, refuses reads at once.
"""

from contextlib import suppress
from typing import Final

from azimuth.cluster.errors import ClusterDown, CrossSlot, Loading
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.host import SessionHost
from azimuth.cluster.front.session.pipeline import Pipeline

# They show nothing but the way to another node.
_ALWAYS_ALLOWED: Final = frozenset({
    "azimuth.commands", "azimuth.confirm", "azimuth.renew", "azimuth.routes", "cluster|info", "cluster|nodes",
    "cluster|shards", "cluster|slots", "discard", "ping", "quit", "readonly", "readwrite", "reset",
})  # fmt: skip
_READ_ANY_KEY: Final = command_sets.ALL_SCRIPTS | command_sets.IN_SLOTS
_NEED_DATA: Final = _READ_ANY_KEY | {"client|tracking", "exec", "psubscribe", "ssubscribe", "subscribe"}
_STALE_DATA: Final = (
    "This replica has had no contact with a primary for too long, so its data may be outdated"
)
_STALE_USERS: Final = "This node is cut off from the cluster, so its users and permissions may be outdated"


def maybe_hold_if_stale(
    host: SessionHost, pipeline: Pipeline, command: Command, spec: CommandSpec | None
) -> bool:
    """Hold `command` if this node is too stale to run it, and return whether it is held. `spec` is None for a
    forwarder's login. Raises Moved if another node serves the command's keys, and ClusterDown or Loading if
    no confirmation has arrived in time."""
    if spec is not None and spec.full_name in _ALWAYS_ALLOWED:
        return False
    state = host.server_state.staleness
    if state is None or host.now_us() < state.expiry_us or state.allows_stale_reads:
        return False
    needs_data = spec is not None and (spec.is_read or spec.is_about_index or spec.full_name in _NEED_DATA)
    if not (needs_data or state.has_stale_users):
        return False
    if spec is not None:
        _check_slot(host, command, spec, readonly=False)
    try:
        pipeline.wait_for_primary(command)
    except (ClusterDown, Loading) as error:
        is_login = spec is None or "no_auth" in spec.flags
        text = _STALE_USERS if state.has_stale_users else _STALE_DATA
        raise (Loading if is_login else type(error))(text) from None
    return True


def check_data_are_complete(
    host: SessionHost, command: Command, spec: CommandSpec, *, readonly: bool
) -> None:
    """Raise Loading if `command` would read incomplete data, or Moved if another node serves its keys."""
    if host.engine_host is None or not host.engine_host.read_refusal or host.is_forwarding:
        return
    if spec.is_read or spec.full_name in _READ_ANY_KEY:
        _check_slot(host, command, spec, readonly=readonly)
        raise Loading(host.engine_host.read_refusal)


def _check_slot(host: SessionHost, command: Command, spec: CommandSpec, *, readonly: bool) -> None:
    with suppress(CrossSlot):  # a router's MSET may have keys in several slots
        if host.cluster_enabled and (slot := spec.slot(command.args)) is not None:
            host.route(slot, write=False, readonly=readonly)
