"""The options of `azimuth changes --to-stream`, and the entries that it appends."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.changes.commands.to_stream import entry_value
from azimuth.cluster.changes.events import Change


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--max-length", "5"], "--max-length needs --to-stream"),
        (["--metrics-port", "0"], "--metrics-port needs --to-stream"),
        (["--to-stream", "orders", "--metrics-host", "::1"], "--metrics-host needs --metrics-port"),
        (["--to-stream", "orders", "--summary"], "neither --summary nor --json"),
        (["--to-stream", "azimuth:changes:{orders}"], "a name without braces"),
        (["--to-stream", ""], "a name without braces"),
    ],
)
def test_options_that_do_not_fit_are_refused(words, message, tmp_path):
    result = CliRunner().invoke(cli, ["changes", *words, "--dir", str(tmp_path)])
    assert result.exit_code == 2 and message in result.output


@pytest.mark.parametrize(
    ("key", "value", "fields"),
    [
        (b"k", b"v", {"keys": ["k"], "args": ["k", "v"]}),
        (b"k", b"\0" * 100, {"keys": ["k"], "args_bytes": 101}),
        (b'"args":[],"last":', b"v" * 300, {"keys": ['"args":[],"last":'], "args_bytes": 317}),
        (b"k" * 300, b"v", {"keys_bytes": 300, "args_bytes": 301}),
    ],
)
def test_a_large_entry_has_sizes_in_place_of_its_arguments_and_keys(key, value, fields):
    entry = entry_value(300, Change("0001", "7", 0, 0, b"SET", [key, value], [key]))
    assert len(entry) <= 300
    assert json.loads(entry) == {
        "id": "0001:7",
        "time": None,
        "db": 0,
        "command": "SET",
        "last": True,
        **fields,
    }
