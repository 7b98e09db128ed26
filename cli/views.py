"""Renders the table of `azimuth status`, and the endpoints that `azimuth up` prints."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.modules import module_captions
from azimuth.cluster.errors import counted
from azimuth.cluster.migration.commands.report import ENDED, summary
from azimuth.cluster.operations.progress import CopyProgress

STATE_STYLES = {"paused": "yellow", "silent": "yellow", "dead": "red"}
VERDICT_STYLES = {"ok": "bold green", "degraded": "bold yellow", "down": "bold red"}
STATUS_COLUMNS = ("shard", "node", "region", "AZ", "role", "term", "commit", "applied", "lag", "address")
NUMBERS = ("term", "commit", "applied", "lag")
WIDE = 1000  # a console width that fits any table
FIRST_TO_GO = ("term", "commit", "applied")  # dropped on a narrow terminal; the lag column summarizes them
ROLE_STYLES = {"primary": "bold green", "replica": "cyan", "journal": "dim"}


def dash(value: object) -> str:
    return "–" if value is None else str(value)


def status_view(overview: Mapping[str, Any], console: Console) -> RenderableType:
    """Render the output of `azimuth status`: the cluster's health, and one row per node. Some columns are
    dropped if the console is too narrow."""
    style = "bold" if overview["stopped"] else VERDICT_STYLES[overview["verdict"]]
    verdict = Text(f"{overview['verdict']}: {overview['reason']}", style=style)
    columns = [name for name in STATUS_COLUMNS if name != "region" or "regions" in overview]
    table = status_table(overview, columns)
    if console.measure(table, options=console.options.update(width=WIDE)).maximum > console.width:
        table = status_table(overview, [name for name in columns if name not in FIRST_TO_GO])
    lines = region_lines(overview)
    if migration := overview.get("replication"):
        refusal = "" if migration["state"] in ("none", *ENDED) else "writes are refused; "
        lines.append(Text(refusal + summary(migration), style="yellow"))
    for move in overview.get("moves", ()):
        copy = CopyProgress(*(move[name] for name in CopyProgress._fields))
        lines.append(Text(f"moving slots from shard {move['from']} to {move['to']}: {copy}", style="yellow"))
    for operation in overview.get("unfinished", ()):
        undo = f"\n  to cancel: {operation['undo']}" if operation["undo"] else ""
        text = f"unfinished: {operation['description']}\n  to finish: {operation['finish']}{undo}"
        lines.append(Text(text, style="yellow"))
    return Group(verdict, *lines, table)


def region_lines(overview: Mapping[str, Any]) -> list[Text]:
    """Render whether the cluster would survive the loss of a region. Returns no lines if it has no
    regions, or is stopped."""
    if "regions" not in overview or overview["stopped"]:
        return []
    if not overview["survives_region_loss"]:
        return [Text(risk, style="yellow") for risk in overview["region_risks"]]
    names = [
        f"{each['name']} (preferred)" if each["preferred"] else each["name"] for each in overview["regions"]
    ]
    return [Text(f"survives the loss of any one region: {', '.join(names)}")]


def status_table(overview: Mapping[str, Any], columns: Sequence[str]) -> Table:
    """Build the table of nodes for `azimuth status`.

    To save width, slot ranges appear below the shard's id, and versions appear in the caption.
    """
    table = Table(title=f"{overview['name']} ({overview['cluster_id']})", box=None, padding=(0, 1, 0, 0))
    table.title_justify = table.caption_justify = "left"
    for name in columns:
        table.add_column(name, justify="right" if name in NUMBERS else "left", no_wrap=True)
    engines: set[str] = set()
    problems: list[str] = []
    served: list[int] = []
    paths: set[str] = set()
    for shard in overview["shards"]:
        left = [shard["id"], *shard["slots"]]
        for index, node in enumerate(shard["nodes"]):
            engines.update([node["engine"]] if node["engine"] else [])
            paths.update([node["path"]] if node["path"] else [])
            if node["engine_trouble"]:
                problems.append(f"the engine of {node['id']} {node['engine_trouble']}")
            if node["serving_after_ms"]:
                served.append(node["serving_after_ms"])
            problems += storage_notes(node) if not shard["problem"] else []
            row = {
                "shard": left[index] if index < len(left) else "",
                "node": node["id"],
                "region": node.get("region", ""),
                "AZ": Text(node["az"], style="yellow" if node["az"] in overview["isolated"] else ""),
                "role": Text("stopped", style="dim") if overview["stopped"] else role_text(node),
                "term": dash(node["term"]),
                "commit": dash(node["commit_offset"]),
                "applied": dash(node["applied_offset"]),
                "lag": dash(node["lag"]),
                "address": dash(node["address"]),
            }
            table.add_row(*(row[name] for name in columns), end_section=index == len(shard["nodes"]) - 1)
    captions = version_captions([node for shard in overview["shards"] for node in shard["nodes"]])
    captions += [f"engine: {', '.join(sorted(engines))}"] if engines else []
    captions += module_captions(overview["shards"])
    if overview["plain"]:
        captions.append("plain: every address is the same Redis")
    if paths:
        captions.append(f"{' and '.join(sorted(paths))} path")
    if served:
        seconds = dict.fromkeys(f"{time_ms / 1000:.1f}" for time_ms in (min(served), max(served)))
        captions.append(f"nodes took {' to '.join(seconds)} s to start")
    if overview["isolated"]:
        captions.append(f"isolated: {', '.join(overview['isolated'])}")
    table.caption = "; ".join([*captions, *problems])
    return table


def version_captions(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the release of Azimuth that the answering `nodes` run. If they differ, returns each release with
    its nodes."""
    by_version: dict[str, list[str]] = {}
    for node in nodes:
        if node["role"] is not None:
            by_version.setdefault(node["version"], []).append(node["id"])
    if len(by_version) == 1:
        return [f"Azimuth {version}" for version in by_version]
    return [f"Azimuth {version} on {', '.join(ids)}" for version, ids in sorted(by_version.items())]


def storage_notes(node: Mapping[str, Any]) -> list[str]:
    """Return notes for a node that is downloading a snapshot or recovering from a lost log."""
    notes = []
    if node["installing"] is not None:
        notes.append(f"{node['id']} is getting a snapshot, {node['installing']:.0%}")
    if node["recovering"]:
        notes.append(f"{node['id']} has lost its log and may not vote yet")
    return notes


def role_text(node: Mapping[str, Any]) -> Text:
    """Render a node's role, or its process state if it did not answer."""
    role = node["role"]
    if role is None:
        return Text(node["state"], style=STATE_STYLES[node["state"]])
    return Text(role, style=ROLE_STYLES.get(role, "yellow"))


def endpoints_text(topology: Topology, certificates: Path | None = None, *, plain: bool = False) -> str:
    """Return the cluster's endpoints and a `redis-cli` command to try. `certificates` is the certificate
    directory of a cluster with TLS."""
    encrypted = "" if certificates is None else f" --tls --cacert {quote(str(certificates / 'ca.crt'))}"
    ports = ", ".join(str(port) for _, port in topology.client_addresses)
    host, port = topology.client_addresses[0]
    client = "redis-cli" if plain else "redis-cli -c"
    places = [f"{region.name} ({', '.join(region.azs)})" for region in topology.regions.each] or topology.azs
    return (
        f"{counted(len(topology.shards), 'shard')} over {', '.join(places)}; "
        f"clients connect to {host}, port {ports}\n"
        f"try it:  {client} -h {host} -p {port}{encrypted} set hello world"
    )
