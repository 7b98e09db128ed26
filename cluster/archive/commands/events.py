"""The texts that `azimuth events` shows for the log archive, FLUSHALL and FLUSHDB."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.errors import one_line


def event_time(line: Mapping[str, Any]) -> str:
    """Return the time of a node's event. A flush is logged when it commits, but is shown with the time at
    which it began, because a restore to any earlier time must not include it."""
    if line["event"] != "flushed":
        return str(line["timestamp"])
    time = datetime.fromtimestamp(line["began_ms"] / 1000, UTC)
    return time.isoformat(timespec="microseconds").replace("+00:00", "Z")


def archive_message(line: Mapping[str, Any]) -> str:
    """Return the message for a node's event of the log archive, or for a flush."""
    shard = line["shard"]
    match line["event"]:
        case "archive_failed":
            return f"The log of shard {shard} cannot be archived: {line['reason']}"
        case "archive_resumed":
            return f"The log of shard {shard} is archived again"
        case "archive_gap":
            after = f" after {time_text(line['after_ms'])}" if line["after_ms"] else ""
            return (
                f"The archive of shard {shard} continues from a new base snapshot, and may have a gap{after} "
                f"({line['reason']}); `azimuth snapshot list` shows what can be restored"
            )
        case "archive_history_lost":
            return (
                f"Shard {shard} lost all its disks and has started again empty, or continues from a copy of "
                f"its disks; the log archive has its earlier data until {time_text(line['until_ms'])}"
            )
        case "archive_repaired":
            return (
                f"Shard {shard} has replaced missing metadata of the log archive; check the lifecycle rules"
            )
        case "archive_pruning_failed":
            return f"Expired objects in the archive of shard {shard} cannot be deleted: {line['reason']}"
        case "archive_store_unsuitable":
            return f"The archive of shard {shard} is at risk: {line['reason']}"
        case _:
            return _flush_message(line)


def _flush_message(line: Mapping[str, Any]) -> str:
    what = "all keys" if line["command"] == "FLUSHALL" else "the keys of a database"
    who = f"user {one_line(line['user'])}" if line["user"] else "no known client"
    if line.get("replicated") and not line["user"]:
        who = "`azimuth replication` (a flush on the source, a new full copy or `cancel --discard`)"
    who += f" at {line['address']}" if line["address"] else ""
    message = f"{line['command']} by {who} deleted {what} of shard {line['shard']}"
    if not line["before_ms"]:
        return message
    return f"{message}; the last restore point before it is {time_text(line['before_ms'])}"
