"""How a router handles the commands without a key, in a cluster of several shards.

Such a command runs on one shard only if any shard's answer holds for the whole cluster. Otherwise it runs on
all shards, or is refused. A command that no table here lists is refused, so a new one never answers for one
shard silently.
"""

from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.client_record import SETTINGS
from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.channel_patterns import covers_notifications
from azimuth.cluster.front.protocol.command_table import CommandSpec, Disposition
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.router import merged_info, merged_replies
from azimuth.cluster.router.merged_diagnostics import DIAGNOSTICS

HOLDS_SHARED_STATE = False

# The nodes themselves apply these to all shards, or give the same answer in all.
_ON_ANY_SHARD: Final = frozenset({
    "acl|cat", "acl|dryrun", "acl|genpass", "acl|getuser", "acl|list", "acl|users", "acl|whoami",
    "client|caching", "client|getredir", "client|trackinginfo", "cluster|keyslot", "config|get", "config|set",
    "function|delete", "function|dump", "function|flush", "function|list", "function|load",
    "function|restore", "lolwut", "module|list", "publish", "time",
})  # fmt: skip
ON_ALL_SHARDS: Final[dict[str, Callable[[Sequence[bytes]], bytes]]] = {
    "client|kill": merged_replies.total,
    "client|list": merged_replies.joined_texts,
    "client|pause": merged_replies.first,
    "client|unblock": merged_replies.total,
    "client|unpause": merged_replies.first,
    "commandlog|len": merged_replies.total,
    "commandlog|reset": merged_replies.first,
    "config|resetstat": merged_replies.first,
    "dbsize": merged_replies.total,
    "flushall": merged_replies.first,
    "flushdb": merged_replies.first,
    "function|kill": merged_replies.first,
    "info": merged_info.info,
    "lastsave": merged_replies.minimum,
    "latency|reset": merged_replies.maximum,
    "memory|purge": merged_replies.first,
    "pubsub|numpat": merged_replies.total,
    "pubsub|numsub": merged_replies.total,
    "pubsub|shardnumsub": merged_replies.total,
    "randomkey": merged_replies.any_key,
    "role": merged_replies.role,
    "scan": merged_replies.first,  # one shard for each call
    "script|exists": merged_replies.minimum,
    "script|flush": merged_replies.first,
    "script|kill": merged_replies.first,
    "script|load": merged_replies.first,
    "script|show": merged_replies.first,
    "slowlog|len": merged_replies.total,
    "slowlog|reset": merged_replies.first,
    "wait": merged_replies.minimum,
    "waitaof": merged_replies.minimum,
}
# These run on all shards too, and their replies are merged by a `merged_replies.Union`.
LISTING_ALL_SHARDS: Final = frozenset({"keys", "pubsub|channels", "pubsub|shardchannels"})


def check_covers_all_shards(spec: CommandSpec, args: list[bytes], *, in_transaction: bool) -> None:
    """Raise Err unless the router can make the command hold for all shards. Its arity must be valid."""
    if reason := _refusal(spec, args, in_transaction=in_transaction):
        raise Err(f"'{spec.full_name}' is refused by a router with several shards: {reason}")


def _refusal(spec: CommandSpec, args: list[bytes], *, in_transaction: bool) -> str:
    name = spec.full_name
    if name in ("ssubscribe", "sunsubscribe") and args[1:]:
        return "use SUBSCRIBE and PUBLISH"
    if name == "subscribe" and covers_notifications(args[1:], ()):
        return "each shard notifies only about its own keys, so subscribe at every primary"
    if name == "psubscribe" and covers_notifications((), args[1:]):
        return (
            "it can match keyspace notifications, which each shard sends only about its own keys, so begin "
            "the pattern with other text, or subscribe at every primary"
        )
    if name == "client|tracking" and redirect_at(args):
        return "use CLIENT TRACKING in RESP3, without REDIRECT"
    if name.startswith(("eval", "fcall")) and strict_integer(args[2]) == 0:
        return "it declares no key, so it would see only one shard"
    if not spec.is_keyless or _runs_on_any_shard(spec):
        return ""
    if name in ON_ALL_SHARDS or name in SETTINGS or name in LISTING_ALL_SHARDS or name in DIAGNOSTICS:
        return "a transaction runs on one shard, so send it outside MULTI" if in_transaction else ""
    return "it would describe only one of them, so send it to a node"


def _runs_on_any_shard(spec: CommandSpec) -> bool:
    name = spec.full_name
    return (
        name in _ON_ANY_SHARD
        or name in command_sets.NEVER_FORWARDED
        or spec.disposition in (Disposition.TRANSACTION, Disposition.PUBSUB, Disposition.REFUSED)
        or spec.is_about_index
        or spec.name == "command"
        or name.endswith("|help")
    )
