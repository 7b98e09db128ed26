"""Read the new entries of a node's logs as JSON lines, for `azimuth logs`.

| log | contents | location |
|---|---|---|
| `engine` | Valkey's own log | its `engine.log` |
| `slow` | slow commands | the engine's memory, which holds the last `slowlog-max-len` |
| `audit` | administrative requests and refused logins | `audit.jsonl`, `refused.jsonl` |

Each line has `log`, `timestamp`, `node`, `shard` and `az`. The caller keeps the read position, so the node
keeps no state. Slow commands are reported with their keys, but without their other arguments, so that values
stay in the cluster.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.session.slow_log import LoggedCommand, omitted_count
from azimuth.cluster.runtime.logs.events import AUDIT_NAME, REFUSED_NAME
from azimuth.cluster.runtime.logs.rotating_file import read_after

FILES: Final = {"engine": ("engine/engine.log",), "audit": (AUDIT_NAME, REFUSED_NAME)}
_LEVELS: Final = {".": "debug", "-": "verbose", "*": "notice", "#": "warning"}
_ROLES: Final = {"M": "primary", "S": "replica", "C": "child"}
_ENGINE_LINE: Final = re.compile(r"(\d+):([A-Z]) (\d\d \w{3} \d{4} [\d:]{8}\.\d{3}) ([.*#-]) (.*)")

Labels = Mapping[str, str]


def labels_of(node: NodeSpec) -> Labels:
    return {"node": node.id, "shard": node.shard, "az": node.az}


def read_files(directory: Path, log: str, after: str, labels: Labels) -> tuple[bytes, str]:
    """Return the new lines of a node's "engine" or "audit" log as JSON lines, and a cursor for the next call.

    `after` is the previous cursor, or "" to start at the beginning. The node need not be running. Raises
    OSError, or ValueError if `after` is invalid.
    """
    names = FILES[log]
    positions, found = [], b""
    for name, position in zip(names, after.split(" ") if after else [""] * len(names), strict=True):
        data, position = read_after(directory / name, position)
        positions.append(position)
        found += data
    if log == "engine":
        found = _joined({"log": log, **labels, **line} for line in engine_lines(found))
    return found, " ".join(positions)


def engine_lines(data: bytes) -> Iterator[dict[str, object]]:
    """Parse the engine's log and yield the fields of each line, with local timestamps converted to UTC. A
    line without a timestamp, as in a crash report, gets that of the previous line."""
    head: dict[str, object] = {"timestamp": _text_of(datetime.now(UTC))}
    for text in data.decode(errors="replace").split("\n"):
        if (match := _ENGINE_LINE.fullmatch(text)) is not None:
            pid, role, at, level, message = match.groups()
            when = datetime.strptime(at, "%d %b %Y %H:%M:%S.%f").astimezone(UTC)
            head = {
                "timestamp": _text_of(when),
                "level": _LEVELS[level],
                "role": _ROLES.get(role, role),
                "pid": int(pid),
            }
            yield {**head, "message": message}
        elif text.strip():
            yield {**head, "message": text}


def slow_lines(
    commands: Sequence[LoggedCommand], table: CommandTable | None, pid: int, after: str, labels: Labels
) -> tuple[bytes, str]:
    """Format the new `commands` of the slow log as JSON lines. Returns the lines and a cursor for the
    next call.

    `after` is the previous cursor. A cursor includes the engine's `pid`, because entry ids restart with each
    engine process.
    """
    known_pid, _, last = after.partition(":")
    newest = int(last) if known_pid == str(pid) else -1
    lines = []
    for command in sorted(commands):
        number, at, took_us, args, address, name, _ = command
        if number > newest:
            newest = number
            line = {
                "log": "slow",
                **labels,
                "timestamp": _text_of(datetime.fromtimestamp(at, UTC)),
                "id": number,
                "duration_us": took_us,
                "command": _shown(args),
                "keys": [key.decode(errors="backslashreplace") for key in command.keys(table)],
                "client_address": address.decode(errors="replace"),
                "client_name": name.decode(errors="replace"),
            }
            lines.append(line)
    return _joined(lines), f"{pid}:{newest}"


def _shown(args: list[bytes]) -> str:
    more = len(args) - 1 + max(omitted_count(args) - 1, 0)
    command = args[0].decode(errors="replace")
    return f"{command} ... ({more} more arguments)" if more else command


def _text_of(when: datetime) -> str:
    return when.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _joined(lines: Iterable[Mapping[str, object]]) -> bytes:
    return "".join(json.dumps(line) + "\n" for line in lines).encode()
