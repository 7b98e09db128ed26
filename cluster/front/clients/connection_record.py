"""The one record of a client's identity, state and counters, from its connect to its close.

If C has the client's socket, the record is C's (cluster/native/include/client_record.h), and Python reads and
writes it through a subclass (cluster/native/record_binding.py). Otherwise it is the plain class below.
"""

from dataclasses import dataclass, field

from azimuth.cluster.front.clients.client_record import ClientRecord

HOLDS_SHARED_STATE = False

# Input from an idle client continues its last pipeline within these limits (session/pipeline_writes.py).
PIECES_BYTES_MIN = 4 << 10  # of that input and the previous one together
PIECE_DELAY_US_MAX = 10_000_000  # since the pipeline's last write


@dataclass(eq=False)
class ConnectionRecord:
    """The record of one connection. A session changes the counters only while C has handed its client off."""

    id: int = 0  # as the client sees it
    address: str = ""  # host:port; empty until the client is admitted
    since_us: int = 0
    state: ClientRecord = field(default_factory=ClientRecord)  # the user, database, protocol and names
    readonly: bool = False
    closes_in_doubt: bool = False  # a write in doubt ends the connection, instead of getting INDOUBT

    commands: int = 0  # received, including those that are rejected or too large
    rejected: int = 0  # before their execution
    last_command: str = ""  # the full name of a recent command
    is_control: bool = False  # all commands were a forwarder's own requests (session/client_links.py)
    bytes_in: int = 0
    waited_bytes: int = 0  # `bytes_in` at the last reply that ended a wait (session/abandonment.py)
    bytes_out: int = 0
    received_us: int = 0  # when input last arrived
    fresh_input_us: int = 0  # when input last arrived while C had no input and no command in flight
    piece_start: int = 0  # `bytes_in` before that input
    replies_start: int = 0  # `bytes_out` at that time
    last_write_us: int = 0  # when a write of the current pipeline was last answered; 0 if none was

    # The session derives these for C, each time before it returns the client (`prepare_native_path`):
    needs_login: bool = False
    may_not_transact: bool = False  # the user lacks MULTI, EXEC or UNWATCH
    has_failed_watch: bool = False  # the session must see the next transaction (session/watch.py)
    is_restricted: bool = False  # the client is a subscriber in RESP2, which may run no data command
    forwards: bool = False  # the client's upstream to the leader is logged in and idle
    is_forwarded: bool = False  # the connection comes from a router or another node
    session_key: bytes = b""  # of a bound connection (front/settlement/binding.py)

    def count_input(self, size: int, now_us: int) -> None:
        """Count `size` bytes that the session has just received."""
        self.bytes_in += size
        self.received_us = self.fresh_input_us = now_us
        is_short = self.bytes_in - self.piece_start < PIECES_BYTES_MIN
        if is_short or now_us - self.last_write_us > PIECE_DELAY_US_MAX:
            self.last_write_us = 0
        self.piece_start, self.replies_start = self.bytes_in - size, self.bytes_out

    def count_output(self, size: int) -> None:
        """Count `size` bytes that the session has written."""
        self.bytes_out += size

    def seconds_idle(self, now_us: int) -> int:
        """Return the number of whole seconds since input last arrived."""
        return max(0, now_us - self.received_us) // 1_000_000
