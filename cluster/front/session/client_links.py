"""Tells a node's clients from its connections, for the lists and counts that must show each client once.

A forwarded client has a connection for its commands, and may have another for its subscriptions. The
connections on which a forwarder polls the node, checks logins or settles commands belong to no client.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from azimuth.cluster.front.commands.client_counts import ClientCounts, forwarder_field
from azimuth.cluster.front.session.session import Session


def is_control_connection(session: Session) -> bool:
    """Return whether a session has sent only a forwarder's own requests. Any other command, on either path,
    makes it a client, so no client can hide."""
    return session.connection_record.is_control


def links_by_client(sessions: Iterable[Session]) -> dict[int, list[Session]]:
    """Return each client's sessions by its ID. The session for its commands comes first."""
    found: dict[int, list[Session]] = {}
    for session in sessions:
        if not is_control_connection(session):
            links = found.setdefault(session.client_id, [])
            links.insert(len(links) if session.subscriptions is not None else 0, session)
    return found


def client_counts(
    farewells: Mapping[int, bytes], tracking_ids: set[int], without_session: Mapping[bytes, int]
) -> dict[str, object]:
    """Return the fields of INFO that count clients: in total, and for each forwarder. `farewells` has the
    farewell of each client's forwarder by the client's ID, or b"" for a direct client. `without_session`
    counts further clients by that farewell."""
    clients, tracking = Counter(farewells.values()), Counter(map(farewells.__getitem__, tracking_ids))
    clients.update(without_session)
    by_forwarder = {forwarder_field(one): ClientCounts(clients[one], tracking[one]) for one in clients if one}
    return {**ClientCounts(clients.total(), tracking.total())._asdict(), **by_forwarder}
