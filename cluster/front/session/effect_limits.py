"""Keeps the effects of a single command small enough for one log entry.

Most commands are logged as the client sent them, so the limit on a command also bounds its effects. These are
the exceptions:

| command | the engine logs | what the node does |
|---|---|---|
| XREADGROUP | an XCLAIM for each new entry | lowers or adds COUNT; the next call gets the rest |
| XAUTOCLAIM | an XCLAIM for each entry | lowers COUNT; the cursor leads to the rest |
| XCLAIM | an XCLAIM for each ID | refuses too many IDs |
| SPOP with a count | the members that it removed | estimates their size first, and refuses too much |
| HEXPIRE and the like | later, one HDEL for up to 1,024 expired fields | refuses long field names |

The native path applies the same limits (cluster/native/c/translation.c). Field names are also checked in
scripts (front/commands/script_limits.py) and in the payloads of RESTORE (cluster/rdb/values.py).

Left out: the other effects of scripts and transactions, which are known only afterwards (shard/batcher.py).
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import Command, encode_command, strict_integer
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX

# Well below the 72 MB of an entry, because the size of SPOP's effects is an estimate.
EFFECT_BYTES_MAX: Final = 48 << 20
CLAIM_BYTES: Final = 240  # of the longest XCLAIM effect, without the names of key, group and consumer
_AUTOCLAIM_DEFAULT_COUNT: Final = 100
_EXPIRY_OPTIONS: Final = frozenset({b"ex", b"px", b"exat", b"pxat"})

_POP_IS_TOO_LARGE: Final = load_lua(__file__, "pop_size.lua")


def limit_effects(command: Command) -> Command:
    """Lower or add a command's COUNT if needed, so that its replicated writes fit into one Raft log entry.

    Returns the command to execute. Raises Err if no COUNT can make the writes fit, for example with too many
    streams or IDs. Invalid arguments are left for the engine to report.
    """
    limit = _LIMITS.get(command.args[0].lower())
    args = None if limit is None else limit(command.args)
    return command if args is None else Command(args, encode_command(args))


def pop_size_check(args: list[bytes]) -> bytes | None:
    """Build a read-only script call that estimates whether an SPOP is too large for one Raft log entry.
    Returns None if the SPOP removes at most one member, and so needs no check."""
    count = strict_integer(args[2]) if len(args) == 3 else None
    if count is None or count <= 1:
        return None
    return encode_command([b"EVAL_RO", _POP_IS_TOO_LARGE, b"1", args[1], args[2], b"%d" % EFFECT_BYTES_MAX])


def pop_refusal(check_reply: bytes) -> bytes:
    """Convert the result of the size check before an SPOP into an error reply, or b"" if the SPOP may run.
    The check tests whether the popped members fit into one Raft log entry."""
    if check_reply == b":1\r\n":
        return _too_large("SPOP", "pop fewer members at a time").resp()
    return check_reply if check_reply.startswith(b"-BUSY ") else b""


def _limit_xreadgroup(args: list[bytes]) -> list[bytes] | None:
    count, names, at = 0, [], 1
    while at < len(args) and (option := args[at].lower()) != b"streams":
        if option == b"noack":  # logs only the group's position
            return None
        if option == b"count":
            count = _integer_at(args, at + 1)
        elif option == b"group":
            names = args[at + 1 : at + 3]
        at += 3 if option == b"group" else 2
    streams = (len(args) - at - 1) // 2
    if streams < 1:
        return None
    keys, ids = args[at + 1 : at + 1 + streams], args[at + 1 + streams :]
    # COUNT applies to each stream. Reading a consumer's history logs nothing.
    bytes_per_count = sum(
        _claim_bytes(key, *names) for key, id_ in zip(keys, ids, strict=False) if id_ == b">"
    )
    if not bytes_per_count:
        return None
    count_max = EFFECT_BYTES_MAX // bytes_per_count
    if count_max < 1:
        raise _too_large("XREADGROUP", "read fewer streams at a time")
    if 0 < count <= count_max:
        return None
    return [*args[:at], b"COUNT", b"%d" % count_max, *args[at:]]  # the last COUNT applies


def _limit_xautoclaim(args: list[bytes]) -> list[bytes] | None:
    count = _AUTOCLAIM_DEFAULT_COUNT
    for at in range(6, len(args)):
        if args[at].lower() == b"count":
            count = _integer_at(args, at + 1)
    count_max = max(1, EFFECT_BYTES_MAX // _claim_bytes(*args[1:4]))
    return [*args, b"COUNT", b"%d" % count_max] if count > count_max else None


def _limit_xclaim(args: list[bytes]) -> None:
    ids_max = max(1, EFFECT_BYTES_MAX // _claim_bytes(*args[1:4]))
    if len(args) - 5 > ids_max:  # options count as IDs
        raise _too_large("XCLAIM", f"claim at most {ids_max} IDs at a time")


def _limit_field_expiry(args: list[bytes]) -> None:
    # The C extension takes no command that is long enough to exceed the limit, so it need not check.
    name, options = args[0].lower(), [word.lower() for word in args[2:10]]
    if b"fields" not in options:
        return
    options = options[: options.index(b"fields")]
    if name in (b"hgetex", b"hsetex") and _EXPIRY_OPTIONS.isdisjoint(options):
        return
    fields = args[len(options) + 4 :: 2 if name == b"hsetex" else 1]
    if max(map(len, fields), default=0) > EXPIRING_FIELD_BYTES_MAX:
        raise Err(
            f"the name of a hash field that expires exceeds {EXPIRING_FIELD_BYTES_MAX} bytes; "
            "the command was not executed"
        )


def _claim_bytes(*names: bytes) -> int:
    return CLAIM_BYTES + sum(map(len, names))


def _integer_at(args: list[bytes], at: int) -> int:
    """Return `args[at]` as an integer, or 0 if it is missing or invalid."""
    return (strict_integer(args[at]) or 0) if at < len(args) else 0


def _too_large(name: str, advice: str) -> Err:
    megabytes = EFFECT_BYTES_MAX >> 20
    return Err(f"{name} would write more than {megabytes} MB to the log; it was not executed: {advice}")


_LIMITS: Final[dict[bytes, Callable[[list[bytes]], list[bytes] | None]]] = {
    b"xreadgroup": _limit_xreadgroup,
    b"xautoclaim": _limit_xautoclaim,
    b"xclaim": _limit_xclaim,
    **dict.fromkeys(b"hexpire hexpireat hpexpire hpexpireat hgetex hsetex".split(), _limit_field_expiry),
}
