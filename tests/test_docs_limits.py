"""Checks that the reference states the limits that the code enforces, and names the shipped alerts."""

import re
from pathlib import Path

import pytest

from azimuth.cluster.az import topology
from azimuth.cluster.front.clients import memory_meter
from azimuth.cluster.front.commands import script_cache
from azimuth.cluster.front.protocol import channel_patterns
from azimuth.cluster.front.protocol.resp import ParserLimits
from azimuth.cluster.front.rules import effect_guards
from azimuth.cluster.front.session import output, read_window, transaction
from azimuth.cluster.node.messages import replay
from azimuth.cluster.node.psync import server
from azimuth.cluster.node.settlement import record_search
from azimuth.cluster.rdb import values
from azimuth.cluster.search.queries import aggregation, cursors, definitions, plan
from azimuth.cluster.shard import batcher, ledger
from azimuth.cluster.system.config import Limits

ROOT = Path(__file__).resolve().parent.parent
DEFAULTS = Limits()


def count(number):
    return f"{number:,}"


def size(byte_count):
    return f"{byte_count / (1 << 20):g} MB" if byte_count >= 1 << 20 else f"{byte_count / 1024:g} kB"


# The page, the words that begin a table row or a paragraph, and the figures that must follow there in order.
STATEMENTS = [
    ("limits", "one command,", [size(DEFAULTS.command_bytes_max)]),
    ("limits", "arguments of one command", [count(ParserLimits().command_args_max)]),
    ("limits", "one transaction", [count(transaction.TRANSACTION_COMMANDS_MAX)]),
    ("limits", "what one script", [size(batcher.ENTRY_BYTES_MAX)]),
    ("limits", "what `XREADGROUP`", [size(effect_guards.EFFECT_BYTES_MAX)]),
    ("limits", "the name of a hash field", [size(values.EXPIRING_FIELD_BYTES_MAX)]),
    ("limits", "a reply", [size(memory_meter.CLIENT_MEMORY_BYTES_MAX)]),
    ("limits", "shards", [count(topology.SHARDS_MAX)]),
    ("limits", "replicas of a shard", [count(topology.REPLICAS_MAX)]),
    (
        "limits",
        "cached scripts",
        [
            count(script_cache.LOADED_MAX),
            count(script_cache.EVALUATED_MAX),
            size(script_cache.POOL_BYTES_MAX),
        ],
    ),
    ("limits", "client connections", [count(DEFAULTS.sessions_max)]),
    ("limits", "commands in flight", [count(read_window.INFLIGHT_MAX), size(memory_meter.WINDOW_BYTES_MAX)]),
    ("limits", "does not read published", [size(output.PUSHED_BYTES_MAX)]),
    (
        "exactly-once",
        "The log keeps replies",
        [
            size(ledger.RECORDED_REPLY_BYTES_MAX),
            size(ledger.UNLOGGED_BYTES_MAX),
            size(ledger.WRITE_REPLY_BYTES_MAX),
            size(ledger.IDLE_WRITE_BYTES_MAX),
        ],
    ),
    (
        "exactly-once",
        "- The log has grown",
        [size(record_search.SEARCH_BYTES_MAX), size(ledger.UNLOGGED_BYTES_MAX)],
    ),
    ("messages", "Too much was missed", [size(output.PUSHED_BYTES_MAX), size(replay.EFFECT_BYTES_MAX)]),
    (
        "messages",
        "A very long name",
        [count(channel_patterns.PATTERN_BYTES_MAX), count(channel_patterns.CHANNEL_BYTES_MAX)],
    ),
    ("modules", "the shards' replies", [size(plan.REPLY_BYTES_MAX)]),
    ("modules", "hits, rows or groups", [count(plan.MERGED_ROWS_MAX), count(aggregation.CURSOR_ROWS_MAX)]),
    ("modules", "open cursors", [count(cursors.CURSORS_MAX), size(cursors.CURSOR_BYTES_MAX)]),
    ("modules", "the name of an alias", [count(definitions.NAME_BYTES_MAX)]),
    ("followers", "- A node serves", [count(server.CLIENTS_MAX)]),
]


def reference(page):
    return (ROOT / "docs" / "reference" / f"{page}.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(("page", "start", "figures"), STATEMENTS, ids=[each[1] for each in STATEMENTS])
def test_documented_limit_is_that_of_the_code(page, start, figures):
    parts = [" ".join(part.split()) for part in re.split(r"\n\n|\n\| |\n(?=- )", reference(page))]
    (statement,) = [part for part in parts if part.startswith(start)]
    in_order = ".*".join(rf"(?<![\d,]){re.escape(figure)}(?!,?\d)" for figure in figures)
    assert re.search(in_order, statement), f"{page}.md must state {figures}"


def test_documented_alerts_are_the_shipped_ones():
    rules = (ROOT / "deploy" / "monitoring" / "alerts.yml").read_text(encoding="utf-8")
    assert set(re.findall(r"`(Azimuth\w+)`", reference("metrics"))) == set(re.findall(r"alert: (\w+)", rules))
