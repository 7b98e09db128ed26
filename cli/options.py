"""Options that mean the same in every command that has them."""

import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import click

from azimuth.cluster.az.regions import Region
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.raft.config import ROUND_TRIP_MS_MAX
from azimuth.cluster.system.config import KEYS, NEW_KEY_FILE, load
from azimuth.cluster.system.config_options import CreatingCommand, Flag, Key
from azimuth.cluster.system.directory import expanded
from azimuth.cluster.types import Az

DEFAULT_DIRECTORY = Path(".azimuth")
METRICS_HOST = "127.0.0.1"


class GivenPath(click.Path):
    """A path option that expands `~` and `$HOME` itself, because no shell does so after `=` or in an
    environment file.

    An empty path is rejected, so that `--dir "$UNSET"` does not mean the current directory.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(path_type=Path, **options)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("the path is empty; use '.' for the current directory", param, ctx)
        return super().convert(expanded(value), param, ctx)


class GivenFile(click.File):
    """A command line option type for an input file. It expands `~` and `$HOME` in the path, and `-` means
    standard input."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(expanded(value), param, ctx)


dir_option = click.option(
    "--dir",
    "directory",
    type=GivenPath(),
    default=DEFAULT_DIRECTORY,
    show_default=True,
    envvar="AZIMUTH_DIR",
    help="The cluster's directory (or set AZIMUTH_DIR).",
)


def complete(names: Callable[[Topology], Iterable[str]]) -> Callable[..., list[str]]:
    """Return a shell completion callback. `names` gets the cluster's topology and returns the candidates,
    such as node ids. The callback reads only cluster.toml and never fails."""

    def matching(context: click.Context, parameter: click.Parameter, begun: str) -> list[str]:
        try:
            directory = context.params.get("directory") or os.environ.get("AZIMUTH_DIR") or DEFAULT_DIRECTORY
            topology = load(Path(expanded(directory)) / "cluster.toml").topology
        except AzimuthError:
            return []
        return sorted(name for name in names(topology) if name.startswith(begun))

    return matching


zone_argument = click.argument(
    "zone", metavar="AZ", shell_complete=complete(lambda topology: map(str, topology.azs))
)
node_argument = click.argument(
    "node_id", metavar="NODE", shell_complete=complete(lambda topology: (node.id for node in topology.nodes))
)
complete_shard = complete(lambda topology: (shard.id for shard in topology.shards))
encrypt_option = click.option(
    "--encrypt",
    is_flag=False,
    flag_value=NEW_KEY_FILE,
    metavar="[KEY]",
    help="Encrypt all files, with a key from file:PATH, kms:KEY or command:PROGRAM.  [without KEY: a new "
    "file in ~/.config/azimuth]",
)
module_option = click.option(
    "--module",
    "modules",
    metavar="PATH",
    multiple=True,
    help="Load an engine module, such as JSON, search or Bloom filters. Repeatable. Its arguments follow the "
    "path: --module 'redisearch.so TIMEOUT 2000'.",
)
BACKUP_PARTS = ("users", "network-rules", "parameters", "encryption", "tls", "plain")
without_option = click.option(
    "--without",
    type=click.Choice(BACKUP_PARTS),
    metavar="PART",
    multiple=True,
    help=f"Do not keep this from the backup: {', '.join(BACKUP_PARTS)}. Repeatable.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object on stdout instead.")


def metrics_host_option[Command: Callable[..., Any]](
    flag: str, port_flag: str
) -> Callable[[Command], Command]:
    """Return the option `flag`, for the address of the metrics port `port_flag`. Its value is None if it is
    omitted, and the command then uses `METRICS_HOST`."""
    warning = "Whoever can reach it can read the metrics."
    return click.option(
        flag, metavar="ADDRESS", help=f"The address for {port_flag}. {warning}  [default: {METRICS_HOST}]"
    )


def config_flags[Command: Callable[..., Any]](
    name: CreatingCommand, **overrides: Mapping[str, Any]
) -> Callable[[Command], Command]:
    """Return a decorator that adds the flags which system/config.py declares for the command `name`.

    An omitted flag has the value None. `overrides` has further arguments of `click.option`, by key name.
    """

    def decorate(command: Command) -> Command:
        for key in reversed(KEYS):
            if (flag := key.option.flag) and name in flag.commands:
                arguments = {**_click_arguments(key, flag), **overrides.get(key.name, {})}
                command = click.option(key.flag_name, default=None, **arguments)(command)
        return command

    return decorate


def _click_arguments(key: Key, flag: Flag) -> dict[str, Any]:
    if key.kind is bool:
        assert not key.default, f"{key.flag_name} could not change {key.path}"
        return {"is_flag": True, "help": flag.help}
    return {
        "type": click.Choice(key.choices) if key.choices else key.kind,
        "metavar": flag.metavar,
        "help": f"{flag.help}  [default: {flag.default_text or key.default}]",
    }


def split_zones(context: click.Context, param: click.Parameter, text: str | None) -> tuple[str, ...] | None:
    """Parse the comma-separated value of `--azs`."""
    return None if text is None else tuple(az.strip() for az in text.split(","))


def parse_regions(
    context: click.Context, param: click.Parameter, texts: tuple[str, ...]
) -> tuple[Region, ...]:
    """Parse the values of `--region`."""
    regions = []
    for text in texts:
        name, _, zones = text.partition("=")
        if not (name.strip() and zones.strip()):
            raise click.BadParameter(f"{text!r} is not NAME=AZ,AZ…, for example east=az-a,az-b")
        regions.append(Region(name.strip(), tuple(Az(az.strip()) for az in zones.split(","))))
    return tuple(regions)


def region_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options that spread a new cluster over regions to `command`."""
    command = click.option(
        "--round-trip-ms",
        type=click.IntRange(0, ROUND_TRIP_MS_MAX),
        help="The longest network round trip between two nodes. The timeouts are derived from it.",
    )(command)
    command = click.option(
        "--preferred-region", metavar="NAME", help="Run the primaries in this region while it is healthy."
    )(command)
    return click.option(
        "--region",
        "regions",
        metavar="NAME=AZ,AZ",
        multiple=True,
        callback=parse_regions,
        help="A region and its zones. Give three or more, so that the cluster survives the loss of one.",
    )(command)


def split_timeout(context: click.Context, param: click.Parameter, text: str | None) -> tuple[int, int] | None:
    """Parse the value of `--election-timeout-ms` into (min, max)."""
    if text is None:
        return None
    low, _, high = text.partition(",")
    if not (low.strip().isdecimal() and high.strip().isdecimal()):
        raise click.BadParameter(f"{text!r} is not MIN,MAX in milliseconds, for example 150,300")
    return int(low), int(high)
