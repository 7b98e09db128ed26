"""Asks every shard's primary the same query, and waits until the answers form one complete result.

Answers are complete only if all of these hold. Otherwise the shards at fault are asked again, and after a
timeout the query fails with the reason. There is no partial result.

1. Every shard that owns slots has answered.
2. The slots that the answers name cover each slot exactly once. So a slot that moves between two shards'
   answers causes neither duplicates nor gaps.
3. All shards have the same definition of the index.
4. No shard is still filling the index.

An answer for which this node has no memory is treated as lost, so its shard is asked again (memory.py).
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import Err, ReplyError, TryAgain
from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN, MemoryMeter
from azimuth.cluster.search.memory import MEMORY_DELAY, SearchMemory
from azimuth.cluster.search.messages import (
    FILTER_DELAY,
    DefinitionsDiffer,
    Message,
    ShardAnswer,
    ShardDelay,
    ShardQuery,
)
from azimuth.cluster.search.queries.index_state import IndexState, read_state
from azimuth.cluster.search.queries.plan import quoted
from azimuth.cluster.search.shard_queries import Slots
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId

POLL_US: Final = 10_000
RESEND_US: Final = 250_000  # messages may be lost
BACKOFF_US_MAX: Final = 200_000
DIFFERENT_US: Final = 300_000  # definitions that differ for this long are not just being changed


class FanOutHost(Protocol):
    memory: SearchMemory

    def now_us(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def send(self, to: NodeId, message: Message) -> None: ...
    def primary_of(self, shard: ShardId) -> NodeId | None: ...

    def slot_owners(self) -> Mapping[ShardId, Slots]:
        """Return the slots of every shard as this node knows them, beginning with the first shard."""
        ...

    def unavailable(self, text: str) -> ReplyError:
        """Return the error for a shard that does not answer."""
        ...


class Gathered(NamedTuple):
    state: IndexState | None  # None if there is no such index
    replies: list[bytes]  # one for each shard


@dataclass(slots=True)
class _Asked:
    """A query that one shard has not answered yet."""

    number: int
    send_us: int  # when it is sent next
    primary: NodeId | None = None  # where it was sent last
    delay: str = ""  # why that node has not answered


@dataclass(slots=True, eq=False)
class Request:
    """A query and its progress."""

    query: ShardQuery  # only the first shard is asked unless it reads documents
    timeout_us: int
    authorize: Callable[[IndexState], None]  # raises ReplyError if the user may not use the index
    on_done: Callable[[Gathered], None]
    on_error: Callable[[ReplyError], None]
    needs_filled_index: bool = True
    client: MemoryMeter | None = None  # shows whether the client is still connected
    began_us: int = 0
    filtering_us: int = 0  # from the beginning until a slot move was last the only cause of a delay
    retries: int = 0
    asked: dict[ShardId, _Asked] = field(default_factory=dict)
    answers: dict[ShardId, ShardAnswer] = field(default_factory=dict)
    held_bytes: int = 0  # of the replies in `answers`

    @property
    def deadline_us(self) -> int:
        return self.began_us + self.filtering_us + self.timeout_us


class FanOut:
    def __init__(self, host: FanOutHost) -> None:
        self._host = host
        self._number = host.now_us()  # so that a restarted node ignores answers to its earlier queries
        self._waiting: dict[int, tuple[Request, ShardId]] = {}  # by the number of the shard's query
        self._holders: list[Request] = []  # those that hold large replies, oldest first
        self._is_polling = False

    def start(self, request: Request) -> None:
        """Run a query. Exactly one of the request's callbacks is called, and not before this returns."""
        request.began_us = self._host.now_us()
        self._ask_missing(request, 0)

    def _ask_missing(self, request: Request, delay_us: int) -> None:
        """Ask the shards whose answer `request` lacks, after `delay_us`."""
        owners, now_us = self._host.slot_owners(), self._host.now_us()
        with_slots = [shard for shard, slots in owners.items() if slots]
        for shard in with_slots if request.query.reads_documents else list(owners)[:1]:
            if shard not in request.answers:
                self._number += 1
                request.asked[shard] = _Asked(self._number, now_us + delay_us)
                self._waiting[self._number] = request, shard
                self._send_if_due(request, shard, now_us)
        self._keep_polling()

    def _send_if_due(self, request: Request, shard: ShardId, now_us: int) -> None:
        asked, primary = request.asked[shard], self._host.primary_of(shard)
        if primary is not None and (now_us >= asked.send_us or asked.primary not in (None, primary)):
            asked.delay = asked.delay if primary == asked.primary else ""
            asked.primary, asked.send_us = primary, now_us + RESEND_US
            self._host.send(primary, request.query._replace(number=asked.number))

    def _keep_polling(self) -> None:
        if self._waiting and not self._is_polling:
            self._is_polling = True
            self._host.call_later(POLL_US, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        now_us, owners = self._host.now_us(), self._host.slot_owners()
        for number, (request, shard) in list(self._waiting.items()):
            if number not in self._waiting:
                continue
            if now_us > request.deadline_us:
                self._fail(request, self._timeout_error(request))
            elif request.query.reads_documents and not owners.get(shard):  # it has given away its last slot
                self.on_answer(ShardAnswer(number, (), b"", b""))
            else:
                self._send_if_due(request, shard, now_us)
        self._keep_polling()

    def _timeout_error(self, request: Request) -> ReplyError:
        shard, asked = min(request.asked.items(), key=lambda it: it[1].delay == FILTER_DELAY)
        if asked.delay:
            return TryAgain(f"Shard {shard} {asked.delay}, and a search needs every shard")
        return self._host.unavailable(f"Shard {shard} does not answer, and a search needs every shard")

    def _fail(self, request: Request, error: ReplyError) -> None:
        for asked in request.asked.values():
            del self._waiting[asked.number]
        request.asked.clear()
        self._discard(request, list(request.answers))
        request.on_error(error)

    def on_delay(self, delay: ShardDelay) -> None:
        if (waiting := self._waiting.get(delay.number)) is not None:
            request, shard = waiting
            request.asked[shard].delay = delay.reason
            is_wanted = request.client is None or not request.client.is_closed
            if is_wanted and all(it.delay == FILTER_DELAY for it in request.asked.values()):
                request.filtering_us = self._host.now_us() - request.began_us
            if delay.is_final:
                self._fail(request, Err(f"Shard {shard} {delay.reason}, which may have caused the failure"))

    def on_answer(self, answer: ShardAnswer) -> None:
        if (waiting := self._waiting.get(answer.number)) is None:
            return
        (request, shard), memory = waiting, self._host.memory
        if request.held_bytes + len(answer.reply) > memory.reply_bytes_max:
            answer = answer._replace(reply=memory.reply_too_large().resp())
        size, is_first = len(answer.reply), self._holders[:1] in ([], [request])
        if size >= GROWTH_BYTES_MIN and not memory.has_room(size, is_first=is_first):
            request.asked[shard].delay = MEMORY_DELAY
            return
        del self._waiting[answer.number], request.asked[shard]
        request.answers[shard] = answer
        request.held_bytes += size
        memory.held_bytes += size
        if request.held_bytes >= GROWTH_BYTES_MIN and request not in self._holders:
            self._holders.append(request)
        if not request.asked:
            try:
                gathered = self._complete_or_retry(request)
            except ReplyError as error:
                self._fail(request, error)
                return
            if gathered is not None:
                request.on_done(gathered)
                self._discard(request, list(request.answers))

    def _discard(self, request: Request, shards: Sequence[ShardId]) -> None:
        """Remove the answers of `shards` from `request`, and release their memory."""
        size = sum(len(request.answers.pop(shard).reply) for shard in shards)
        request.held_bytes -= size
        self._host.memory.held_bytes -= size
        if request.held_bytes < GROWTH_BYTES_MIN and request in self._holders:
            self._holders.remove(request)

    def _complete_or_retry(self, request: Request) -> Gathered | None:
        """Return the result if the answers are complete. Otherwise ask again, and return None."""
        answers = request.answers
        if request.query.reads_documents:
            answers = {shard: answer for shard, answer in sorted(answers.items()) if answer.slots}
            if not covers_each_slot_once(tuple(answer.slots for answer in answers.values())):
                owners = self._host.slot_owners()
                outdated = [
                    shard for shard, answer in request.answers.items() if answer.slots != owners.get(shard)
                ]
                self._retry(request, outdated, "Slots are moving between shards", POLL_US)
                return None
        states = {shard: read_state(answer.state) for shard, answer in answers.items()}
        for state in filter(None, dict.fromkeys(states.values())):
            request.authorize(state)
        backoff_us = min(POLL_US << min(request.retries, 8) >> 1, BACKOFF_US_MAX)
        name = request.query.index_name or b""
        if len({state and (state.name, state.stamp, state.prefixes) for state in states.values()}) > 1:
            self._report_difference(request)
            problem = f"Not all shards have the same index {quoted(name)} yet"
            self._retry(request, list(states), problem, backoff_us)
            return None
        filling = {
            shard: state.percent_filled for shard, state in states.items() if state and state.is_filling
        }
        if filling and request.needs_filled_index:
            problem = (
                f"The index {quoted(name)} is still being filled ({min(filling.values())}%), so the result "
                "would be incomplete: retry when FT.INFO shows `indexing` 0"
            )
            self._retry(request, list(filling), problem, backoff_us)
            return None
        return Gathered(next(iter(states.values())), [answer.reply for answer in answers.values()])

    def _retry(self, request: Request, shards: Sequence[ShardId], problem: str, delay_us: int) -> None:
        """Discard the answers of `shards`, and ask again. Raises TryAgain if the time is up."""
        if self._host.now_us() + delay_us + BACKOFF_US_MAX > request.deadline_us:
            raise TryAgain(problem)
        request.retries += 1
        self._discard(request, shards)
        self._ask_missing(request, delay_us)
        if not request.asked:  # this node's own map of the slots is incomplete
            raise TryAgain(problem)

    def _report_difference(self, request: Request) -> None:
        sequencer = self._host.primary_of(next(iter(self._host.slot_owners())))
        if sequencer is not None and self._host.now_us() > request.began_us + DIFFERENT_US:
            self._host.send(sequencer, DefinitionsDiffer())


@lru_cache(1)
def covers_each_slot_once(shards: tuple[Slots, ...]) -> bool:
    ranges = [(-1, -1), *sorted(slots for owned in shards for slots in owned), (SLOT_COUNT, SLOT_COUNT)]
    return all(last + 1 == first for (_, last), (first, _) in pairwise(ranges))
