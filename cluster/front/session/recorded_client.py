"""A client without a session (sessionless.py), as CLIENT LIST and its filters see it."""

from azimuth.cluster.front.engine.client_record import ClientRecord
from azimuth.cluster.front.engine.native_admission import SessionlessClient, SessionlessFilter
from azimuth.cluster.front.engine.native_path import NativePath
from azimuth.cluster.front.session.native_link import Usage


class RecordedClient:
    """A copy of the record that C keeps, with the attributes of `Session` that describe a client."""

    flags = "N"
    capabilities = ""

    def __init__(self, number: int, client: SessionlessClient, now_us: int) -> None:
        record, activity = ClientRecord().with_fields(client.fields), client.activity
        self.number = number  # its id in C
        self.client_id, self.address, self.since_us = client.id, client.address, client.since_us
        self.user, self.protocol, self.database = record.user, record.protocol, record.database
        self.name, self.library = record.name, record.library
        texts = record.name, *record.library.values(), *(record.credentials or ())
        # As in memory_usage.py, the record counts again for the one link that a node's client may need.
        self.held_bytes = activity.held_bytes + 2 * sum(map(len, texts))
        self.unsent_bytes = activity.unsent_bytes
        seconds_idle = (now_us - activity.received_us) // 1_000_000
        self._usage = Usage(
            activity.commands, activity.last_command, activity.bytes_in, activity.bytes_out, seconds_idle
        )

    def usage(self) -> Usage:
        return self._usage


def recorded_clients(native_path: NativePath | None) -> list[RecordedClient]:
    """Return the clients without a session. Those that block, watch keys or are in a transaction first get
    one, because a record does not show such state."""
    if native_path is None or native_path.sessionless is None:
        return []
    native_path.sessionless.open_those_with_state()
    admission = native_path.core.admission
    found = [(number, admission.read(number)) for number in admission.find(SessionlessFilter.ALL)]
    now_us = native_path.now_us()
    return [RecordedClient(number, client, now_us) for number, client in found if client is not None]
