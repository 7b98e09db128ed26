"""A cluster directory that is planned but has no running nodes."""

from pathlib import Path

from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.launcher import Launcher


def plan(directory: Path, shards: int) -> Launcher:
    places = ["az-a=127.0.0.2", "az-b=127.0.0.3", "az-c=127.0.0.4"]
    words = ["node", "plan", *places, "--no-tls", "--shards", str(shards), "--out", str(directory)]
    assert CliRunner().invoke(cli, words).exit_code == 0
    return Launcher(directory)
