"""Answer the admin request `Settings` (proto/admin.proto)."""

import asyncio
import json
import time
from typing import Final

from azimuth.cluster.errors import ConfigError, NotLeader
from azimuth.cluster.node import Node
from azimuth.cluster.node.setting_names import FEATURES_PREFIX
from azimuth.cluster.node.settings import Proposal, SettingsConflict
from azimuth.cluster.runtime.net.codec import NUMBER_MAX
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.settings.live import LiveSettings
from azimuth.cluster.runtime.settings.schema import VALUES_BYTES_MAX, with_changes, without_secret
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.shard.settings import Changes, SettingsRecord

COMMIT_TIMEOUT_S: Final = 5.0
COMMIT_POLL_S: Final = 0.005


async def answer_settings(node: Node, live: LiveSettings, encoded: bytes) -> admin_pb2.SettingsReply:
    """Commit the changes in `encoded`, if there are any, and return the node's settings."""
    if encoded:
        try:
            changes, expected = _decode(encoded)
            with_changes(live.config, changes)
            _check_size(node, changes)
            if not await _is_committed(node, node.cluster_settings.propose(changes, expected)):
                reason = "the change was not committed in time, but it may still take effect"
                return admin_pb2.SettingsReply(reason=reason, may_retry=True)
        except (NotLeader, SettingsConflict) as error:
            return admin_pb2.SettingsReply(reason=str(error), may_retry=True)
        except ConfigError as error:
            return admin_pb2.SettingsReply(reason=str(error))
    public = {
        name: change._replace(value=without_secret(name, change.value))
        for name, change in node.cluster_settings.record.changes.items()
        if not name.startswith(FEATURES_PREFIX)
    }
    return admin_pb2.SettingsReply(
        accepted=True,
        cluster_id=node.topology.cluster_id,
        record=SettingsRecord(public).encode(),
        accepts_changes=node.cluster_settings.accepts_changes,
        pending=live.pending(),
        refused=live.refused(),
        members=[members_of(shard.nodes).encode() for shard in node.topology.shards],
    )


def _decode(encoded: bytes) -> tuple[Changes, dict[str, int]]:
    """Return a request's new values and expected versions, by name. Raises ConfigError if it is malformed."""
    try:
        rows = json.loads(encoded)
        changes = {name: value for name, (_, value) in rows.items()}
        for value in changes.values():
            if value is not None:
                value.encode()  # only valid Unicode strings have a place in the record
        expected = {name: int(version) for name, (version, _) in rows.items()}
        if any(version >= NUMBER_MAX for version in expected.values()):
            raise ValueError("a version is out of range")
        return changes, expected
    except (ValueError, TypeError, AttributeError, OverflowError):
        raise ConfigError("the request is not a change of settings, or a value is not UTF-8") from None


def _check_size(node: Node, changes: Changes) -> None:
    """Raise ConfigError if `changes` would make the settings grow beyond their limit."""
    before = node.cluster_settings.values
    sizes = [
        sum(len(name) + len(value) for name, value in values.items() if value is not None)
        for values in (before, {**before, **changes})
    ]
    if sizes[1] > max(sizes[0], VALUES_BYTES_MAX):
        raise ConfigError(
            f"the settings would take more than {VALUES_BYTES_MAX >> 10} kB: remove IAM keys or network rules"
        )


async def _is_committed(node: Node, proposal: Proposal) -> bool:
    """Wait until `proposal` commits, this node stops leading, or the time is up. Returns whether it is known
    to be committed."""
    deadline = time.monotonic() + COMMIT_TIMEOUT_S
    while not proposal.is_committed:
        if not node.raft.is_leader or node.raft.term != proposal.term or time.monotonic() > deadline:
            return False
        await asyncio.sleep(COMMIT_POLL_S)
    return True
