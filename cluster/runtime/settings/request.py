"""Answer the admin request `Settings` (proto/admin.proto)."""

import json

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node import Node
from azimuth.cluster.node.admin import NodeAdmin, settings_reply
from azimuth.cluster.runtime.net.codec import NUMBER_MAX
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.settings.live import LiveSettings
from azimuth.cluster.runtime.settings.schema import VALUES_BYTES_MAX, with_changes, without_secret
from azimuth.cluster.shard.settings import Changes


async def answer_settings(
    node: Node, admin: NodeAdmin, live: LiveSettings, encoded: bytes
) -> admin_pb2.SettingsReply:
    """Commit the changes in `encoded`, if there are any, and return the node's settings."""
    if encoded:
        try:
            changes, expected = _decode(encoded)
            with_changes(live.config, changes)
            _check_size(node, changes)
        except ConfigError as error:
            return admin_pb2.SettingsReply(reason=str(error))
        if (refusal := await admin.change_settings(changes, expected)) is not None:
            return refusal
    reply = settings_reply(node, without_secret)
    reply.pending.update(live.pending())
    reply.refused.update(live.refused())
    return reply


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
    except ValueError, TypeError, AttributeError, OverflowError:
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
