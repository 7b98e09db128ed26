"""The numbers of clients in INFO, which count a forwarder's client once however many shards it uses.

A node adds a line for each forwarder to the section Clients: `forwarder_TAG:clients=5,tracking=1`. A
forwarder that passes INFO on removes these lines, and corrects the totals. It knows the number of its own
clients. For another forwarder it takes the greatest number that any shard reports.
"""

import hashlib
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from azimuth.cluster.front.commands.info import FORWARDER_PREFIX, Plus, with_fields

HOLDS_SHARED_STATE = False

OWN_FIELD: Final = "own_forwarder"  # the fact of a forwarder that names its own line
_LINE: Final = re.compile(rb"(%b\w+):clients=(\d+),tracking=(\d+)\r\n" % FORWARDER_PREFIX.encode())


class ClientCounts(NamedTuple):
    """The INFO fields that would count a client once for each of its shards."""

    connected_clients: int
    tracking_clients: int

    def __str__(self) -> str:
        return f"clients={self.connected_clients},tracking={self.tracking_clients}"


def forwarder_field(farewell: bytes) -> str:
    """Return the name of the line for the forwarder that has this `farewell`, without revealing it."""
    return FORWARDER_PREFIX + hashlib.sha256(farewell).hexdigest()[:8]


def with_each_client_once(own_facts: Mapping[str, object], text: bytes) -> bytes:
    """Correct the totals in the `text` of an INFO reply, which has the forwarders' lines of all shards.
    `own_facts` holds `OWN_FIELD` and the fields of `ClientCounts` for the forwarder that passes it on."""
    reported: dict[str, list[ClientCounts]] = {}
    for name, clients, tracking in _LINE.findall(text):
        reported.setdefault(name.decode(), []).append(ClientCounts(int(clients), int(tracking)))
    corrections = dict.fromkeys(ClientCounts._fields, 0)
    for name, of_shards in reported.items():
        for field, counts in zip(ClientCounts._fields, zip(*of_shards, strict=True), strict=True):
            real = int(str(own_facts[field])) if name == own_facts.get(OWN_FIELD) else max(counts)
            corrections[field] += real - sum(counts)
    return with_fields({field: Plus(amount) for field, amount in corrections.items()}, _LINE.sub(b"", text))
