"""The C front without a node. A test plays the clients and the engine, byte for byte."""

from collections import defaultdict

from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import Policy
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.types import SLOT_COUNT
from tests.native.stepped_core import SteppedCore
from tests.support.stock_engine import stock_engine, valkey_binary

FOR_EVER_US = 1 << 60
ALL_SLOTS = b"\xff" * (SLOT_COUNT // 8)
OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"


def real_table() -> CommandTable:
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        return CommandTable.from_engine(connection.call(b"COMMAND"))


def encode(text: str) -> bytes:
    """Encode commands that are separated by semicolons."""
    return b"".join(encode_command(command.encode().split()) for command in text.split(";"))


def role(offset: int = 0) -> bytes:
    return b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % offset


class ScriptedFront:
    def __init__(self, table: CommandTable, **policy: object) -> None:
        self.core = SteppedCore()
        self.now_us = 1
        self.lanes: list[int] = []  # in the order of their creation
        self.closed: list[int] = []
        self.unread: dict[int, bytes] = {}  # the input of the clients that were handed off
        self._sent: dict[int, bytes] = defaultdict(bytes)
        self._replies: dict[int, bytes] = defaultdict(bytes)
        for command in native_commands(table):
            assert self.core.learn(command), command.name
        self.core.set_policy(Policy(**policy))
        self.core.own(ALL_SLOTS)
        self.core.serve()
        self.commit(0)
        self.shared = self.lanes[0]

    def client(self, greeting: str = "") -> int:
        client = self.core.adopt()
        self.core.set_greeting(client, encode(greeting) if greeting else b"")
        return client

    def send(self, client: int, commands: str | bytes) -> None:
        self.core.receive(client, encode(commands) if isinstance(commands, str) else commands)
        self.turn()

    def answer(self, lane: int, data: bytes) -> None:
        self.core.receive_from_engine(lane, data, self.now_us)
        self.turn()

    def commit(self, offset: int) -> None:
        self.core.advance(offset, FOR_EVER_US, 0)
        self.turn()

    def sent(self, lane: int) -> bytes:
        """Remove and return what the engine has received on `lane`."""
        return self._sent.pop(lane, b"")

    def replies(self, client: int) -> bytes:
        """Remove and return what `client` has received."""
        return self._replies.pop(client, b"")

    def accept_dedicated(self) -> int:
        """Answer the CLIENT ID of the newest lane, and return that lane."""
        lane = self.lanes[-1]
        assert self.sent(lane) == encode("CLIENT ID")
        self.answer(lane, b":77\r\n")
        return lane

    def turn(self) -> None:
        for _ in range(2):  # a turn may create a lane
            for wanted in self.core.take_wanted_lanes():
                self.core.attach(wanted.id)
                self.lanes.append(wanted.id)
            turn = self.core.turn(self.now_us)
            self.closed += turn.closed_lanes
            for lane, data in turn.for_lanes.items():
                self._sent[lane] += data
            for client, replies, unread in turn.clients:
                self._replies[client] += replies
                if unread is not None:
                    self.unread[client] = unread
