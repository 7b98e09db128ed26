"""`azimuth logs --slow|--engine|--audit`: one log of a whole cluster, out of those of its nodes
(cluster/runtime/logs/reader.py).

Positions are kept here, by log and node, so that reading goes on where it stopped. Of a node that does not
answer, what it has left on this machine is read. To the audit log belong the acts of the command line, too:
where the line of an act is among those that are read, what nodes say of the same act is left out.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.runtime.logs.events import AUDIT_NAME, REFUSED_NAME
from azimuth.cluster.runtime.logs.reader import FILES, labels_of, read_files
from azimuth.cluster.runtime.logs.rotating_file import read_after
from azimuth.cluster.types import NodeId

Line = dict[str, Any]
Positions = dict[str, dict[str, str]]  # by log, then by node; of the command line's acts the node is HERE
HERE: Final = ""


class ClusterLogs:
    def __init__(
        self,
        launcher: Launcher,
        logs: Sequence[str],
        nodes: Sequence[NodeId] | None = None,
        positions: Positions | None = None,
    ) -> None:
        """`nodes`: default all, those that join later, too."""
        self._launcher = launcher
        self._logs = logs
        self._nodes = nodes
        self.silent: set[NodeId] = set()  # whose lines were missing when it was last read
        self.positions: Positions = {} if positions is None else positions

    def read(self) -> list[Line]:
        """What is new, the oldest first."""
        launcher = Launcher(self._launcher.directory)  # anew: members come and go
        nodes = self._nodes or launcher.node_ids()
        found: list[Line] = []
        self.silent = set()
        for log in self._logs:
            positions = self.positions.setdefault(log, {})
            lines = [line for data in self._new(launcher, log, nodes, positions) for line in _parsed(data)]
            found += [{"log": log, **line} for line in (_once(lines) if log == "audit" else lines)]
        return sorted(found, key=lambda line: str(line.get("timestamp")))

    def _new(
        self, launcher: Launcher, log: str, nodes: Sequence[NodeId], positions: dict[str, str]
    ) -> Iterator[bytes]:
        if log == "audit" and self._nodes is None:
            yield from _pieces(launcher.directory / AUDIT_NAME, positions, HERE)
        left = list(nodes)
        with launcher.admin(allow_expired_certificate=True) as admin:
            while left:  # a node gives a piece at a time
                told = admin.logs(log, {node: positions.get(node, "") for node in left})
                for node in left:
                    if node in told:
                        positions[node] = told[node].position
                        yield told[node].lines
                    elif log in FILES and launcher.node_directory(node).exists():
                        yield self._left_here(launcher, log, node, positions)
                    else:
                        self.silent.add(node)
                left = [node for node in left if node in told and told[node].lines and log in FILES]

    def _left_here(self, launcher: Launcher, log: str, node: NodeId, positions: dict[str, str]) -> bytes:
        directory, found = launcher.node_directory(node), b""
        with suppress(OSError):
            while True:
                labels = labels_of(launcher.node(node))
                data, positions[node] = read_files(directory, log, positions.get(node, ""), labels)
                found += data
                if not data:
                    break
        return found


class ServiceLogs:
    """The audit log of `azimuth serve`, which is in its directory."""

    def __init__(self, root: Path, positions: Positions | None = None) -> None:
        self._root = root
        self.silent: set[NodeId] = set()
        self.positions: Positions = {} if positions is None else positions

    def read(self) -> list[Line]:
        """What is new, the oldest first."""
        positions, found = self.positions.setdefault("audit", {}), list[Line]()
        for name in (AUDIT_NAME, REFUSED_NAME):
            for data in _pieces(self._root / name, positions, name):
                found += [{"log": "audit", **line} for line in _parsed(data)]
        return sorted(found, key=lambda line: str(line.get("timestamp")))


def _pieces(path: Path, positions: dict[str, str], name: str) -> Iterator[bytes]:
    """All that a file has behind the position of this name."""
    while True:
        data, positions[name] = read_after(path, positions.get(name, ""))
        if not data:
            return
        yield data


def _parsed(data: bytes) -> Iterator[Line]:
    """Without what is torn."""
    for text in data.splitlines():
        with suppress(ValueError):
            line = json.loads(text)
            if isinstance(line, dict):
                yield line


def _once(lines: Iterable[Line]) -> list[Line]:
    lines = list(lines)
    told = {line["act"] for line in lines if "node" not in line and "act" in line}
    return [line for line in lines if "node" not in line or line.get("act") not in told]
