"""Holds a client's commands that change the cluster until a current primary has confirmed the users.

A write of data is authorized by the primary that executes it. The commands here are accepted by any node,
and their effect spreads from there. So a node that has missed a change of users must not run them
(access/authority.py). After the confirmation, a command is dispatched again and its permission is checked as
usual.
"""

from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Final

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import ClusterDown, Loading
from azimuth.cluster.front.clients.client_errors import ErrorOwner, call_for
from azimuth.cluster.front.protocol.command_table import CHANGING, CommandSpec
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.host import SessionHost, engine_of
from azimuth.cluster.front.session.pipeline import Pipeline, Stall

CHANGES_SETTINGS: Final = "config|set"
_SPREAD_FROM_REPLICAS: Final = frozenset({"publish", "script|flush", "script|load"})


class Reach(IntEnum):
    """The nodes to which a command's effect spreads, other than through the log of the node's own shard."""

    NONE = 0
    SHARD = 1
    ALL_SHARDS = 2


def reach_of(spec: CommandSpec, host: SessionHost) -> Reach:
    """Return how far the effect of a command spreads from the node `host`."""
    name = spec.full_name
    if name == CHANGES_SETTINGS or name in CHANGING or (spec.is_about_index and spec.is_write):
        return Reach.ALL_SHARDS
    if name in ("flushall", "flushdb"):  # with a search module, they drop the indexes of all shards
        search = host.server_state.search
        return Reach.ALL_SHARDS if search is not None and search.spans_shards else Reach.NONE
    # On a primary, these spread only after their reply has passed the reply gate.
    return Reach.SHARD if name in _SPREAD_FROM_REPLICAS and not host.is_primary else Reach.NONE


def after_commit(host: SessionHost, on_done: OnReply) -> Callable[[bytes], None]:
    """Return a callback that passes the reply to a change of settings on to `on_done` after the commit."""
    authority = host.server_state.authority
    return on_done if authority is None else partial(authority.reply_after_commit, on_done)


class Confirmation:
    """The state of the confirmation for one client's current command."""

    def __init__(self, client: ErrorOwner, host: SessionHost, pipeline: Pipeline) -> None:
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._command: Command | None = None
        self._is_confirmed: bool | None = None  # None: the request for `_command` is pending

    def maybe_hold(self, command: Command, reach: Reach) -> bool:
        """Hold `command` until it is confirmed, and return False if it may run now. Raises ClusterDown or
        Loading if no primary has confirmed it in time."""
        host, pipeline = self._host, self._pipeline
        authority, all_shards = host.server_state.authority, reach is Reach.ALL_SHARDS
        if reach is Reach.NONE or authority is None or host.is_forwarding:  # the leader checks it
            return False
        if command is not self._command:
            if pipeline.maybe_hold_until_drained(command):
                return True
            if authority.is_confirmed(all_shards=all_shards):
                return False
            self._command, self._is_confirmed = command, None
            authority.confirm(
                lambda is_confirmed: call_for(self._client, self._on_done, command, is_confirmed),
                all_shards=all_shards,
            )
        if self._is_confirmed is None:
            pipeline.hold(command, Stall.DRAIN)
            return True
        if not self._is_confirmed:
            error = ClusterDown if host.cluster_enabled else Loading
            primary = f"shard {engine_of(host).topology.shards[0].id}" if all_shards else "this shard"
            raise error(f"Not executed: the primary of {primary} must authorize it, and does not answer")
        return False

    def maybe_hold_refused_write(self, command: Command, spec: CommandSpec) -> bool:
        """Hold a write that a migration forbids until the primary is confirmed, and return whether it is
        held. A deposed primary does not know that its successor has ended the migration."""
        node = self._host.engine_host
        if not spec.is_write or node is None or not node.write_refusal or not node.is_primary:
            return False
        return self.maybe_hold(command, max(Reach.SHARD, reach_of(spec, self._host)))

    def forget(self) -> None:
        """Release the last command. It needs a new confirmation if it is dispatched again."""
        self._command = None

    def _on_done(self, command: Command, is_confirmed: bool) -> None:
        if command is self._command:
            self._is_confirmed = is_confirmed
            if self._pipeline.commands.held is command and not self._pipeline.replies:
                self._pipeline.on_drained()
