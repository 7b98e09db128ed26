"""The filters that hide foreign keys: those that a slot move has copied to this shard before its decision,
or has left behind after it. slot_moves/foreign_slots.py decides when the filters change.

Scripts read the foreign slots from their user's ACL rules (front/rules/lua/script/one_key.lua). That is the
only state of an engine that every user's function can read, in Valkey and in Redis, and that is not data. The
rules allow invalid first arguments of FAILOVER, which neither a client nor a script can call.
"""

from collections.abc import Iterable
from typing import Any, Final, Protocol

import hiredis

from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk, encode_command
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT, Slot

HOLDS_SHARED_STATE = False

LISTINGS: Final = frozenset({"dbsize", "keys", "randomkey", "scan"})
NO_FOREIGN_SLOTS: Final = "-failover"
RULES_MAX: Final = 1024  # of all users together; the engine needs quadratic time to add those of one user
RULES_OF_ONE_RANGE: Final = 28
# The engine rejects an unknown command in the same way for every user, and also while it runs a script.
FENCE: Final = encode_command([b"azimuth.fence"])
FENCE_REPLY: Final = b"-ERR unknown command 'azimuth.fence'"
_KEYSPACE, _KEYEVENT = b"__keyspace@0__:", b"__keyevent@0__:"


class HiddenSlots(Protocol):
    """The slots whose keys a node hides from its clients."""

    in_engine: frozenset[Slot]  # foreign at the engine's position in the log
    in_listings: frozenset[Slot]  # foreign there, or at a later committed position

    @property
    def holds_listings(self) -> bool:
        """Whether listings must wait, because this primary already owns slots that it still hides."""
        ...


def acl_rules_for(slots: Iterable[Slot], users: int = 1) -> list[str]:
    """Encode foreign `slots` as ACL rules. The slots are the leaves of a binary tree, in which node n has the
    children 2n and 2n + 1. Each rule names a complete subtree, and 0 means that there is at least one.

    If that takes too many rules for `users` users, scripts are told to use the shard's own slots instead.
    """
    level = {SLOT_COUNT + slot for slot in slots}
    subtrees = [0] if level else []
    while level:
        subtrees += sorted(node for node in level if node ^ 1 not in level)
        level = {node // 2 for node in level if node ^ 1 in level}
    if len(subtrees) > max(RULES_OF_ONE_RANGE, RULES_MAX // users):
        return [NO_FOREIGN_SLOTS, "+failover|0", "+failover|scattered"]
    return [NO_FOREIGN_SLOTS, *(f"+failover|{node}" for node in subtrees)]


def is_notification_about(slots: frozenset[Slot], message: bytes) -> bool:
    """Return whether the encoded pub/sub `message` is a keyspace notification about a key in `slots`."""
    *_, channel, payload = parse_reply(b"*" + message[1:])
    if channel.startswith(_KEYSPACE):
        return key_slot(channel[len(_KEYSPACE) :]) in slots
    return bool(channel.startswith(_KEYEVENT)) and key_slot(payload) in slots


def without_keys_of(slots: frozenset[Slot], reply: bytes) -> bytes:
    """Remove the keys in `slots` from a reply to KEYS or SCAN. An error stays unchanged."""
    if reply[:1] != b"*":
        return reply
    keys, head = parse_reply(reply), b""
    if keys and isinstance(keys[-1], list):
        keys, head = keys[1], b"*2\r\n" + encode_bulk(keys[0])
    return head + encode_array([encode_bulk(key) for key in keys if key_slot(key) not in slots])


def parse_reply(reply: bytes) -> Any:
    reader = hiredis.Reader()
    reader.feed(reply)
    return reader.gets()
