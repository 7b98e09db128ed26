"""A client without a session (sessionless.py), as CLIENT LIST and its filters see it."""

from collections import Counter
from collections.abc import Container

from azimuth.cluster.front.native.admission import SessionlessClient, SessionlessFilter
from azimuth.cluster.front.native.path import NativePath


class RecordedClient:
    """A copy of the record that C keeps, with the attributes of `Session` that describe a client."""

    flags = "N"
    capabilities = ""

    def __init__(self, number: int, client: SessionlessClient) -> None:
        self.number = number  # its id in C
        self.connection_record = record = client.record
        state = record.state
        self.client_id, self.address, self.since_us = record.id, record.address, record.since_us
        self.user, self.protocol, self.database = state.user, state.protocol, state.database
        self.name, self.library = state.name, state.library
        self.commands_run = record.commands
        texts = state.name, *state.library.values(), *(state.credentials or ())
        # As in memory_usage.py, the record counts for C, for a session and for the client's one link.
        self.held_bytes = client.held_bytes + 3 * sum(map(len, texts))
        self.unsent_bytes = client.unsent_bytes


def recorded_clients(native_path: NativePath | None, session_ids: Container[int]) -> list[RecordedClient]:
    """Return the clients without a session. Those that block, watch keys or are in a transaction first get
    one, because a record does not show such state. So do the streams that claim the id of another client."""
    if native_path is None or native_path.sessionless is None:
        return []
    native_path.sessionless.open_those_with_state()
    admission = native_path.core.admission
    found = [(number, admission.read(number)) for number in admission.find(SessionlessFilter.ALL)]
    clients = [RecordedClient(number, client) for number, client in found if client is not None]
    counts = Counter(one.client_id for one in clients)
    doubled = {one for one, count in counts.items() if count > 1 or one in session_ids}
    for one in clients:
        if one.client_id in doubled:
            native_path.sessionless.open_session(one.number)
    return [one for one in clients if one.client_id not in doubled]
