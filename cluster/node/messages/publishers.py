"""Finds the commands that may publish, in a cluster with several shards. Their replies wait for the relay.

A publisher gets its reply only when every shard has committed its messages (relay.py). So a message that is
sent after that reply follows them in the log of every shard. The native path cannot hold a reply for that
long, and leaves these commands to Python.

A script counts if its text or an argument mentions PUBLISH, or if it computes the name of a command. So does
a function, if that is true of any library.
The libraries are read after the first FCALL, and every function counts until then.
"""

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.front.commands.scripts import MENTIONS_PUBLISH, Scripts, may_call_publish
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.lua import as_written
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.service import Execute
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.functions import listed_libraries

_FUNCTION: Final = re.compile(rb"\$8\r\n(?i:function)\r\n")


class Publishers(Part):
    """A node's knowledge of which commands may publish."""

    def __init__(self, context: NodeContext, execute: Execute) -> None:
        self._context = context
        self._execute = execute
        self._listing: object | None = None  # identifies the request for the current libraries
        self._may_functions_publish = True

    @property
    def commands(self) -> frozenset[str]:
        """The commands whose replies must wait for the relay, whatever their arguments are."""
        if len(self._context.topology.shards) == 1:
            return frozenset()
        return frozenset({"publish", "fcall"} if self._may_functions_publish else {"publish"})

    def may_publish(self, commands: Iterable[tuple[Command, CommandSpec]], scripts: Scripts) -> bool:
        """Return whether one of `commands` may publish a message for other shards."""
        names = self.commands
        return bool(names) and any(
            spec.name in names
            or scripts.may_publish(command, spec)
            or (spec.name == "fcall" and MENTIONS_PUBLISH.search(command.raw))
            for command, spec in commands
        )

    def read_libraries(self) -> None:
        """Find out whether a library may publish, unless that is known or is not needed."""
        if self._listing is None and self.commands:
            self._listing = object()
            self._execute([b"FUNCTION", b"LIST", b"WITHCODE"], partial(self._on_libraries, self._listing))

    def _on_libraries(self, listing: object, reply: bytes) -> None:
        if listing is self._listing and reply[:1] == b"-":
            self._listing = None
        else:
            self._analyse(listing, [library[b"library_code"] for library in listed_libraries(reply)])

    def _analyse(self, listing: object, libraries: list[bytes]) -> None:
        """Analyse one library per turn of the event loop, until one may publish."""
        if listing is self._listing and not libraries:
            self._may_functions_publish = False
        elif listing is self._listing and not may_call_publish(as_written(libraries.pop())):
            self._context.call_later(0, partial(self._analyse, listing, libraries))

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Forget the libraries if `entries` may have changed them."""
        if self._listing is not None and any(_FUNCTION.search(entry.payload) for entry in entries):
            self.on_lanes_lost()

    def on_lanes_lost(self) -> None:
        self._listing, self._may_functions_publish = None, True
