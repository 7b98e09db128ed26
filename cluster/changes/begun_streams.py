"""A node's memory of the streams to which a feed has begun to append (to_stream/).

A flush deletes a stream together with its position. The cluster-wide settings outlast it, and so tell a
reader that its start is not the first one.
"""

from hashlib import sha256
from typing import Final

from azimuth.cluster.errors import NoPermission
from azimuth.cluster.node.setting_names import STREAM_PREFIX
from azimuth.cluster.node.settings import ClusterSettings

STREAMS_MAX: Final = 1_000


def _setting(name: str) -> str:
    return STREAM_PREFIX + sha256(name.encode()).hexdigest()[:24]


def has_begun(settings: ClusterSettings, name: str) -> bool:
    return _setting(name) in settings.values


def record_beginning(settings: ClusterSettings, name: str) -> bool:
    """Record the stream `name`, and return whether the record is committed or from an earlier request. Raises
    NoPermission if there is no room for it."""
    if not has_begun(settings, name):
        if sum(it.startswith(STREAM_PREFIX) for it in settings.values) >= STREAMS_MAX:
            raise NoPermission(
                f"this cluster has had {STREAMS_MAX:,} streams of changes: reuse the name of one"
            )
        settings.set({_setting(name): ""})
    return _setting(name) not in settings.uncommitted.changes
