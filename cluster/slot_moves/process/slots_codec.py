"""Convert slot move messages to protobuf and back. codec.py handles all other messages.

Decoding does not trust the peer: input that no correct peer of this version sends raises ValueError.
"""

from itertools import chain
from typing import Any, Final, assert_never

import google_crc32c
import msgpack

from azimuth.cluster.runtime.pb import raft_pb2 as pb
from azimuth.cluster.shard.routing.slot_ownership import MoveId, checked_shard_id, decode_ownership
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.slot_moves.messages import (
    MoveAnswer,
    MoveBody,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveQuestion,
    MoveRequest,
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.slot_moves.reads import is_allowed
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot, Term

HOLDS_SHARED_STATE = False

NUMBER_MAX: Final = 1 << 62
TEXT_MAX: Final = 500


def encode(message: SlotMessage, out: pb.Message) -> None:
    match message:
        case MoveRequest():
            out.move_request.CopyFrom(_request(message))
        case MoveAnswer(move, number, error, replies, is_temporary):
            out.move_answer.CopyFrom(pb.MoveAnswer(move=_move(move), number=number, error=error[:TEXT_MAX]))
            out.move_answer.replies = msgpack.packb(replies)
            out.move_answer.is_temporary = is_temporary
        case MoveQuestion(move):
            out.move_question.CopyFrom(pb.MoveQuestion(move=_move(move)))
        case SlotUpdate(ownership):
            out.slot_update.CopyFrom(pb.SlotUpdate(ownership=ownership))
        case _:
            assert_never(message)


def _move(move: MoveId) -> pb.MoveId:
    return pb.MoveId(source=move.source, term=move.term, number=move.number)


def _request(request: MoveRequest) -> pb.MoveRequest:
    out = pb.MoveRequest(move=_move(request.move), number=request.number)
    match request.body:
        case MoveOffer(slots, closed):
            spans = [pb.SlotSpan(first=first, last=last) for first, last in ranges_of(slots)]
            out.offer.CopyFrom(pb.MoveOffer(slots=spans, closed=sorted(closed), sends_commands=True))
        case MovePiece(writes, reads, memory_bytes, is_last):
            out.piece.commands = packed = msgpack.packb((writes, reads))
            out.piece.crc32c = google_crc32c.value(packed)
            out.piece.memory_bytes, out.piece.is_last = memory_bytes, is_last
        case MoveGiven(ownership):
            out.given = ownership
        case MoveOver(ownership):
            out.over = ownership
        case _:
            assert_never(request.body)
    return out


def decode(message: pb.Message) -> SlotMessage:
    """Decode a message whose body is about slot moves. Raises ValueError if it is invalid."""
    match message.WhichOneof("body"):
        case "move_request":
            request = message.move_request
            return MoveRequest(_move_id(request.move), _number(request.number), _body(request))
        case "move_answer":
            answer = message.move_answer
            replies = _unpacked(answer.replies, list) or ()
            return MoveAnswer(
                _move_id(answer.move),
                _number(answer.number),
                answer.error[:TEXT_MAX],
                replies,
                answer.is_temporary,
            )
        case "move_question":
            return MoveQuestion(_move_id(message.move_question.move))
        case _:
            return SlotUpdate(_ownership(message.slot_update.ownership))


def _body(request: pb.MoveRequest) -> MoveBody:
    match request.WhichOneof("body"):
        case "offer":
            slots: set[Slot] = set()
            for span in request.offer.slots:
                if not span.first <= span.last < SLOT_COUNT:
                    raise ValueError(f"slots {span.first}-{span.last} are no range of slots")
                slots.update(Slot(slot) for slot in range(span.first, span.last + 1))
            return MoveOffer(frozenset(slots), frozenset(map(checked_shard_id, request.offer.closed)))
        case "piece":
            return _piece(request.piece)
        case "given":
            return MoveGiven(_ownership(request.given))
        case "over":
            return MoveOver(_ownership(request.over))
        case _:
            raise ValueError("a request about slots without a known body")


def _piece(piece: pb.MovePiece) -> MovePiece:
    packed = piece.commands
    if google_crc32c.value(packed) != piece.crc32c:
        raise ValueError("a piece of a slot move has the wrong checksum")
    writes, reads = _unpacked(packed, tuple)
    commands = writes + reads if type(writes) is type(reads) is tuple else [()]
    are_tuples = set(map(type, commands)) <= {tuple} and min(map(len, commands), default=2) > 1
    if not are_tuples or set(map(type, chain.from_iterable(commands))) - {bytes}:
        raise ValueError("a piece of a slot move has something else than commands")
    if [write for write in writes if write[0] == b"RESTORE" and not (len(write) > 3 and write[3])]:
        raise ValueError("a piece of a slot move has a RESTORE without a payload")
    if not all(map(is_allowed, reads)):
        raise ValueError("a piece of a slot move has an unknown read")
    return MovePiece(writes, reads, _number(piece.memory_bytes), piece.is_last)


def _unpacked(data: bytes, array: type) -> Any:
    """Decode a msgpack array, with the type `array` for all arrays. Raises ValueError if it is none."""
    try:
        if type(unpacked := msgpack.unpackb(data, use_list=array is list)) is array:
            return unpacked
    except TypeError, msgpack.UnpackException:
        pass
    raise ValueError("a message about slots is not a msgpack array")


def _ownership(data: bytes) -> bytes:
    decode_ownership(data)
    return data


def _move_id(move: pb.MoveId) -> MoveId:
    if not move.source.isprintable() or not 0 < len(move.source) < 256:
        raise ValueError("a move from a shard with an invalid name")
    return MoveId(ShardId(move.source), Term(_number(move.term)), _number(move.number))


def _number(value: int) -> int:
    if value > NUMBER_MAX:
        raise ValueError(f"the number {value} is out of range")
    return value
