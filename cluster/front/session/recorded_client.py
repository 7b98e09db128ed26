"""A client without a session (sessionless.py), as CLIENT LIST and its filters see it."""

from collections.abc import Container, Iterator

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
    """Return the clients without a session."""
    clients = list(each_recorded_client(native_path, session_ids))
    return [one for one in clients if one.client_id not in session_ids]


def each_recorded_client(
    native_path: NativePath | None, session_ids: Container[int]
) -> Iterator[RecordedClient]:
    """Yield the clients without a session. Those that block, watch keys or are in a transaction first get
    one, because a record does not show such state. So do the streams that claim the id of another client,
    even if one of them was yielded."""
    if native_path is None or native_path.sessionless is None:
        return
    native_path.sessionless.open_those_with_state()
    admission, numbers = native_path.core.admission, dict[int, int]()  # in C, by the clients' ids
    for number in admission.find(SessionlessFilter.ALL):
        if (client := admission.read(number)) is None:
            continue
        if (first := numbers.setdefault(client.id, number)) != number or client.id in session_ids:
            native_path.sessionless.open_session(first)
            native_path.sessionless.open_session(number)
        else:
            yield RecordedClient(number, client)
