"""The arities of the commands that Azimuth answers, rebuilds or merges, and that have no optional arguments.

The command table takes arities from the engine, and a newer engine may accept more arguments. The code that
handles these commands would ignore them: Valkey 9.2's `EXEC IFEQ key value` would run without its condition.
So a call with another number of words is refused, whatever the engine accepts.

Left out: commands with optional arguments. Their handlers pass an unknown word on to the engine, or refuse
it. tests/front/protocol/test_known_syntax.py compares both kinds with the engines' COMMAND DOCS.
"""

from typing import Final

from azimuth.cluster.errors import Err

_NAMES_BY_ARITY: Final = {
    1: "asking dbsize discard exec lastsave monitor multi randomkey readonly readwrite reset role sync "
    "unwatch",
    2: "acl|list acl|users acl|whoami client|getname client|getredir client|id client|info "
    "client|trackinginfo client|unpause cluster|help cluster|info cluster|links cluster|myid "
    "cluster|myshardid cluster|nodes cluster|shards cluster|slots config|resetstat echo function|kill "
    "function|stats keys memory|purge pubsub|numpat script|kill select slowlog|len slowlog|reset",
    3: "acl|getuser client|caching client|no-evict client|no-touch client|reply client|setname "
    "cluster|countkeysinslot cluster|keyslot cluster|replicas cluster|slaves commandlog|len commandlog|reset "
    "function|delete publish script|load script|show spublish wait",
    4: "brpoplpush client|setinfo cluster|getkeysinslot commandlog|get smove waitaof zremrangebylex",
    6: "blmove",
}
# The number of words, including the name, by full name (`container|subcommand`).
KNOWN_ARITIES: Final = {name: arity for arity, names in _NAMES_BY_ARITY.items() for name in names.split()}


def unknown_arguments(full_name: str) -> Err:
    """Return the error for a call of a command in `KNOWN_ARITIES` that only a newer engine accepts."""
    if full_name == "exec":
        return Err(
            "'exec' with conditions such as IFEQ is refused: not supported by this version of azimuth; use "
            "WATCH or a script instead"
        )
    return Err(
        f"'{full_name}' with these arguments is refused: the engine accepts them, but this version of "
        f"azimuth knows only the form of {KNOWN_ARITIES[full_name]} words; omit the newer options"
    )
