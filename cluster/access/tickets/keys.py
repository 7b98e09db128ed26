"""The keys that sign tickets, which all nodes share as a cluster-wide setting.

There are three: the previous one, the one that signs, and the next one. So a node that has missed a rotation
and one that has seen it accept each other's tickets, and a key that has leaked is useless after three days.
"""

import hmac
from contextlib import suppress
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.settings import ClusterSettings, SettingsConflict

HOLDS_SHARED_STATE = False

# Every release hides the value of a setting with this prefix, and ignores it unless it is an IAM access key.
SETTING: Final = "iam.ticket-keys"
ROTATION_MS: Final = 24 * 3600 * 1000
ROTATION_GAP_US: Final = 600_000_000  # so that a clock that jumps does not retire all keys at once
_COUNT: Final = 3


class TicketKeys:
    """A node's copy of the signing keys. The first shard's primary also creates and rotates them."""

    def __init__(self, context: NodeContext, settings: ClusterSettings, seed: bytes) -> None:
        """Read the keys from `settings`. New keys are derived from the secret `seed`."""
        self._seed = seed
        self._context = context
        self._settings = settings
        self._rotated_us = context.host.now_us()

    @property
    def accepted(self) -> list[bytes]:
        """All keys, the oldest first. There are none until the cluster has had users."""
        return self._settings.values.get(SETTING, "").encode().split()

    @property
    def signing(self) -> bytes:
        """The key for new tickets, or b"" if there is none."""
        return b"".join(self.accepted[1:2])

    def maybe_rotate(self) -> bool:
        """Propose the first keys, or a new one if that is due, and return whether this node has done so."""
        context, settings = self._context, self._settings
        if (self.accepted and not self._is_due) or context.users.is_open or not settings.accepts_changes:
            return False
        now_ms = context.wall_ms()
        keys = self.accepted[1:]
        while len(keys) < _COUNT:
            label = b"key %d of %b at %d" % (len(keys), context.node_id.encode(), now_ms)
            keys.append(hmac.digest(self._seed, label, "sha256").hex().encode())
        with suppress(SettingsConflict):
            settings.propose({SETTING: b" ".join(keys).decode()}, {SETTING: settings.record.version(SETTING)})
            self._rotated_us = context.host.now_us()
            return True
        return False

    @property
    def _is_due(self) -> bool:
        age_ms = abs(self._context.wall_ms() - self._settings.record.changes[SETTING].made_ms)
        return age_ms >= ROTATION_MS and self._context.host.now_us() >= self._rotated_us + ROTATION_GAP_US
