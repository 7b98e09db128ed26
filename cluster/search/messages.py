"""The messages that nodes exchange about search. Each travels encoded in a `SearchMessage`."""

from dataclasses import astuple, dataclass
from typing import Any, Final, NamedTuple

import msgpack

from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.routing.gossip import (
    FunctionsChange,
    FunctionsChanged,
    FunctionsReply,
    FunctionsRequest,
)

FORMAT_VERSION: Final = 1
# The reason of a `ShardDelay` for which the asking node waits longer.
FILTER_DELAY: Final = "is moving slots, which makes broad searches slow"


class ShardQuery(NamedTuple):
    """A request to a shard's primary to execute one search command."""

    number: int  # chosen by the sender, and repeated in the answer
    index_name: bytes | None  # the index whose state the answer reports
    words: Words  # a command that only reads; empty if only the state is wanted
    protocol: int = 2
    expiry_check: Words = ()
    reads_documents: bool = True  # the answer must cover exactly the shard's own slots
    deletes_with_stamp: bytes | None = (
        None  # instead of `words`: delete documents, if the index has this stamp
    )


class ShardAnswer(NamedTuple):
    number: int
    slots: tuple[tuple[int, int], ...]  # the slot ranges that the shard owned during the query
    state: bytes  # see `index_state.read_state`
    reply: bytes


class ShardDelay(NamedTuple):
    """A notice that a shard cannot answer a query yet."""

    number: int
    reason: str
    is_final: bool = False  # the query must not be sent again


@dataclass(frozen=True, slots=True)
class DefinitionsDiffer:
    """A request to the first shard's primary to send its index definitions to all shards again."""


# The messages of the sequencer (shard/sequencer.py) are about index definitions here.
Message = ShardQuery | ShardAnswer | ShardDelay | DefinitionsDiffer | FunctionsMessage
_KINDS: Final[tuple[Any, ...]] = (
    ShardQuery,
    ShardAnswer,
    ShardDelay,
    DefinitionsDiffer,
    FunctionsRequest,
    FunctionsReply,
    FunctionsChange,
    FunctionsChanged,
)


def encode(message: Message) -> bytes:
    fields = message if isinstance(message, tuple) else astuple(message)
    return bytes(msgpack.packb((FORMAT_VERSION, _KINDS.index(type(message)), *fields)))


def decode(data: bytes) -> Message:
    """Decode a peer's message. Raises ValueError if it is malformed or has another format."""
    try:
        version, kind, *fields = msgpack.unpackb(data, use_list=False)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        message: Message = _KINDS[kind](*fields)
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise ValueError(f"not a search message: {error}") from None
    return message
