"""Random input for the code behind a node's peer port: the HTTP/2 stream, and the handlers of peer messages.

Both checks take their choices from `rng`. Tests call them with seeds, and peer_stream.py calls the first
with the bytes of a coverage-guided fuzzer.
"""

import json
import random
import struct
import traceback
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import msgpack
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from hpack import Encoder

from azimuth.cluster.node import Node
from azimuth.cluster.raft import AppendEntries, AppendResponse, Entry, EntryKind
from azimuth.cluster.raft import Message as RaftMessage
from azimuth.cluster.runtime.net.codec import ProtocolError, decode_message, encode_message
from azimuth.cluster.runtime.net.grpc_stream import INTERNAL, PREFACE, MessageStream
from azimuth.cluster.runtime.net.peer_transport import PATH
from azimuth.cluster.runtime.pb import raft_pb2 as pb
from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.machine.process import LinkObserver, SimProcess
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.simulation import Broken, Simulation
from azimuth.cluster.types import NodeId
from azimuth.cluster.version import VERSION

REQUEST = {":method": "POST", ":scheme": "http", ":path": PATH, ":authority": "a"}
REQUEST["content-type"] = "application/grpc"
HEADER_NAMES = [*REQUEST, ":status", "grpc-status", "grpc-message", "te", "host", "content-length", "A", ""]
HEADER_VALUES = [b"", b"0", b"200", b"100", b"caf\xe9", b"\xc2\xb2", b"9" * 5000, b"%ff", b"-1", b"\0\r\n"]
NUMBERS = [0, 1, 2, 3, 5, 16_383, 16_384, 2**31, 2**32 - 1, 2**62]
TEXTS = ["", "0001", "0002", "0009", "0001-001", "0001-002", "0002-001", "0001-009", "x", "../x", "é", "1"]
TEXTS += sorted(tag.value for tag in Tag)
VALUES = [None, True, -1, 0, 1, 2**63, 1.5, [], {}, [[]], {"a": 1}, [0, 0], ["a", "b"], *TEXTS[:11]]
STRANGERS = [NodeId("0001-009"), NodeId("x")]
BYTES = [b"", b"\0", b"\xff", b"FUNCTION", b"FLUSH", b"LOAD", b"[" * 5000, b"\x91" * 5000, b"9" * 5000]


# -- the HTTP/2 stream ---------------------------------------------------------------------------------------


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack(">HBBBL", len(body) >> 8, len(body) & 255, kind, flags, stream) + body


def _random_frame(rng: random.Random, encoder: Encoder, usual_headers: dict[str, str]) -> bytes:
    kind = rng.choice((0, 0, 1, 1, 1, 2, 3, 4, 4, 5, 6, 7, 8, 9, 10))
    flags = rng.choice((0, 0, 1, 4, 4, 4, 5, 8, rng.randrange(256)))
    stream = 0 if kind in (4, 6, 7) and rng.randrange(8) else rng.choice((1, 1, 1, 1, 0, 2, 3, 5))
    number = rng.choice(NUMBERS[:-1]).to_bytes(4, "big")
    if not rng.randrange(12):
        body = rng.randbytes(rng.randrange(20))
    elif kind in (1, 5, 9):
        headers = dict(usual_headers) if rng.randrange(3) else {}
        headers |= {rng.choice(HEADER_NAMES): rng.choice(HEADER_VALUES) for _ in range(rng.randrange(3))}
        body = (b"\0\0\0\2" if kind == 5 else b"") + encoder.encode(list(headers.items()), huffman=False)
    else:
        setting = struct.pack(">H", rng.randrange(10)) + number
        message = bytes([rng.randrange(8) == 0]) + number + b"abc"
        body = {0: message, 2: number + b"\1", 4: setting, 6: bytes(8), 7: number * 2}.get(kind, number)
    return _frame(kind, flags, stream, body)


def check_stream(rng: random.Random) -> None:
    """Give a client's or a server's stream plausible frames between its own calls. Nothing may raise."""
    is_client, encoder = bool(rng.randrange(2)), Encoder()
    stream = MessageStream(PATH, 1 << 20, authority="a" if is_client else "")
    stream.receive((b"" if is_client else PREFACE) + _frame(4, 0, 0, b""))
    headers = {":status": "200"} if is_client else REQUEST
    if rng.randrange(4):
        stream.receive(_frame(1, 4, 1, encoder.encode(list(headers.items()), huffman=False)))
    for _ in range(rng.randrange(1, 6)):
        data = b"".join(_random_frame(rng, encoder, headers) for _ in range(rng.randint(1, 2)))
        cut = rng.randrange(len(data))
        stream.receive(data[:cut])
        stream.receive(data[cut:])
        if stream.is_foreign:
            return
        if stream.is_open and stream.ended is None and rng.randrange(2):
            stream.send(bytes(rng.choice((3, 100_000))))
        if not rng.randrange(4):
            stream.ping()
    stream.end(INTERNAL, "the end")


# -- the handlers of messages --------------------------------------------------------------------------------


def _changed_value(rng: random.Random, value: object) -> object:
    """Return the decoded JSON or MessagePack `value` with one part replaced or removed."""
    if not (isinstance(value, list | dict) and value and rng.randrange(6)):
        return rng.choice(VALUES)
    copy = value.copy()
    place = rng.choice(list(copy) if isinstance(copy, dict) else range(len(copy)))
    if rng.randrange(5):
        copy[place] = _changed_value(rng, copy[place])
    else:
        del copy[place]
    return copy


def _changed_bytes(rng: random.Random, data: bytes) -> bytes:
    if rng.randrange(4):
        with suppress(ValueError, RecursionError):
            return json.dumps(_changed_value(rng, json.loads(data))).encode()
        with suppress(ValueError, TypeError, OverflowError):
            return msgpack.packb(_changed_value(rng, msgpack.unpackb(data, strict_map_key=False)))
    if data and rng.randrange(2):
        at = rng.randrange(len(data))
        return data[:at] + rng.randbytes(rng.randrange(2)) + (data[at + 1 :] if rng.randrange(3) else b"")
    value = rng.choice(VALUES)
    return rng.choice((rng.choice(BYTES), json.dumps(value).encode(), msgpack.packb(value)))


def _changed_scalar(rng: random.Random, field: FieldDescriptor, value: object) -> object:
    match field.type:
        case field.TYPE_BOOL:
            return not value
        case field.TYPE_STRING:
            return rng.choice(TEXTS)
        case field.TYPE_BYTES:
            return _changed_bytes(rng, value or b"")
        case _:
            number = rng.choice((max(0, (value or 0) + rng.randint(-2, 2)), rng.choice(NUMBERS)))
            bits = {field.CPPTYPE_UINT32: 32, field.CPPTYPE_INT32: 31, field.CPPTYPE_ENUM: 31}
            return number % 2 ** bits.get(field.cpp_type, 64)


def _change_field(rng: random.Random, message: Message) -> None:
    """Change one field of the protobuf `message`, at any depth. Fields that are set are preferred."""
    present = [field for field, _ in message.ListFields()]
    field = rng.choice(present if present and rng.randrange(3) else message.DESCRIPTOR.fields)
    value = getattr(message, field.name)
    if field.message_type is None and field.is_repeated:
        value.append(_changed_scalar(rng, field, value.pop() if value and rng.randrange(2) else None))
    elif field.message_type is None:
        setattr(message, field.name, _changed_scalar(rng, field, value))
    elif field.is_repeated:
        _change_field(rng, rng.choice(value) if value and rng.randrange(4) else value.add())
    else:
        _change_field(rng, value)


def changed_message(rng: random.Random, original: PeerMessage) -> PeerMessage | None:
    """Return a changed copy of `original`, or sometimes a new message of any kind. Returns None if the codec
    refuses the result."""
    message = pb.Message.FromString(encode_message(original))
    is_new = not rng.randrange(4)
    kind = rng.choice(list(pb.Message.DESCRIPTOR.fields_by_name)) if is_new else message.WhichOneof("body")
    for _ in range(rng.randint(1, 8 if is_new else 2)):
        _change_field(rng, getattr(message, kind))
    with suppress(ProtocolError):
        return decode_message(message.SerializeToString())
    return None


class NoChecks:
    """A replacement for the simulator's safety checks, which assume that no member lies."""

    def committed_offset(self, process: object) -> int:
        """Report every change as committed, so that no read counts as early."""
        return 1 << 62

    def __getattr__(self, name: str):
        return lambda *_: LinkObserver() if name == "observe_link" else None


def disable_checks(sim: Simulation) -> None:
    checks = NoChecks()
    sim.network.on_sent, sim.network.on_delivered = checks.on_sent, checks.on_delivered
    for machine in sim.machines.values():
        machine.watcher = checks
    make_machine = sim._make_machine

    def make_unchecked_machine(spec):
        machine = make_machine(spec)
        machine.watcher = checks
        return machine

    sim._make_machine = make_unchecked_machine
    operations = sim.operators.check  # it learns the members from the watchers
    operations.on_start, operations.on_stop, operations.on_delete = (
        checks.on_start,
        checks.on_stop,
        checks.on_delete,
    )


def changed_entry(rng: random.Random, original: PeerMessage) -> PeerMessage | None:
    """Return a copy of `original` in which one entry has another payload or kind, and which commits its
    entries. Returns None if `original` has no entries, or the codec refuses the result."""
    if not isinstance(original, AppendEntries) or not original.entries:
        return None
    entries = list(original.entries)
    entry = rng.choice(entries)
    index, term, kind, payload = entry.index, entry.term, entry.kind, entry.payload
    if rng.randrange(5):
        payload = _changed_bytes(rng, payload)
    else:
        kind = rng.choice(list(EntryKind))
    entries[index - original.prev_index - 1] = Entry(index, term, kind, payload)
    changed = original._replace(entries=tuple(entries), commit_index=entries[-1].index)
    with suppress(ProtocolError):
        return decode_message(encode_message(changed))
    return None


def check_messages(rng: random.Random, *, changes_entries: bool = False) -> list[str]:
    """Simulate a random run in which nodes also receive changed copies of their peers' messages, from members
    and strangers. Returns the exceptions that would have ended a node.

    Raft messages are changed only in some runs, because a forged term soon stops all other traffic. With
    `changes_entries`, only the entries of the leader's messages are changed.
    """
    config = swarm.draw_base_config(rng.randrange(10**6))
    # The simulator's PSYNC clients are no part of a node, and cannot parse forged effects.
    sim, bugs, last = Simulation(replace(config, followers=0) if changes_entries else config), [], []
    sim.violate = lambda violation: None

    def on_bug(node: NodeId, error: Exception) -> None:
        bugs.extend(("".join(traceback.format_exception(error)), f"{node} had last received {last}"))
        sim.world.broken = True

    sim.on_bug = on_bug
    disable_checks(sim)
    changes_raft, receive = not rng.randrange(3), Node.on_peer_messages

    def receive_with_copy(node: Node, sender: NodeId, messages) -> None:
        node.settings = replace(node.settings, contains_client_errors=True)
        is_frequent = isinstance(messages[0], AppendEntries | AppendResponse)
        change = changed_entry if changes_entries else changed_message
        changed = None if is_frequent and rng.randrange(10) else change(rng, messages[0])
        if changed is not None and (changes_raft or changes_entries or not isinstance(changed, RaftMessage)):
            claimed = sender if changes_entries else rng.choice([sender, sender, *STRANGERS])
            if changes_entries:  # anybody can claim a newer release
                node.peer_versions[claimed] = VERSION + 1
            last[:] = claimed, str(changed)[:300]
            receive(node, claimed, [changed])
        receive(node, sender, messages)

    def apply_or_crash(engine: ModelEngine, *feed) -> None:
        """Run the engine's code as if it had a process of its own, which forged commands may end."""
        try:
            apply(engine, *feed)
        except Exception as error:
            engine.crash(repr(error))

    send, apply = SimProcess.send, ModelEngine._apply
    with (
        suppress(Broken),
        patch.object(Node, "on_peer_messages", receive_with_copy),
        patch.object(ModelEngine, "_apply", apply_or_crash),
        patch.object(SimProcess, "send", lambda me, to, one: to in sim.machines and send(me, to, one)),
    ):
        sim._boot()
        sim._begin_work()
        sim._safety_phase()
    return bugs
