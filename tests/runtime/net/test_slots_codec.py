"""Test protobuf round trips of slot move messages, and the rejection of invalid input."""

import pytest

from azimuth.cluster.runtime.net.codec import ProtocolError, decode_message, encode_message
from azimuth.cluster.runtime.pb import raft_pb2 as pb
from azimuth.cluster.shard.routing.slot_ownership import MoveId, Ownership
from azimuth.cluster.slot_moves.messages import (
    MoveAnswer,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveQuestion,
    MoveRequest,
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.types import ShardId, Slot, Term

MOVED = Ownership().given(map(Slot, (1, 2, 3)), ShardId("0002"))
MOVE = MoveId(ShardId("0001"), Term(3), 4)
PIECE = MovePiece(((b"RESTORE", b"", b"0", b"\0\xff"),), ((b"LLEN", b"k"),), 7, True)
MESSAGES: tuple[SlotMessage, ...] = (
    MoveRequest(MOVE, 1, MoveOffer(frozenset(map(Slot, (0, 1, 5, 16383))))),
    MoveRequest(MOVE, 2, PIECE),
    MoveRequest(MOVE, 3, MoveGiven(MOVED.encode())),
    MoveRequest(MOVE, 0, MoveOver(Ownership().encode())),
    MoveAnswer(MOVE, 9, "why", is_temporary=True),
    MoveAnswer(MOVE, 9, "", [1, [b"a"], None]),
    MoveQuestion(MOVE),
    SlotUpdate(MOVED.encode()),
)


def encode_piece(piece):
    return pb.Message.FromString(encode_message(MoveRequest(MOVE, 2, piece)))


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_slot_messages_round_trip(message: SlotMessage) -> None:
    assert decode_message(encode_message(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        pb.Message(move_request=pb.MoveRequest(move=pb.MoveId(source="0001"))),
        pb.Message(move_request=pb.MoveRequest(move=pb.MoveId(source=""), given=b"\x90")),
        pb.Message(move_request=pb.MoveRequest(move=pb.MoveId(source="0001"), given=b"x")),
        pb.Message(
            move_request=pb.MoveRequest(
                move=pb.MoveId(source="0001"), offer=pb.MoveOffer(slots=[pb.SlotSpan(first=5, last=99999)])
            )
        ),
        encode_piece(MovePiece(reads=((b"FLUSHALL", b"SYNC"),))),
        encode_piece(MovePiece(writes=((b"SET", 1),))),
        pb.Message(
            move_request=pb.MoveRequest(
                move=pb.MoveId(source="0001"), piece=pb.MovePiece(commands=b"\x92\x90\x90")
            )
        ),
        pb.Message(slot_update=pb.SlotUpdate(ownership=b"\x91\x01")),
        pb.Message(move_question=pb.MoveQuestion(move=pb.MoveId(source="a\nb"))),
    ],
)
def test_invalid_slot_message_raises_protocol_error(message: pb.Message) -> None:
    with pytest.raises(ProtocolError):
        decode_message(message.SerializeToString())
