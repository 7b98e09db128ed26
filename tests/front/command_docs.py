"""docs/reference/commands.md, generated from the bundled engine's command table and the front's rules.

python -m tests.front.command_docs             print it
python -m tests.front.command_docs --write     write it
"""

import sys
from collections import defaultdict
from pathlib import Path

from azimuth.cluster.front.protocol import module_commands
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from tests.support.stock_engine import StockEngine, stock_engine, valkey_binary

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "reference" / "commands.md"
HEAD = """# Redis commands

This page lists how Azimuth handles each command of {engine}. See also the
[differences from Valkey](differences.md).

Azimuth is tested with redis-py, valkey-glide, ioredis and `redis-cli -c` (`make compat`). Of redis-py 8.2.1's
own tests for clusters 781 pass and none fails. 36 do not apply; most of them configure the server. Replies
are also compared with those of a stock Valkey, byte by byte.

In a [plain cluster](../use/plain.md) `MOVE` and `SWAPDB` work as well, and `CLUSTER` does not.
[`SENTINEL`](../use/plain.md#sentinel) works only there.

"""
MODULES = """
## Commands of modules

With the [modules](../use/modules.md) loaded, these are ordinary commands. They work in transactions and
scripts, and the reads work on replicas. The keys of `JSON.MGET`, `JSON.MSET` and `CMS.MERGE` must be in one
slot. redis-py's `json()`, `bf()`, `cf()` and `cms()` are tested. A few forms are
[rewritten](rewritten-commands.md#json-and-filters).

{ordinary}

These concern a search index, and scripts cannot call them:

{search}

| why it is refused | commands |
|---|---|
{refused}

### Permissions

Each of these commands is in `@read` or `@write`, and in `@json`, `@bloom`, `@cuckoo`, `@cms` or `@search`.
None is in `@dangerous`.

```
azimuth user create editor --access "~doc:* +@json -json.del +@connection +cluster|slots"
```

Key patterns apply to every key of a command. A read needs `~` or `%R~`. A write needs `~`, because `%W~` is
not enough for these modules. `ACL DRYRUN` asks the engine, so it checks only the first key of `JSON.MGET` and
`CMS.MERGE`, and denies every command that concerns an index.

## Allow an unknown command

A newer engine or another module may have commands that this page does not list, such as the vector sets of
Redis 8. They are refused, also in scripts, until you allow them:

```
azimuth commands allow VADD VSIM VREM
azimuth commands list
azimuth commands deny VREM
```

The list is a [cluster-wide setting](../operate/settings.md). Write a subcommand as `'XINFO|NAME'`.

- Allow a command only when the engine of every node has it.
- Azimuth trusts the keys and flags that the engine reports. A command without keys runs on one shard only.
- A write must reach the engine's replicas, and must have the same result there. Try it, then run [`azimuth
  check`](../operate/consistency.md). That sees a module's values only if the module adds them to `DEBUG
  DIGEST`.
- The commands that this page lists as refused cannot be allowed. Neither can other search commands, or new
  subcommands of `ACL`, `CLIENT`, `CLUSTER`, `CONFIG`, `FUNCTION`, `MODULE` and `SCRIPT`. A command also stays
  refused if the engine flags it as `admin` or `pubsub`, or does not report where its keys are.
"""
SECTIONS = {
    Disposition.PLAIN: (
        "Executed by the engine",
        "Arguments and replies are the engine's. The keys determine the shard. A few forms are "
        "[rewritten](rewritten-commands.md).",
    ),
    Disposition.BLOCKING: (
        "Executed by the engine, on a dedicated connection",
        "These commands may block.",
    ),
    Disposition.TRANSACTION: ("Transactions", "All commands are executed together at `EXEC`, or none."),
    Disposition.PUBSUB: ("Subscriptions", "A `PUBLISH` reaches the subscribers of all nodes."),
    Disposition.LOCAL: ("Answered by the node", "These commands concern the connection or the cluster."),
}


def text(table: CommandTable, engine: str) -> str:
    """Return the page. A command with subcommands is listed only through its subcommands."""
    names: dict[Disposition, list[str]] = defaultdict(list)
    refused: dict[str, list[str]] = defaultdict(list)
    for spec in table.all_specs():
        if spec.subcommands or spec.name.startswith("azimuth."):  # the latter are between nodes
            continue
        if spec.disposition is Disposition.REFUSED:
            refused[spec.refusal.partition(": ")[2]].append(shown(spec))
        else:
            names[spec.disposition].append(shown(spec))
    parts = [HEAD.format(engine=engine)]
    for disposition, (title, what) in SECTIONS.items():
        parts.append(f"## {title}\n\n{what}\n\n{wrapped(names[disposition])}\n\n")
    parts.append("## Refused\n\n| why | commands |\n|---|---|\n")
    parts += [f"| {why} | {', '.join(found)} |\n" for why, found in sorted(refused.items())]
    return "".join(parts) + modules_text()


def modules_text() -> str:
    """Return the sections about modules, from the tables that need no engine."""

    def quoted(name: str) -> str:
        other = {"search": "any other `FT.*`", "topk": "`TOPK.*`", "tdigest": "`TDIGEST.*`"}
        return other.get(name, f"`{name.upper()}`")

    def rows(reasons: dict[str, str]) -> str:
        grouped: dict[str, list[str]] = defaultdict(list)
        for name, reason in reasons.items():
            if name not in module_commands.STREAM_NAMES:
                grouped[reason].append(quoted(name))
        return "\n".join(f"| {reason} | {', '.join(names)} |" for reason, names in grouped.items())

    search = {*module_commands.SEARCH_READS, *module_commands.SEARCH_WRITES}
    return MODULES.format(
        ordinary=wrapped([quoted(name) for name in sorted(module_commands.SUPPORTED - search)]),
        search=wrapped([quoted(name) for name in sorted(search)]),
        refused=rows(module_commands.REFUSED) + f"\n| {module_commands.SKIPS_SCAN} | `SKIPINITIALSCAN` |",
    )


def shown(spec: CommandSpec) -> str:
    return f"`{spec.full_name.replace('|', ' ').upper()}`"


def wrapped(names: list[str]) -> str:
    """Join `names` with commas, in lines of at most 120 characters."""
    lines = [""]
    for place, name in enumerate(names):
        piece = name + ("," if place < len(names) - 1 else "")
        if len(lines[-1]) + len(piece) > 118:
            lines.append("")
        lines[-1] += f" {piece}" if lines[-1] else piece
    return "\n".join(lines)


def made_from(engine: StockEngine) -> str:
    with engine.connect() as connection:
        table = CommandTable.from_engine(connection.call(b"COMMAND"))
        info = connection.call(b"INFO", b"server")
    assert isinstance(info, bytes)
    fields = dict(line.split(":", 1) for line in info.decode().splitlines() if ":" in line)
    return text(table, f"Valkey {fields['valkey_version']}")


def main() -> None:
    with stock_engine(valkey_binary()) as engine:
        made = made_from(engine)
    if "--write" in sys.argv:
        DOCUMENT.write_text(made, encoding="utf-8")
    else:
        print(made)


if __name__ == "__main__":
    main()
